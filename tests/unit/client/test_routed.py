"""Clients that go through routers only, and what their waits may not lead to."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from typing import Any

import pytest
from tests.unit.router.fakes import FakeCluster, delivery_to, fake_cluster

from mailraft.client import AsyncClient, Client
from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.core.call import SILENT_S
from mailraft.v1 import cluster_pb2, common_pb2, delivery_pb2, error_pb2
from mailraft.wire.credentials import Insecure

QUORUM_UNAVAILABLE = error_pb2.ERROR_REASON_QUORUM_UNAVAILABLE
COMMIT_UNKNOWN = error_pb2.ERROR_REASON_COMMIT_UNKNOWN


def addresses(cluster: FakeCluster) -> list[str]:
    """Of its nodes, which are the routers here."""
    return [node.address for node in cluster.nodes.values()]


def answer(*recipients: delivery_pb2.RecipientResult) -> delivery_pb2.DeliverMessagesResponse:
    """Of one delivery."""
    result = delivery_pb2.DeliveryResult(recipients=recipients)
    return delivery_pb2.DeliverMessagesResponse(results=[result])


async def test_who_goes_through_routers_never_asks_them_for_the_map() -> None:
    """A slow one is waited for: with the map of the cluster the client would go past them, to nodes
    that it may not reach.
    """
    async with fake_cluster() as cluster:

        async def slow(_: Any) -> delivery_pb2.DeliverMessagesResponse:
            await asyncio.sleep(2 * SILENT_S)
            return answer(delivery_pb2.RecipientResult(message_id="M1"))

        for node in cluster.nodes.values():
            node.hooks["DeliverMessages"] = slow
        async with AsyncClient(addresses(cluster), insecure=True, direct=False) as mail:
            receipt = await mail.deliver(b"Subject: hello\r\n\r\n", to=["anybody"])
        assert [each.message_id for each in receipt.recipients] == ["M1"]
        assert cluster.total("GetClusterMap") == 0


@pytest.mark.parametrize("ack", [common_pb2.ACK_LEVEL_QUORUM, common_pb2.ACK_LEVEL_ALL])
async def test_the_default_level_of_the_cluster_is_known_behind_routers(ack: int) -> None:
    """A write that names no level waits for all replicas where that is the default: one try has all
    the time, and is not given up for another.
    """
    async with fake_cluster(1) as cluster:

        async def told(_: Any) -> cluster_pb2.GetCapabilitiesResponse:
            return cluster_pb2.GetCapabilitiesResponse(default_ack=ack)

        [node] = cluster.nodes.values()
        node.hooks["GetCapabilities"] = told
        async with AsyncClient(node.address, insecure=True, direct=False) as mail:
            await mail.create_account("alice", deadline_s=30)
        whole = [node.deadlines_s[-1]]
        with Client(node.address, insecure=True, direct=False) as blocking:
            await asyncio.to_thread(blocking.create_account, "alice", deadline_s=30)
        whole.append(node.deadlines_s[-1])
        assert [each > 20 for each in whole] == 2 * [ack == common_pb2.ACK_LEVEL_ALL]


async def deliver(
    targets: list[str], direct: bool, deadline_s: float, *accounts: str
) -> list[delivery_pb2.RecipientResult]:
    """By the blocking client."""

    def run() -> list[delivery_pb2.RecipientResult]:
        dispatcher = BlockingDispatcher(targets, Insecure(), direct=direct)
        with closing(dispatcher.nodes):
            options, end_s = common_pb2.WriteOptions(), time.monotonic() + deadline_s
            return list(dispatcher.deliver(delivery_to(*accounts), options, end_s).recipients)

    return await asyncio.to_thread(run)


async def test_a_shard_in_trouble_leaves_the_others_their_time() -> None:
    """The blocking client asks one after the other."""
    async with fake_cluster() as cluster:
        stuck, well = cluster.account_in(0), cluster.account_in(1)
        cluster.leaders[0] = 0
        refused, delivered = await deliver(addresses(cluster), True, 2.0, stuck, well)
        assert delivered.message_id
        assert refused.code
        assert not refused.message_id


async def test_a_shard_that_recovers_is_asked_again_in_the_end() -> None:
    """What is left of the time is for those that had too little."""
    async with fake_cluster() as cluster:
        stuck, well = cluster.account_in(0), cluster.account_in(1)
        cluster.leaders[0] = 0
        asyncio.get_running_loop().call_later(1.5, cluster.elect, 0, 2)
        results = await deliver(addresses(cluster), True, 8.0, stuck, well)
        assert all(each.message_id for each in results)
        cluster.leaders[0] = 0
        asyncio.get_running_loop().call_later(2.5, cluster.elect, 0, 3)
        results = await deliver(addresses(cluster), True, 4.0, stuck, well)
        assert all(each.message_id for each in results)


async def test_a_fate_that_is_not_known_is_told_whatever_else_is_said() -> None:
    """By a later try, or of another recipient of the same call."""
    async with fake_cluster(1) as cluster:
        calls = 0

        async def mixed(
            request: delivery_pb2.DeliverMessagesRequest,
        ) -> delivery_pb2.DeliverMessagesResponse:
            nonlocal calls
            calls += 1
            told = [
                delivery_pb2.RecipientResult(code=14, reason=QUORUM_UNAVAILABLE)
                for _ in request.deliveries[0].recipients
            ]
            if calls == 1:
                told[-1].reason = COMMIT_UNKNOWN
            return answer(*told)

        cluster.nodes[1].hooks["DeliverMessages"] = mixed
        first, last = await deliver(addresses(cluster), False, 2.0, "a", "b")
        assert calls > 1, "COMMIT_UNKNOWN is worth another try: it has a request_id"
        assert first.reason in {QUORUM_UNAVAILABLE, COMMIT_UNKNOWN}
        assert last.reason == COMMIT_UNKNOWN
