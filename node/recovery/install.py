"""InstallService, which stores the state of a restored shard in this node's replica.

The state arrives like a snapshot (see peers/snapshot_receiver.py), and a single write makes it
live. The replica runs only after the meta group has recorded that all replicas have that state
(see cluster/control/meta/restores.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc

from mailraft.internal.v1 import restore_service_pb2 as pb
from mailraft.internal.v1 import restore_service_pb2_grpc
from mailraft.node.common.interfaces import (
    ClusterView,
    DiscardLog,
    EndRejoin,
    GroupId,
    HardState,
    InstallSnapshot,
    LogBase,
    SaveHardState,
    is_witness,
)
from mailraft.node.engine.records import AppliedPosition
from mailraft.node.engine.snapshot import SnapshotDamagedError, SnapshotSink, SnapshotTotals
from mailraft.node.peers.snapshot_receiver import wait_for_disk
from mailraft.node.runtime.copy_space import CopySpaceError
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime
from mailraft.node.runtime.snapshot_frames import pack_from_wire
from mailraft.wire import errors
from mailraft.wire.server.incoming import drain

log = logging.getLogger(__name__)

# The node waits this long for the cluster map with which the attempt began.
MAP_WAIT_S, MAP_POLL_S = 20.0, 0.02
SILENCE_S_MAX = 600.0  # The sender may wait for a slow backup store, or for another node.

Context = grpc.aio.ServicerContext[Any, Any]


class InstallService(restore_service_pb2_grpc.InstallServiceServicer):
    """The internal gRPC service that installs the shards of a backup."""

    def __init__(self, view: ClusterView, runtime: Runtime, hosting: ReplicaManager) -> None:
        self._view = view
        self._runtime = runtime
        self._hosting = hosting
        self._store = runtime.store
        self._space = runtime.copy_space
        # The generation that each group is receiving. A later call supersedes an earlier one.
        self._generations: dict[GroupId, int] = {}

    async def MeasureSpace(  # noqa: N802  # the name of the RPC
        self, request: pb.MeasureSpaceRequest, context: Context
    ) -> pb.MeasureSpaceResponse:
        return pb.MeasureSpaceResponse(available_bytes=self._space.measure_available_bytes())

    async def InstallShard(  # noqa: N802  # the name of the RPC
        self, requests: AsyncIterator[pb.InstallShardRequest], context: Context
    ) -> pb.InstallShardResponse:
        try:
            await self.install(requests)
        except errors.MailraftError:
            await drain(requests)
            raise
        return pb.InstallShardResponse()

    async def install(self, requests: AsyncIterator[pb.InstallShardRequest]) -> None:
        """Install a state durably. If this raises MailraftError, the replica is unchanged."""
        begin = (await _read_frame(requests)).begin
        if begin.cluster_id != self._view.cluster_id:
            raise errors.JobConflictError("this node belongs to another cluster")
        await self._wait_for_replica(begin)
        if is_witness(dict(self._store.groups())[begin.group]):
            self._install_witness(begin)
            await drain(requests)
        else:
            await self._install_state(begin, requests)
        await self._runtime.wait_durable()
        log.info("installed shard %d from a backup, at index %d", begin.group, begin.index)

    async def _install_state(
        self, begin: pb.InstallShardBegin, requests: AsyncIterator[pb.InstallShardRequest]
    ) -> None:
        group = begin.group
        generation = self._generations[group] = self._store.reserve_generation(group)
        try:
            await self._runtime.wait_durable()
            self._check_current(begin, generation)
            await self._receive(requests, begin, self._store.receive(group, generation), generation)
            self._check_current(begin, generation)
            base = self._build_base(begin)
            self._write(InstallSnapshot(group, generation, base, begin.digest, overwrite=True))
        except BaseException as error:
            self._store.drop_generation(group, generation)
            if isinstance(error, CopySpaceError):
                raise errors.DiskFullError(str(error)) from error
            if isinstance(error, SnapshotDamagedError):
                raise errors.DataLossError(f"shard {group} arrived damaged: {error}") from error
            raise
        finally:
            if self._generations.get(group) == generation:
                del self._generations[group]
                self._space.release(group)

    def _install_witness(self, begin: pb.InstallShardBegin) -> None:
        """Let the log of a witness, which has no state, begin where that of the others does."""
        self._write(DiscardLog(begin.group, self._build_base(begin)))

    async def _wait_for_replica(self, begin: pb.InstallShardBegin) -> None:
        """Wait until this node has adopted and saved the map of the attempt."""

        def is_behind() -> bool:
            if self._view.epoch < begin.attempt:
                return True
            is_pending = self._view.get_pending_attempt(begin.group) == begin.attempt
            is_ready = self._hosting.awaits_install(begin.group) and not self._view.needs_saving
            return is_pending and not is_ready

        for _ in range(round(MAP_WAIT_S / MAP_POLL_S)):
            if not is_behind():
                self._check_pending(begin)
                return
            await asyncio.sleep(MAP_POLL_S)
        raise errors.UnavailableError(f"this node has no replica of shard {begin.group} yet")

    def _check_pending(self, begin: pb.InstallShardBegin) -> None:
        group = begin.group
        attempt = self._view.get_pending_attempt(group)
        if attempt != begin.attempt or not self._hosting.awaits_install(group):
            raise errors.JobConflictError(
                f"shard {group} is not waiting for this run of `mailraft restore cluster`"
            )
        # The saved map may be older than the start of the shard.
        base_index, last_index = self._store.log_range(group)
        if last_index > base_index:
            raise errors.JobConflictError(f"shard {group} has already been started")

    def _check_current(self, begin: pb.InstallShardBegin, generation: int) -> None:
        self._check_pending(begin)
        if self._generations.get(begin.group) != generation:
            raise errors.JobConflictError(f"another call is installing shard {begin.group}")

    async def _receive(
        self,
        requests: AsyncIterator[pb.InstallShardRequest],
        begin: pb.InstallShardBegin,
        sink: SnapshotSink,
        generation: int,
    ) -> None:
        received_bytes = 0
        while (frame := await _read_frame(requests)).HasField("pack"):
            pack = pack_from_wire(frame.pack)
            await wait_for_disk(sink, self._runtime)
            await self._space.flush_if_needed(begin.group, pack.size_bytes)
            self._check_current(begin, generation)
            self._space.admit(
                begin.group,
                pack.size_bytes,
                received_bytes=received_bytes,
                size_bytes=begin.size_bytes,
            )
            sink.add(pack)
            received_bytes += pack.size_bytes
        totals = SnapshotTotals(frame.end.pack_count, frame.end.row_count, frame.end.crc32c)
        sink.finish(totals, AppliedPosition(begin.index, begin.term, begin.digest))

    def _build_base(self, begin: pb.InstallShardBegin) -> LogBase:
        members = self._view.members(begin.group)
        assert members is not None, "a pending shard is in the map"
        return LogBase(begin.index, begin.term, members)

    def _write(self, switch: InstallSnapshot | DiscardLog) -> None:
        """Switch to the new state. Consensus does not run the replica, so no step interferes."""
        group = switch.group
        # A term never decreases, and an earlier attempt may have installed a later state.
        term = max(switch.base.term, self._store.load(group).hard_state.term)
        self._store.write([switch, SaveHardState(group, HardState(term)), EndRejoin(group)])


async def _read_frame(requests: AsyncIterator[pb.InstallShardRequest]) -> pb.InstallShardRequest:
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            frame = await anext(requests, None)
    except TimeoutError:
        raise errors.DeadlineExceededError("the sender of the shard has stopped") from None
    if frame is None:
        raise errors.BadFieldError("the stream ended before the shard was complete")
    return frame
