"""The client for RestoreService and InstallService, through which a cluster is restored."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import grpc

from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import (
    backup_service_pb2,
    backup_service_pb2_grpc,
    meta_pb2,
    restore_service_pb2_grpc,
)
from mailraft.internal.v1 import restore_service_pb2 as pb
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import META_GROUP
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels

CALL_S_MAX = 15.0
# A node may wait for its disk, or for RocksDB's compaction, before it reads the next frame.
FRAME_S_MAX = 300.0
_POLL_S, _POLLS_MAX = 0.1, 300
_INSTALL_PATH = "/mailraft.internal.v1.InstallService/InstallShard"

if TYPE_CHECKING:  # This class exists only in the type stubs.
    Stub = restore_service_pb2_grpc.RestoreServiceAsyncStub


class ShardInstallError(ClusterError):
    """A node cannot take part in the installation of a shard."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "INSTALL_FAILED"


class InstallClient:
    """Records the progress of a restore in the meta group, and sends shards to the nodes."""

    def __init__(self, nodes: BackupNodeClient) -> None:
        self._nodes = nodes
        self.attempt = 0  # This is set by `begin`.

    async def fetch_progress(self) -> pb.GetRestoreResponse | None:
        """Return the current state of the cluster, or None if it cannot record a restore."""
        current = self._nodes.map
        if current.feature_level < feature_levels.CLUSTER_RESTORE or not current.meta.replicas:
            return None
        request = pb.GetRestoreRequest()
        progress: pb.GetRestoreResponse = await self._call_meta(
            lambda stub: stub.GetRestore(request, timeout=CALL_S_MAX)
        )
        self._nodes.map = progress.map  # The map of a router may lack the new shards.
        return progress

    async def begin(self, begin: meta_pb2.BeginRestore, *, if_epoch: int = 0) -> None:
        """Begin an attempt, which supersedes all earlier ones. Raises MailraftError."""
        failpoints.hit("restore.before_begin")
        self.attempt = await self._change(meta_pb2.RestoreStep(begin=begin), if_epoch)
        failpoints.hit("restore.after_begin")

    async def record_installed(self, group: int) -> None:
        """Let a shard run, after all of its replicas were installed. Raises MailraftError."""
        failpoints.hit("restore.before_record")
        await self._change(meta_pb2.RestoreStep(attempt=self.attempt, installed_shard=group))
        failpoints.hit("restore.after_record")

    async def wait_until_running(self, group: int) -> None:
        """Wait until the nodes have started an installed shard, and it has a leader.

        Raises MailraftError.
        """

        async def read(node: int) -> None:
            stub = backup_service_pb2_grpc.BackupServiceStub(self._nodes.get_channel(node))
            request = backup_service_pb2.ReadDivergencePointsRequest(group=group)
            await stub.ReadDivergencePoints(request, timeout=CALL_S_MAX)

        async def has_no_replica(node: int) -> bool:
            try:
                await read(node)
            except grpc.aio.AioRpcError as error:
                return error.code() == grpc.StatusCode.NOT_FOUND
            return False

        # Callers do not retry with another replica if a node says that it has none.
        for node in self._nodes.list_replica_nodes(group, leader_first=True):
            for _ in range(_POLLS_MAX):
                if not await has_no_replica(node):
                    break
                await asyncio.sleep(_POLL_S)
        await self._nodes.call_with_retries(group, read)

    async def finish(self) -> None:
        """End the restore, so that gateways accept mail. Raises MailraftError."""
        failpoints.hit("restore.before_finish")
        epoch = await self._change(meta_pb2.RestoreStep(attempt=self.attempt, finish=True))
        failpoints.hit("restore.after_finish")
        # The operator's next command should find the new shards, also through a router.
        for _ in range(_POLLS_MAX):
            await self._nodes.refresh_map()
            if self._nodes.map.epoch >= epoch:
                return
            await asyncio.sleep(_POLL_S)

    async def measure_space(self, node: int) -> int:
        """Return the bytes that a node can still store. Raises ShardInstallError."""
        stub = restore_service_pb2_grpc.InstallServiceStub(self._nodes.get_channel(node))
        try:
            response = await stub.MeasureSpace(pb.MeasureSpaceRequest(), timeout=CALL_S_MAX)
        except grpc.aio.AioRpcError as error:
            raise ShardInstallError(
                f"{self.describe_node(node)} does not respond: {errors.from_rpc_error(error)}",
                "a restore needs all nodes, so start it and run the command again",
            ) from error
        return int(response.available_bytes)

    async def install(
        self, shard: cluster_pb2.Shard, begin: pb.InstallShardBegin, frames: Iterator[bytes]
    ) -> None:
        """Send the same state to all replicas of a shard, and wait until it is durable.

        `frames` has the serialized requests that follow `begin`, and is read in a thread. Raises
        ShardInstallError, or an error of `frames`.
        """
        streams = [self._open_stream(shard.id, each.node_id) for each in shard.replicas]
        full = [each for each, to in zip(streams, shard.replicas, strict=True) if not to.witness]
        frame: bytes | None = pb.InstallShardRequest(begin=begin).SerializeToString()
        receivers = streams

        async def read_next() -> None:
            nonlocal frame
            frame = await call_in_thread(next, frames, None)

        try:
            while frame is not None:
                writes = [each.bind_write(frame) for each in receivers]
                await run_concurrently([*writes, read_next], len(writes) + 1)
                failpoints.hit("restore.after_pack")
                receivers = full
            for stream in streams:
                await stream.close()
                failpoints.hit("restore.after_replica")
        finally:
            for stream in streams:
                stream.cancel()

    def describe_node(self, node: int) -> str:
        return next(f"node {each.name}" for each in self._nodes.map.nodes if each.id == node)

    def _open_stream(self, group: int, node: int) -> _InstallStream:
        subject = f"{self.describe_node(node)} cannot install shard {group}"
        return _InstallStream(self._nodes.get_channel(node), subject)

    async def _change(self, step: meta_pb2.RestoreStep, if_epoch: int = 0) -> int:
        request = pb.ChangeRestoreRequest(step=step, if_epoch=if_epoch)
        response: pb.ChangeRestoreResponse = await self._call_meta(
            lambda stub: stub.ChangeRestore(request, timeout=CALL_S_MAX)
        )
        return response.epoch

    async def _call_meta[T](self, call: Callable[[Stub], Awaitable[T]]) -> T:
        async def send(node: int) -> T:
            channel = self._nodes.get_channel(node)
            return await call(restore_service_pb2_grpc.RestoreServiceStub(channel))

        return await self._nodes.call_with_retries(META_GROUP, send)


class _InstallStream:
    """One call of InstallShard. Its frames are serialized already, once for all replicas."""

    def __init__(self, channel: grpc.aio.Channel, subject: str) -> None:
        install: Any = channel.stream_unary(_INSTALL_PATH, None, None)
        self._call: grpc.aio.StreamUnaryCall[bytes, bytes] = install()
        self._subject = subject

    def bind_write(self, frame: bytes) -> Callable[[], Awaitable[None]]:
        return lambda: self._run(self._call.write(frame))

    async def close(self) -> None:
        """End the stream, and wait for the node's response."""
        with suppress(grpc.aio.AioRpcError):  # The response has the cause.
            await self._call.done_writing()
        await self._run(self._call)

    def cancel(self) -> None:
        self._call.cancel()

    async def _run(self, step: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout(FRAME_S_MAX):
                try:
                    await step
                except asyncio.InvalidStateError:  # The node has ended the call.
                    await self._call
                    raise
        except TimeoutError:
            raise self._build_error("it has stopped responding") from None
        except grpc.aio.AioRpcError as error:
            raise self._build_error(str(errors.from_rpc_error(error))) from error

    def _build_error(self, cause: str) -> ShardInstallError:
        hint = "run the command again when that is remedied; it keeps the shards that are installed"
        return ShardInstallError(f"{self._subject}: {cause}", hint)
