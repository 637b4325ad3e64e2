"""The routing table tracks maps and leaders, and the method table covers the whole API."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.router.fakes import FakeCluster

from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.methods import METHODS, Route, get_account_id, get_method, is_idempotent
from mailraft.router.core.table import RoutingTable, WrongClusterError
from mailraft.v1 import (
    batch_pb2,
    cluster_pb2,
    delivery_pb2,
    error_pb2,
    mailbox_pb2,
)
from mailraft.wire import errors, method_policies
from mailraft.wire.credentials import Insecure


def make_table(nodes: int = 3, shards: int = 4) -> RoutingTable:
    """Return a routing table whose nodes have the addresses a1, a2 and so on."""
    cluster = FakeCluster(nodes, shards)
    for node in cluster.nodes.values():
        node.address = f"a{node.number}"
    return RoutingTable(cluster.map())


def test_every_public_rpc_is_routed() -> None:
    """The routing table has every RPC of mailraft.v1 except Tunnel, which is never forwarded."""
    declared = dict(method_policies.load_methods(method_policies.PUBLIC_PACKAGE))
    del declared["/mailraft.v1.TunnelService/Tunnel"]
    assert METHODS.keys() == declared.keys()
    for path, (rpc, _) in declared.items():
        assert METHODS[path].request.DESCRIPTOR is rpc.input_type
        assert METHODS[path].response.DESCRIPTOR is rpc.output_type


def test_routes_follow_the_conventions_of_the_api() -> None:
    """Reads and writes have account_id in field 1, and read_options or request_id in field 2."""
    for each in METHODS.values():
        fields = each.request.DESCRIPTOR.fields_by_name
        by_account = each.route in {Route.READ, Route.WRITE}
        if by_account:
            assert fields["account_id"].number == 1, each.path
        if each.route is Route.READ:
            assert fields["read_options"].number == 2, each.path
            assert not each.mutation, each.path
        if each.route is Route.WRITE and each.name != "WaitCommitted":
            assert fields["request_id"].number == 2, each.path
            assert each.mutation, each.path


def test_everything_in_a_batch_is_a_known_call() -> None:
    """Every request type in BatchItem corresponds to a method in the method table."""
    for field in batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields:
        assert any(each.batch_field == field.name for each in METHODS.values()), field.name


def test_a_request_identifies_its_method_and_account() -> None:
    """The type of a request identifies its method, and its account_id field identifies the
    account.
    """
    request = mailbox_pb2.GetMailboxRequest(account_id="alice")
    assert get_method(request).name == "GetMailbox"
    assert get_account_id(request) == "alice"
    assert not get_account_id(cluster_pb2.ListNodesRequest())


def test_only_mutations_with_request_ids_are_idempotent() -> None:
    """A mutation is safe to send again only if every part of it has a request_id."""
    deliver = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
    with_id = [delivery_pb2.Delivery(request_id=b"1")]
    request = delivery_pb2.DeliverMessagesRequest
    assert is_idempotent(deliver, request(deliveries=with_id))
    assert not is_idempotent(deliver, request(deliveries=[*with_id, delivery_pb2.Delivery()]))
    create = METHODS["/mailraft.v1.MailboxService/CreateMailbox"]
    assert is_idempotent(create, mailbox_pb2.CreateMailboxRequest(request_id=b"1"))
    assert not is_idempotent(create, mailbox_pb2.CreateMailboxRequest())


def test_the_higher_term_wins() -> None:
    """A leader hint with a lower term is ignored, in whatever order the hints arrive."""
    table = make_table()
    assert table.record_hint(0, term=5, node_id=2)
    assert not table.record_hint(0, term=4, node_id=3)
    assert table.get_leader(0).address == "a2"  # type: ignore[union-attr]  # asserted
    table.forget_leader(0, "a3")
    assert table.get_leader(0)
    table.forget_leader(0, "a2")
    assert table.get_leader(0) is None
    assert not table.record_hint(0, term=4, node_id=3), (
        "the term must survive when the leader is forgotten"
    )
    assert table.record_hint(0, term=5, node_id=2)


def test_a_leader_that_the_map_does_not_know_is_reached_by_its_address() -> None:
    """A leader that is not yet in the cluster map is reached at the address from NOT_LEADER."""
    table = make_table()
    detail = error_pb2.NotLeader(shard=1, term=9, leader_node_id=77, leader_address="h:7")
    assert table.record_redirect(1, errors.NotLeaderError(detail=detail))
    assert table.get_leader(1).address == "h:7"  # type: ignore[union-attr]  # asserted
    assert not table.record_redirect(2, errors.NotLeaderError(detail=detail)), (
        "the hint is for another shard"
    )


def test_only_a_newer_map_of_the_same_cluster_is_installed() -> None:
    """A map is installed only if its epoch is higher, and a map of another cluster raises an
    error.
    """
    table = make_table()
    newer = cluster_pb2.ClusterMap()
    newer.CopyFrom(table.topology.map)
    assert not table.install(newer)
    newer.epoch = 5
    newer.nodes[1].address = "moved"
    table.record_hint(0, term=9, node_id=2)
    assert table.install(newer)
    assert table.epoch == 5
    assert table.get_leader(0) is None, "the leader's address has changed"
    newer.cluster_id = "other"
    with pytest.raises(WrongClusterError):
        table.install(newer)


def test_a_map_with_a_gap_is_rejected() -> None:
    """A cluster map in which some slot has no shard is rejected."""
    broken = cluster_pb2.ClusterMap()
    broken.CopyFrom(make_table().topology.map)
    del broken.slots[1]
    with pytest.raises(ValueError, match="slot 4096 has no shard"):
        RoutingTable(broken)


async def test_waiting_for_a_change() -> None:
    """wait_for_change returns when the routing table changes or when its timeout expires."""
    nodes = AsyncClusterView(make_table().topology.map, ConnectionPool(Insecure()))
    version = nodes.table.version
    await nodes.wait_for_change(version, 0.01)
    waiting = asyncio.create_task(nodes.wait_for_change(version, 5))
    await asyncio.sleep(0)
    nodes.table.record_hint(0, term=9, node_id=3)
    async with asyncio.timeout(1):
        await waiting
    await nodes.wait_for_change(version, 5)
