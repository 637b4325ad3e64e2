"""Tests of clients that use only routers, and of how a delivery divides its time among shards."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from typing import Any
from unittest.mock import AsyncMock

import pytest
from tests.unit.router.fakes import FakeCluster, fake_cluster, make_delivery

from mailraft.client import AsyncClient, Client
from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.core.call import LEADER_SILENT_S
from mailraft.v1 import cluster_pb2, common_pb2, delivery_pb2, document_pb2, error_pb2
from mailraft.wire.credentials import Insecure

QUORUM_UNAVAILABLE = error_pb2.ERROR_REASON_QUORUM_UNAVAILABLE
COMMIT_UNKNOWN = error_pb2.ERROR_REASON_COMMIT_UNKNOWN


def list_addresses(cluster: FakeCluster) -> list[str]:
    """Return the addresses of the fake nodes, which act as routers in these tests."""
    return [node.address for node in cluster.nodes.values()]


def make_response(
    *recipients: delivery_pb2.RecipientResult,
) -> delivery_pb2.DeliverMessagesResponse:
    """Return a response to one delivery with the given recipient results."""
    result = delivery_pb2.DeliveryResult(recipients=recipients)
    return delivery_pb2.DeliverMessagesResponse(results=[result])


async def test_a_routed_client_never_fetches_the_cluster_map() -> None:
    """A client with direct=False waits for a slow router and never probes for the cluster map.

    With the real map, it would bypass the routers and call nodes that it may be unable to reach.
    """
    async with fake_cluster() as cluster:

        async def slow(_: Any) -> delivery_pb2.DeliverMessagesResponse:
            await asyncio.sleep(2 * LEADER_SILENT_S)
            return make_response(delivery_pb2.RecipientResult(message_id="M1"))

        for node in cluster.nodes.values():
            node.hooks["DeliverMessages"] = slow
        async with AsyncClient(list_addresses(cluster), insecure=True, direct=False) as mail:
            receipt = await mail.deliver(b"Subject: hello\r\n\r\n", to=["anybody"])
        assert [each.message_id for each in receipt.recipients] == ["M1"]
        assert cluster.count_calls("GetClusterMap") == 0


@pytest.mark.parametrize("ack", [common_pb2.ACK_LEVEL_QUORUM, common_pb2.ACK_LEVEL_ALL])
async def test_the_default_level_of_the_cluster_is_known_behind_routers(ack: int) -> None:
    """If the cluster's default level is ALL, one attempt of a write gets the whole deadline."""
    async with fake_cluster(1) as cluster:

        async def respond_with_capabilities(_: Any) -> cluster_pb2.GetCapabilitiesResponse:
            return cluster_pb2.GetCapabilitiesResponse(default_ack=ack)

        [node] = cluster.nodes.values()
        node.hooks["GetCapabilities"] = respond_with_capabilities
        async with AsyncClient(node.address, insecure=True, direct=False) as mail:
            await mail.create_account("alice", deadline_s=30)
        deadlines_s = [node.deadlines_s[-1]]
        with Client(node.address, insecure=True, direct=False) as blocking:
            await asyncio.to_thread(blocking.create_account, "alice", deadline_s=30)
        deadlines_s.append(node.deadlines_s[-1])
        assert [each > 20 for each in deadlines_s] == 2 * [ack == common_pb2.ACK_LEVEL_ALL]


async def deliver(
    targets: list[str], direct: bool, deadline_s: float, *accounts: str
) -> list[delivery_pb2.RecipientResult]:
    """Deliver a message with the blocking dispatcher, and return the recipient results."""

    def run() -> list[delivery_pb2.RecipientResult]:
        dispatcher = BlockingDispatcher(targets, Insecure(), direct=direct)
        with closing(dispatcher.nodes):
            options, end_s = common_pb2.WriteOptions(), time.monotonic() + deadline_s
            return list(dispatcher.deliver(make_delivery(*accounts), options, end_s).recipients)

    return await asyncio.to_thread(run)


@pytest.mark.slow
async def test_a_failing_shard_does_not_use_up_the_time_of_others() -> None:
    """The blocking client delivers to a healthy shard even if an earlier shard has no leader."""
    async with fake_cluster() as cluster:
        stuck, healthy = cluster.find_account_in(0), cluster.find_account_in(1)
        cluster.leaders[0] = 0
        rejected, delivered = await deliver(list_addresses(cluster), True, 2.0, stuck, healthy)
        assert delivered.message_id
        assert rejected.code
        assert not rejected.message_id


@pytest.mark.slow
async def test_a_shard_that_recovers_is_retried_at_the_end() -> None:
    """The time that other shards did not use goes to the shards that timed out."""
    async with fake_cluster() as cluster:
        stuck, healthy = cluster.find_account_in(0), cluster.find_account_in(1)
        cluster.leaders[0] = 0
        asyncio.get_running_loop().call_later(1.5, cluster.elect, 0, 2)
        results = await deliver(list_addresses(cluster), True, 8.0, stuck, healthy)
        assert all(each.message_id for each in results)
        cluster.leaders[0] = 0
        asyncio.get_running_loop().call_later(2.5, cluster.elect, 0, 3)
        results = await deliver(list_addresses(cluster), True, 4.0, stuck, healthy)
        assert all(each.message_id for each in results)


async def test_an_unknown_outcome_is_reported_despite_other_errors() -> None:
    """COMMIT_UNKNOWN is not hidden by the error of a later attempt or of another recipient."""
    async with fake_cluster(1) as cluster:
        calls = 0

        async def mixed(
            request: delivery_pb2.DeliverMessagesRequest,
        ) -> delivery_pb2.DeliverMessagesResponse:
            nonlocal calls
            calls += 1
            results = [
                delivery_pb2.RecipientResult(code=14, reason=QUORUM_UNAVAILABLE)
                for _ in request.deliveries[0].recipients
            ]
            if calls == 1:
                results[-1].reason = COMMIT_UNKNOWN
            return make_response(*results)

        cluster.nodes[1].hooks["DeliverMessages"] = mixed
        first, last = await deliver(list_addresses(cluster), False, 2.0, "a", "b")
        assert calls > 1, "COMMIT_UNKNOWN must be retried, because the delivery has a request_id"
        assert first.reason in {QUORUM_UNAVAILABLE, COMMIT_UNKNOWN}
        assert last.reason == COMMIT_UNKNOWN


async def test_a_shard_that_was_not_checked_may_be_due(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a shard that was checked and has no due documents is left out."""
    response = document_pb2.ListDueDocumentsResponse(checked_shards=[1, 2], due_shards=[2])
    async with (
        fake_cluster(1) as cluster,
        AsyncClient(list_addresses(cluster), insecure=True) as mail,
    ):
        monkeypatch.setattr(mail, "_send", AsyncMock(return_value=response))
        assert await mail.find_due_shards([1, 2, 3], ["queue/smtp"]) == [2, 3]
