"""Tests that the backup client passes over failed nodes, and accepts no partial response."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from mailraft.cluster.backup import node_client
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.pack_client import PackClient, ShardPacks
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import backup_status_pb2
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from mailraft.wire.slots import SLOTS
from virtual_time import in_virtual_time

MAP = cluster_pb2.ClusterMap(
    nodes=[{"id": each} for each in (1, 2, 3)],
    shards=[{"id": 1, "replicas": [{"node_id": each} for each in (1, 2, 3)]}],
    slots=[{"last_slot": SLOTS - 1, "shard": 1}],
)


def build_error(code: str) -> grpc.aio.AioRpcError:
    """Return the error of a call that has failed with the named status code."""
    return grpc.aio.AioRpcError(grpc.StatusCode[code], grpc.aio.Metadata(), grpc.aio.Metadata())


def build_call(*responses: object) -> AsyncMock:
    """Return a streaming call that ends after the responses."""
    return AsyncMock(read=AsyncMock(side_effect=[*responses, grpc.aio.EOF]))


def build_client(stubs: dict, cluster_map=MAP, fetch_map=None) -> node_client.BackupNodeClient:
    """Return a client whose nodes are the stubs, so that it opens no channel."""
    nodes = node_client.BackupNodeClient(cluster_map, Insecure(), fetch_map)
    nodes._get_stub = stubs.__getitem__
    return nodes


@pytest.mark.parametrize("hung", [1, 2, 3])
async def test_a_hung_node_is_passed_over(hung: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other replicas establish a gap, and the base backup reads from them first."""

    def get_stub(node: int) -> SimpleNamespace:
        async def read() -> pb.ReadLogResponse:
            if node == hung:
                await asyncio.Event().wait()
            return pb.ReadLogResponse(complete=True, gap=True)

        call = SimpleNamespace(read=read, cancel=lambda: None)
        return SimpleNamespace(ReadLog=lambda *_, **__: call, ReadShard=lambda *_, **__: call)

    monkeypatch.setattr(node_client, "READ_STEP_S_MAX", 0.01)
    monkeypatch.setattr(node_client, "READ_BEGIN_S_MAX", 0.01)
    async with node_client.BackupNodeClient(MAP, Insecure()) as nodes:
        monkeypatch.setattr(nodes, "_get_stub", get_stub)
        assert (await nodes.read_log(1, 5, 0)).gap
        assert nodes.list_replica_nodes(1, leader_first=False)[-1] == hung
        with pytest.raises(errors.UnavailableError, match="stopped sending"):
            await nodes.read_shard(hung, pb.ReadShardRequest(group=1)).begin()


@pytest.mark.parametrize("down", [1, 2, 3])
async def test_a_node_that_is_down_hides_no_lost_entry(
    down: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The archiver would otherwise wait for that node, instead of continuing after a backup."""

    async def read_log(node: int, _request: pb.ReadLogRequest) -> None:
        if node == down:
            raise errors.UnavailableError("the node does not respond")
        raise build_error("DATA_LOSS")

    async with node_client.BackupNodeClient(MAP, Insecure()) as nodes:
        monkeypatch.setattr(nodes, "_read_log", read_log)
        with pytest.raises(errors.DataLossError):
            await nodes.read_log(1, 5, 0)


async def test_only_full_voters_of_the_current_history_are_read() -> None:
    """A map that lacks a known shard is outdated, and does not replace the current one."""
    replicas = [{"node_id": each} for each in (1, 2, 3, 6)]
    replicas.append({"node_id": 4, "witness": True})
    replicas.append({"node_id": 5, "role": cluster_pb2.REPLICA_ROLE_LEARNER})
    version = FORCED_VERSION + 5
    shard = {"replicas": replicas, "leader": {"node_id": 3}, "configuration_version": version}
    cluster_map = cluster_pb2.ClusterMap(
        nodes=[{"id": each} for each in range(1, 6)], shards=[{"id": e, **shard} for e in range(3)]
    )
    nodes = build_client({}, cluster_map, AsyncMock(return_value=MAP))
    await nodes.refresh_map()
    assert nodes.groups == [1, 2]
    assert nodes.list_replica_nodes(1, leader_first=True) == [3, 2, 1]
    assert nodes.list_replica_nodes(2, leader_first=False) == [1, 2, 3]
    for reported, resolved in ((0, version), (version - 1, version), (version + 1, version + 1)):
        assert nodes.resolve_version(1, 1, reported) == resolved
    with pytest.raises(errors.UnavailableError, match="abandoned"):
        nodes.resolve_version(1, 1, 5)
    with pytest.raises(errors.UnavailableError, match="has left"):
        nodes.get_channel(6)


@pytest.mark.parametrize(
    ("fields", "error", "text"),
    [
        ([], errors.UnavailableError, "shard 1"),
        ([{"end": {}}], errors.UnavailableError, "shard 1"),
        ([{"begin": {}}], errors.UnavailableError, "shard 1"),
        ([{"begin": {}}, {"pack": {"number": 1}}], DamagedBackupError, "expected pack 0"),
        ([{"begin": {}}, {"end": {"pack_count": 1}}], DamagedBackupError, "rows are missing"),
    ],
)
async def test_a_part_of_a_shard_does_not_pass_for_all_of_it(fields, error, text) -> None:
    """The stream lacks its beginning, its end or a pack."""
    read = node_client.ShardRead(
        build_call(*(pb.ReadShardResponse(**e) for e in fields)), "shard 1"
    )

    async def read_all() -> None:
        await read.begin()
        await anext(read.iter_rows(), None)

    with pytest.raises(error, match=text):
        await read_all()


@pytest.mark.parametrize("failure", [[], [build_error("UNAVAILABLE")]], ids=["early end", "error"])
async def test_the_log_is_read_from_the_replica_that_has_it(failure) -> None:
    """A replica that has failed is asked last until it responds, and its entries are discarded."""
    part = pb.ReadLogResponse(entries=[{"index": 6}])
    end = pb.ReadLogResponse(
        complete=True, applied_index=6, time_ms=7, configuration_version=8, last_slot=9
    )
    gap = pb.ReadLogResponse(complete=True, gap=True)
    responses = {2: [part, *failure], 3: [gap], 1: [part, end]}
    stubs = {node: Mock() for node in responses}
    for node, stub in stubs.items():
        stub.ReadLog.side_effect = lambda *_, node=node, **__: build_call(*responses[node])
    nodes = build_client(stubs)
    read = await nodes.read_log(1, 5, 100, bytes_max=200, archived_index=4)
    assert read == node_client.LogRead(6, 7, False, 8, list(part.entries), 9)
    assert stubs[1].ReadLog.call_args.args[0] == pb.ReadLogRequest(
        group=1,
        after_index=5,
        bytes_per_s=100,
        follows_splits=True,
        bytes_max=200,
        archived_index=4,
    )
    assert nodes.list_replica_nodes(1, leader_first=True) == [3, 1, 2]
    responses |= {1: [gap], 2: [part, end]}
    assert await nodes.read_log(1, 5, 0) == read
    assert stubs[2].ReadLog.call_args.args[0].keep_position
    assert nodes.list_replica_nodes(1, leader_first=True) == [2, 3, 1]


async def test_an_old_node_is_not_taken_for_one_that_is_down() -> None:
    """Neither counts as having stored a status, and neither passes for able to restore."""
    failures = {1: None, 2: build_error("UNAVAILABLE"), 3: build_error("UNIMPLEMENTED")}
    stubs = {node: AsyncMock() for node in failures}
    for node, stub in stubs.items():
        stub.RecordStatus.side_effect = failures[node]
        stub.CreateRestored.side_effect = failures[node]
    nodes = build_client(stubs)
    assert await nodes.record_status(backup_status_pb2.BackupStatus()) == {1}
    assert nodes.list_replica_nodes(1, leader_first=True) == [3, 1, 2]
    await nodes.record_backup()
    assert nodes.list_replica_nodes(1, leader_first=True) == [2, 3, 1]
    with pytest.raises(errors.UnavailableError, match="node 2 cannot restore"):
        await nodes.check_restore_support()
    assert stubs[1].CreateRestored.call_args.args[0].validate_only


@pytest.mark.parametrize("code", ["UNIMPLEMENTED", "UNAVAILABLE", "DATA_LOSS"])
@in_virtual_time
async def test_only_an_old_node_has_nothing_to_report(code: str) -> None:
    """Other errors must not pass for an empty result. A temporary one is retried with a new map."""
    methods = ("ReadContents", "ReadDivergencePoints", "CheckPacks")
    stub = SimpleNamespace(**dict.fromkeys(methods, Mock(side_effect=build_error(code))))
    fetch_map = AsyncMock(return_value=MAP)
    nodes = build_client(dict.fromkeys((1, 2, 3), stub), MAP, fetch_map)
    packs = PackClient(nodes)
    packs._get_stub = nodes._get_stub
    for call, empty in (
        (lambda: nodes.fetch_contents("alice"), None),
        (lambda: nodes.fetch_divergence_points(["alice"]), {"alice": ()}),
        (lambda: packs.check(1), ShardPacks()),
    ):
        if code == "UNIMPLEMENTED":
            assert await asyncio.wait_for(call(), 60) == empty
            continue
        with pytest.raises(type(errors.from_rpc_error(build_error(code)))):
            await asyncio.wait_for(call(), 60)
    assert (fetch_map.call_count > node_client.RETRY_S_MAX) == (code == "UNAVAILABLE")
    for call in stub.ReadContents.call_args_list:
        assert (call.args[0].group, "timeout" in call.kwargs) == (1, True)
