"""Tests that the backup client does not wait for a node that is down or hung."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest

from mailraft.cluster.backup import node_client
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure

MAP = cluster_pb2.ClusterMap(
    nodes=[{"id": each} for each in (1, 2, 3)],
    shards=[{"id": 1, "replicas": [{"node_id": each} for each in (1, 2, 3)]}],
)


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
        raise grpc.aio.AioRpcError(
            grpc.StatusCode.DATA_LOSS, grpc.aio.Metadata(), grpc.aio.Metadata()
        )

    async with node_client.BackupNodeClient(MAP, Insecure()) as nodes:
        monkeypatch.setattr(nodes, "_read_log", read_log)
        with pytest.raises(errors.DataLossError):
            await nodes.read_log(1, 5, 0)
