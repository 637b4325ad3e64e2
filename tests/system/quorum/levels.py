"""Call arguments for each write and read consistency level, and assertions on the responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from mailraft.client import Ack, AsyncClient, Consistency, LevelNotMetError, errors
from mailraft.client.results import RecipientReceipt
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.common.interfaces import replica_id
from mailraft.v1 import admin_pb2, common_pb2

SHARD = 1
ALICE = "alice"
MESSAGE = b"Subject: hello\r\n\r\nHello\r\n"
DEADLINE_S = 5.0  # This applies to calls that should succeed.
SHORT_DEADLINE_S = 2.0
ELECTION_TIMEOUT_S = 10.0
CATCH_UP_TIMEOUT_S = 6 * DEADLINE_S
BOUND_MS = 3_000

STRONGER: tuple[Any, ...] = (
    {"ack": Ack.REPLICAS, "replicas": 3},
    {"ack": Ack.EACH_ZONE},  # Each node is its own zone.
    {"ack": Ack.ALL},
)
QUORUM: tuple[Any, ...] = ({"ack": Ack.QUORUM}, {"ack": Ack.REPLICAS, "replicas": 2})
ACCEPTED: Any = {"ack": Ack.ACCEPTED}

LINEARIZABLE: Any = {"consistency": Consistency.LINEARIZABLE}
LEASE: Any = {"consistency": Consistency.LEASE}
QUORUM_OF_ONE: Any = {"consistency": Consistency.QUORUM, "replicas": 1}
QUORUM_OF_MAJORITY: Any = {"consistency": Consistency.QUORUM}
QUORUM_OF_ALL: Any = {"consistency": Consistency.QUORUM, "replicas": 3}
SESSION: Any = {"consistency": Consistency.SESSION}
BOUNDED: Any = {"consistency": Consistency.BOUNDED, "max_staleness_ms": BOUND_MS}
LOCAL: Any = {"consistency": Consistency.LOCAL}

NO_QUORUM = (errors.QuorumUnavailableError, errors.NoLeaderError)
NO_COMMIT = (*NO_QUORUM, errors.CommitUnknownError)


@asynccontextmanager
async def connected(cluster: LocalCluster) -> AsyncIterator[AsyncClient]:
    """Enable ACCEPTED writes and yield a client whose account contains one message."""
    async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
        wanted = admin_pb2.Settings(allow_accepted=True)
        await operator.change_settings(wanted, ["allow_accepted"])
    async with cluster.client(deadline_s=DEADLINE_S) as client:
        await client.create_account(ALICE)
        await _wait_for_accepted(client)
        yield client


async def _wait_for_accepted(mail: AsyncClient) -> None:
    """Retry an ACCEPTED write until the setting that allows it has reached the leader."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                await write(mail, **ACCEPTED)
            except errors.LevelNotAllowedError:
                await asyncio.sleep(0.05)
            else:
                return


def connect_to_node(cluster: LocalCluster, node: int) -> AsyncClient:
    """Return a client that connects only to the given node."""
    return AsyncClient(
        cluster.address_of(node),
        certs=cluster.certs_folder,
        direct=False,
        deadline_s=SHORT_DEADLINE_S,
    )


async def write(mail: AsyncClient, **args: Any) -> RecipientReceipt:
    """Deliver one message and return its receipt."""
    return (await mail.deliver(MESSAGE, to=[ALICE], **args)).recipients[0]


async def assert_committed(mail: AsyncClient, args: Any) -> common_pb2.Served:
    """Deliver one message and assert that it is committed at the requested acknowledgement
    level.
    """
    served = (await write(mail, **args)).served
    assert (served.ack_asked, served.ack_met) == (args["ack"], args["ack"])
    assert (served.level_met, served.committed) == (common_pb2.LEVEL_MET_YES, True)
    return served


async def wait_until_level_met(mail: AsyncClient, args: Any) -> None:
    """Retry a delivery until enough replicas are reachable to meet its acknowledgement level.

    If one of the router's attempts gets no response, it reports the rejection of a later attempt
    as an unknown outcome.
    """
    async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
        while True:
            try:
                await assert_committed(mail, args)
            except errors.QuorumUnavailableError, errors.CommitUnknownError, LevelNotMetError:
                await asyncio.sleep(0.1)
            else:
                return


async def read(mail: AsyncClient, args: Any) -> common_pb2.Served:
    """Read one page, assert that its consistency level was met, and return how it was served."""
    served = (await mail.list_messages(ALICE, "INBOX", page_size=1, **args)).served
    assert served.consistency_asked == served.consistency_met == args["consistency"]
    return served


async def count(mail: AsyncClient, args: Any) -> int:
    """Return the number of messages that a read with these arguments sees."""
    return (await mail.list_messages(ALICE, "INBOX", page_size=1, **args)).total_messages


async def assert_rejected(
    call: Awaitable[object], *reasons: type[errors.MailraftError]
) -> errors.MailraftError:
    """Assert that the call fails with one of the given error types, and return the error."""
    with pytest.raises(reasons) as error:
        await call
    return error.value


def with_short_deadline(args: Any) -> Any:
    """Add the short deadline used for calls that should be rejected."""
    return {**args, "deadline_s": SHORT_DEADLINE_S}


def pin_to(node: int, args: Any) -> Any:
    """Pin a read to the replica on the given node, with a short deadline."""
    return {**with_short_deadline(args), "replica": replica_id(node, 1)}


async def leader_and_others(cluster: LocalCluster) -> tuple[int, list[int]]:
    """Wait for the shard to have a leader, and return the leader and the followers."""
    async with asyncio.timeout(ELECTION_TIMEOUT_S):
        while (leader := await cluster.leader_of(SHARD)) is None:  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.05)
    return leader, [node for node in cluster.nodes if node != leader]
