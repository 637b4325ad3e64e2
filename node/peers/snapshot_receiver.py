"""Receives a snapshot into a new generation, and passes it to consensus once it is complete.

A crash at any point leaves either the old replica or the installed snapshot. The generation number
is durable before its first row is written, and a single write makes the generation live. An
interrupted transfer can be resumed for a limited time. A snapshot that does not fit on the disk is
refused, and the part of it that has arrived is deleted.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field

import grpc

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.internal.v1 import snapshot_pb2
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import ClusterView, GroupId, LogBase
from mailraft.node.consensus.messages import SnapshotArrived
from mailraft.node.engine import snapshot
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.records import AppliedPosition, decode_configuration
from mailraft.node.engine.snapshot import SnapshotDamagedError, SnapshotSink, SnapshotTotals
from mailraft.node.peers.identity import check_addressing, require_caller_certificate
from mailraft.node.runtime.catch_up import is_voting
from mailraft.node.runtime.copy_space import UNFINISHED_FACTOR, CopySpaceError
from mailraft.node.runtime.loop import Runtime
from mailraft.node.runtime.snapshot_frames import OmittedBodies, omitted_from_wire, pack_from_wire

log = logging.getLogger(__name__)

# The limit on snapshots that a node receives concurrently. Each group can have only one.
RECEIVING_MAX = 2
# A partial snapshot is kept this long for its sender to resume it. After the shorter time, it may
# have to yield to the snapshot of another group.
RESUME_S_MIN, RESUME_S_MAX = 60.0, 360.0
EXPIRE_EVERY_S = 10.0
# The wait for RocksDB's compaction before each pack, which is shorter than the sender's timeout.
COMPACTION_WAIT_S_MAX, COMPACTION_POLL_S = 10.0, 0.05
# A sender that is silent for this long counts as gone.
SILENCE_S_MAX = 20.0
# After a snapshot has run out of space, smaller estimates of its size are distrusted for this long.
PROVEN_SIZE_KEPT_S = 600.0
# A snapshot of up to this multiple of the state that it replaces needs its space only briefly.
REPLACEMENT_FACTOR = 1.1

DONE, REFUSED = snapshot_pb2.SNAPSHOT_VERDICT_DONE, snapshot_pb2.SNAPSHOT_VERDICT_REFUSED

_OmissionCheck = Callable[[GroupId, OmittedBodies], AbstractAsyncContextManager[bool]]


class _InvalidSnapshotError(Exception):
    """The receiver rejects a snapshot. The message is sent to the sender as the reason."""


@dataclass(slots=True)
class _IncomingSnapshot:
    """The state of a snapshot that is being received."""

    offer: snapshot_pb2.SnapshotOffer
    generation: int
    sink: SnapshotSink
    received_bytes: int = 0
    arrived_bytes: int = 0  # This also counts a pack that was refused.
    stream: object | None = None  # Identifies the only call that may add packs.
    idle_since_s: float = field(default_factory=time.monotonic)


class SnapshotReceiver:
    """Implements the PeerService.InstallSnapshot RPC."""

    def __init__(self, view: ClusterView, runtime: Runtime) -> None:
        self._view, self._runtime = view, runtime
        self._store, self._host = runtime.store, runtime.host
        self._receiving: dict[GroupId, _IncomingSnapshot] = {}
        self._space = runtime.copy_space
        self._proven_sizes: dict[GroupId, tuple[int, float]] = {}  # Each size, and its expiry.
        # This yields whether the local replica has one of the bodies that a snapshot omits.
        self.check_omitted: _OmissionCheck = lambda *_: nullcontext(enter_result=False)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "partial snapshots",
            self._delete_abandoned,
            interval_s=EXPIRE_EVERY_S,
            on_failure=OnFailure.RETRY,
        )

    async def _delete_abandoned(self) -> None:
        """Delete the partial snapshots that are abandoned, or idle while the disk lacks space."""
        lacks_space = bool(self._receiving) and self._space.measure_available_bytes() < 0
        self._expire(0.0 if lacks_space else RESUME_S_MAX)
        now_s = time.monotonic()
        self._proven_sizes = {g: each for g, each in self._proven_sizes.items() if each[1] > now_s}

    async def serve(
        self,
        requests: AsyncIterator[snapshot_pb2.InstallSnapshotRequest],
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> AsyncIterator[snapshot_pb2.InstallSnapshotResponse]:
        first = await _read_next(requests)
        if first is None or not first.HasField("offer"):
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, "a snapshot stream must begin with an offer"
            )
        offer = first.offer
        await require_caller_certificate(context, self._view, offer)
        receiving: _IncomingSnapshot | None = None
        try:
            self._check(offer)
            if self._is_already_committed(offer):
                yield snapshot_pb2.InstallSnapshotResponse(verdict=DONE)
                return
            receiving = self._begin(offer)
            # A sender can notice a broken connection first, so its new call replaces the old one.
            receiving.stream = requests
            await self._runtime.wait_durable()  # The generation must be reserved durably.
            failpoints.hit("snapshot.after_burn")
            yield snapshot_pb2.InstallSnapshotResponse(packs_held=receiving.sink.packs_received)
            async for response in self._receive_packs(requests, receiving):
                yield response
        except CopySpaceError as error:
            if receiving is not None:
                size_bytes = int(UNFINISHED_FACTOR * receiving.received_bytes)
                size_bytes = max(size_bytes, receiving.arrived_bytes)
                self._proven_sizes[offer.group] = size_bytes, time.monotonic() + PROVEN_SIZE_KEPT_S
                self._drop(receiving)
            yield snapshot_pb2.InstallSnapshotResponse(
                verdict=REFUSED, reason=str(error), lacks_space=True
            )
        except (_InvalidSnapshotError, SnapshotDamagedError, EngineError) as error:
            log.warning("rejected a snapshot of shard %d: %s", offer.group, error)
            if receiving is not None and receiving.stream is requests:
                self._drop(receiving)
            yield snapshot_pb2.InstallSnapshotResponse(verdict=REFUSED, reason=str(error))
        finally:
            if receiving is not None and receiving.stream is requests:
                receiving.stream, receiving.idle_since_s = None, time.monotonic()

    # ---- starting a transfer ---------------------------------------------------------------------

    def _check(self, offer: snapshot_pb2.SnapshotOffer) -> None:
        reason = check_addressing(self._view, offer)
        if reason:
            raise _InvalidSnapshotError(reason)
        self._check_replica(offer)

    def _check_replica(self, offer: snapshot_pb2.SnapshotOffer) -> None:
        status = self._host.status(offer.group)
        if status is None or status.replica != offer.to_replica:
            raise _InvalidSnapshotError(f"replica {offer.to_replica:#x} does not run on this node")

    def _is_already_committed(self, offer: snapshot_pb2.SnapshotOffer) -> bool:
        status = self._host.status(offer.group)
        return status is not None and status.commit_index >= offer.index

    def _begin(self, offer: snapshot_pb2.SnapshotOffer) -> _IncomingSnapshot:
        """Resume the partial snapshot that matches a sender's offer, or start a new one.

        A new snapshot is stored under a new generation number, apart from the current state.
        """
        existing = self._receiving.get(offer.group)
        if existing is not None:
            if existing.offer == offer:
                return existing
            if existing.stream is not None:
                raise _InvalidSnapshotError("another snapshot of the group is being received")
            self._drop(existing)
        if len(self._receiving) >= RECEIVING_MAX:
            self._expire(RESUME_S_MIN)
        if len(self._receiving) >= RECEIVING_MAX:
            raise _InvalidSnapshotError(f"{RECEIVING_MAX} snapshots are already being received")
        self._admit(offer, step_bytes=0, received_bytes=0)
        generation = self._store.reserve_generation(offer.group)
        receiving = _IncomingSnapshot(
            offer, generation, self._store.receive(offer.group, generation)
        )
        self._receiving[offer.group] = receiving
        return receiving

    def _admit(
        self, offer: snapshot_pb2.SnapshotOffer, *, step_bytes: int, received_bytes: int
    ) -> None:
        """Raise CopySpaceError unless the rest of a snapshot fits on the disk."""
        local_bytes = self._space.get_replica_size(offer.group)
        proven_bytes, _ = self._proven_sizes.get(offer.group, (0, 0.0))
        size_bytes = max(offer.size_bytes or local_bytes, proven_bytes, received_bytes + step_bytes)
        is_replacement = size_bytes <= REPLACEMENT_FACTOR * local_bytes
        self._space.admit(
            offer.group,
            step_bytes,
            received_bytes=received_bytes,
            size_bytes=size_bytes,
            may_use_reserve=is_replacement and is_voting(self._host, offer.group),
        )

    def _expire(self, idle_s_max: float) -> None:
        """Drop the interrupted snapshots that are empty, have no replica or have long been idle."""
        now_s = time.monotonic()
        for receiving in list(self._receiving.values()):
            is_expired = now_s - receiving.idle_since_s > idle_s_max
            is_removed = self._host.status(receiving.offer.group) is None
            is_useless = is_expired or is_removed or not receiving.sink.packs_received
            if receiving.stream is None and is_useless:
                self._drop(receiving)

    def _drop(self, receiving: _IncomingSnapshot) -> None:
        if self._receiving.get(receiving.offer.group) is receiving:
            del self._receiving[receiving.offer.group]
            self._store.drop_generation(receiving.offer.group, receiving.generation)

    # ---- receiving the data ----------------------------------------------------------------------

    async def _receive_packs(
        self,
        requests: AsyncIterator[snapshot_pb2.InstallSnapshotRequest],
        receiving: _IncomingSnapshot,
    ) -> AsyncIterator[snapshot_pb2.InstallSnapshotResponse]:
        while (request := await _read_next(requests)) is not None:
            await wait_for_disk(receiving.sink, self._runtime)
            await self._space.flush_if_needed(receiving.offer.group, request.ByteSize())
            if receiving.stream is not requests:
                return
            self._check_replica(receiving.offer)  # The move may have been cancelled.
            match request.WhichOneof("frame"):
                case "pack":
                    pack = pack_from_wire(request.pack)
                    receiving.arrived_bytes = receiving.received_bytes + pack.size_bytes
                    self._admit(
                        receiving.offer,
                        step_bytes=pack.size_bytes,
                        received_bytes=receiving.received_bytes,
                    )
                    receiving.sink.add(pack)
                    receiving.received_bytes += pack.size_bytes
                    yield snapshot_pb2.InstallSnapshotResponse(
                        packs_held=receiving.sink.packs_received
                    )
                case "end":
                    omitted = omitted_from_wire(request.end)
                    async with self.check_omitted(receiving.offer.group, omitted) as has_copy:
                        if receiving.stream is not requests:
                            return
                        if has_copy:
                            raise _InvalidSnapshotError("it omits a body that the receiver has")
                        await self._finish(receiving, request.end)
                    yield snapshot_pb2.InstallSnapshotResponse(verdict=DONE)
                    return
                case _:
                    raise _InvalidSnapshotError("received a frame of an unknown kind")

    async def _finish(self, receiving: _IncomingSnapshot, end: snapshot_pb2.SnapshotEnd) -> None:
        offer = receiving.offer
        failpoints.hit("snapshot.before_ingest")
        receiving.sink.finish(
            SnapshotTotals(end.pack_count, end.row_count, end.crc32c),
            AppliedPosition(offer.index, offer.index_term, offer.digest),
        )
        failpoints.hit("snapshot.after_ingest")
        # From here on, consensus decides whether the generation is installed or dropped.
        del self._receiving[offer.group]
        self._space.release(offer.group)
        base = LogBase(offer.index, offer.index_term, decode_configuration(offer.configuration))
        installed = await self._runtime.install(
            SnapshotArrived(
                offer.group, offer.from_replica, receiving.generation, base, offer.digest
            )
        )
        log.info(
            "the snapshot of shard %d at index %d from node %d is %s",
            offer.group,
            offer.index,
            offer.from_node,
            "live" if installed else "no longer needed",
        )


async def wait_for_disk(sink: SnapshotSink, runtime: Runtime) -> None:
    """Wait until the store can take another pack without delaying other writes.

    The wait for RocksDB's compaction is limited. Raises DiskError.
    """
    if sink.unflushed_bytes >= snapshot.UNFLUSHED_BYTES_MAX:
        sink.unflushed_bytes = 0
        await runtime.wait_durable()
    deadline_s = time.monotonic() + COMPACTION_WAIT_S_MAX
    while sink.is_ahead_of_compaction:
        if time.monotonic() >= deadline_s:
            sink.stop_waiting()
            return
        await asyncio.sleep(COMPACTION_POLL_S)


async def _read_next(
    requests: AsyncIterator[snapshot_pb2.InstallSnapshotRequest],
) -> snapshot_pb2.InstallSnapshotRequest | None:
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            return await anext(requests, None)
    except TimeoutError:
        return None
