"""Sends snapshots to other nodes, one at a time and on a separate connection.

Transfers are throttled and limited by a send window. A snapshot is read from iterators that are
created within one event loop iteration. They are kept for the whole transfer, even if the stream
breaks and is resumed. They advance on a reader thread.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import grpc

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.internal.v1 import peer_service_pb2_grpc, snapshot_pb2
from mailraft.node.common.interfaces import ClusterView, GroupId, get_node_number
from mailraft.node.common.throttle import Throttle
from mailraft.node.consensus.messages import SnapshotRequest, SnapshotSent
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.records import encode_configuration
from mailraft.node.engine.snapshot import SnapshotPack, SnapshotSource
from mailraft.node.peers.grpc_stream import PEER_OPTIONS
from mailraft.node.replica import disk_reads
from mailraft.node.runtime.loop import Runtime
from mailraft.node.runtime.snapshot_frames import (
    OmittedBodies,
    add_omitted,
    end_to_wire,
    pack_to_wire,
)
from mailraft.wire import bodies
from mailraft.wire.credentials import OWN_CONNECTION, AnyCredentials, open_channel

log = logging.getLogger(__name__)

# The limit on unacknowledged bytes.
WINDOW_BYTES = 4 * 1024 * 1024
# The sender reads and paces at least this much at a time. Each step waits several times for the
# event loop, so a step for every pack of small rows would starve the transfer on a busy node.
STEP_BYTES = 256 * 1024
# gRPC widens its flow control window for the message that is being read, by at most 1 MiB. Packs of
# that size therefore triple the bytes per round trip to a distant node.
DISTANT_PACK_BYTES = 1024 * 1024
DISTANT_ROUND_TRIP_S = 0.01
# Between two responses, the receiver may have to flush, compact and wait for a Raft step.
STALL_S_MAX = 20.0
# An interrupted transfer is attempted at least this often after its last progress. Other snapshots
# wait meanwhile, so further attempts take no longer than starting again would, up to OUTAGE_S_MAX.
ATTEMPTS_MIN = 5
OUTAGE_S_MAX = 300.0
RESUME_S = 0.2
# The delay between a failed snapshot and the next one to the same replica.
RETRY_S = 1.0
RETRY_WITHOUT_SPACE_S = 10.0
QUEUE_MAX = 1_024
# The connection is not shared, so that snapshot data does not delay other traffic to the same node.
CHANNEL_OPTIONS = (*PEER_OPTIONS, *OWN_CONNECTION)

DONE, REFUSED = snapshot_pb2.SNAPSHOT_VERDICT_DONE, snapshot_pb2.SNAPSHOT_VERDICT_REFUSED


# After these errors, a new stream can resume the transfer.
_RESUMABLE_ERRORS = (TimeoutError, OSError, grpc.aio.AioRpcError)


class SnapshotRejectedError(Exception):
    """The receiver rejected a snapshot, or the sender can no longer send it."""


class _ReceiverFullError(SnapshotRejectedError):
    """The receiver has no disk space for a snapshot."""


class _PackFeed:
    """Supplies a snapshot's packs (batches of rows) in order.

    Unacknowledged packs are kept, so that an interrupted stream can resume.
    """

    def __init__(self, source: SnapshotSource, omitted: OmittedBodies | None = None) -> None:
        self._source = source
        self._omitted = omitted or {}
        # A damaged body would replace the receiver's copy, which may be the last intact one.
        self._packs: Iterator[SnapshotPack] = source.packs(bodies.is_intact)
        # The packs that were read but not acknowledged.
        self._unacknowledged: deque[SnapshotPack] = deque()
        self._next = 0  # The number of unacknowledged packs already sent on the current stream.
        self.in_flight_bytes = self.sent_bytes = self.acknowledged_packs = 0
        self.held_loop_ms = 0.0

    def take(self) -> SnapshotPack | None:
        """Return the next batch of snapshot rows to send, or None after the last one. Raises
        CorruptionError.
        """
        if self._next == len(self._unacknowledged):
            pack = next(self._packs, None)
            if pack is None:
                return None
            self._unacknowledged.append(pack)
        pack = self._unacknowledged[self._next]
        self._next += 1
        self.in_flight_bytes += pack.size_bytes
        self.sent_bytes += pack.size_bytes
        return pack

    def take_step(self, scale: float = 1.0) -> list[SnapshotPack]:
        """Return the next packs, up to `scale` times STEP_BYTES. Raises CorruptionError."""
        packs: list[SnapshotPack] = []
        size_bytes = 0
        while size_bytes < scale * STEP_BYTES:
            pack = self.take()
            if pack is None:
                break
            packs.append(pack)
            size_bytes += pack.size_bytes
        return packs

    def acknowledge(self, count: int) -> None:
        """Release the first `count` batches of snapshot rows, which the receiver acknowledged."""
        self.acknowledged_packs = count
        while self._unacknowledged and self._unacknowledged[0].number < count:
            if self._next == 0:
                self._unacknowledged.popleft()
                continue
            self._next -= 1
            self.in_flight_bytes -= self._unacknowledged.popleft().size_bytes

    def resume(self, count: int) -> None:
        """Prepare to resume on a new stream, after the `count` packs that the receiver has.

        Raises SnapshotRejectedError if the next pack is no longer available.
        """
        if count < self.acknowledged_packs:
            raise SnapshotRejectedError(
                f"cannot resume the snapshot transfer, because pack {count} is no longer buffered"
            )
        self._next = self.in_flight_bytes = 0
        self.acknowledge(count)

    def end(self) -> snapshot_pb2.SnapshotEnd:
        end = end_to_wire(self._source)
        add_omitted(end, self._omitted)
        return end


@dataclass(slots=True)
class SnapshotMetrics:
    """The totals of all snapshots that this node has sent."""

    sent: int = 0
    failed: int = 0
    sent_bytes: int = 0
    held_loop_ms_max: float = 0.0


class SnapshotSender:
    """Sends the snapshots that consensus requests, one after another."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        credentials: AnyCredentials,
        throttle: Throttle,
    ) -> None:
        self._view, self._credentials, self._throttle = view, credentials, throttle
        self._store, self._host, self._submit = runtime.store, runtime.host, runtime.submit
        self._estimate_size = runtime.copy_space.get_replica_size
        self._queue: asyncio.Queue[SnapshotRequest] = asyncio.Queue(QUEUE_MAX)
        # Start from the clock, so that ids differ between process runs.
        self._next_id = time.time_ns()
        self.metrics = SnapshotMetrics()
        # This returns the bodies that the local replica lacks, or None if a node may have one.
        self.approve_snapshot: Callable[[GroupId, int], OmittedBodies | None] = lambda *_: {}

    def enqueue(self, request: SnapshotRequest) -> None:
        """Queue a snapshot to be sent. Consensus receives SnapshotSent when the transfer ends."""
        if self._queue.full():  # Consensus will request it again.
            self._report_later(request, RETRY_S)
        else:
            self._queue.put_nowait(request)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask("snapshots", self._send_next, interval_s=0, on_failure=OnFailure.STOP)

    async def _send_next(self) -> None:
        request = await self._queue.get()
        try:
            await self._send(request)
            self._submit(SnapshotSent(request.group, request.replica))
            self.metrics.sent += 1
        except (SnapshotRejectedError, EngineError, *_RESUMABLE_ERRORS) as error:
            self.metrics.failed += 1
            log.warning(
                "snapshot of shard %d to node %d failed: %s",
                request.group,
                get_node_number(request.replica),
                _describe_error(error),
            )
            is_full = isinstance(error, _ReceiverFullError)
            self._report_later(request, RETRY_WITHOUT_SPACE_S if is_full else RETRY_S)

    def _report_later(self, request: SnapshotRequest, delay_s: float) -> None:
        event = SnapshotSent(request.group, request.replica)
        asyncio.get_running_loop().call_later(delay_s, self._submit, event)

    async def _send(self, request: SnapshotRequest) -> None:
        start_s = time.perf_counter()
        offer, feed = self._begin(request)
        feed.held_loop_ms = (time.perf_counter() - start_s) * 1000
        await self._transfer(request, offer, feed)
        self.metrics.held_loop_ms_max = max(self.metrics.held_loop_ms_max, feed.held_loop_ms)
        log.info(
            "sent a snapshot of shard %d at index %d: %.1f MiB to node %d in %.2f s; the "
            "event loop was blocked for up to %.1f ms",
            request.group,
            offer.index,
            feed.sent_bytes / (1 << 20),
            get_node_number(request.replica),
            time.perf_counter() - start_s,
            feed.held_loop_ms,
        )

    def _begin(self, request: SnapshotRequest) -> tuple[snapshot_pb2.SnapshotOffer, _PackFeed]:
        """Pin a group's state and build the snapshot offer. This method must not await."""
        status = self._host.status(request.group)
        if status is None or not status.leading:
            raise SnapshotRejectedError("this replica is no longer the leader")
        # A snapshot omits a missing body, and would replace what may be its last copy.
        omitted = self.approve_snapshot(request.group, get_node_number(request.replica))
        if omitted is None:
            raise SnapshotRejectedError("the receiver may have a body that this replica lacks")
        source = self._store.snapshot(request.group)
        if self._host.get_round_trip_s(get_node_number(request.replica)) > DISTANT_ROUND_TRIP_S:
            source.pack_bytes = DISTANT_PACK_BYTES
        applied = source.applied
        configuration = self._host.configuration_at(request.group, applied.index)
        assert configuration is not None, "a group with a status has a configuration"
        self._next_id += 1
        offer = snapshot_pb2.SnapshotOffer(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=get_node_number(request.replica),
            group=request.group,
            from_replica=status.replica,
            to_replica=request.replica,
            term=status.term,
            index=applied.index,
            index_term=applied.term,
            digest=applied.digest,
            configuration=encode_configuration(configuration),
            snapshot_id=self._next_id,
            size_bytes=self._estimate_size(request.group),
        )
        return offer, _PackFeed(source, omitted)

    async def _transfer(
        self, request: SnapshotRequest, offer: snapshot_pb2.SnapshotOffer, feed: _PackFeed
    ) -> None:
        """Send a snapshot, and resume it after each interruption while it makes progress."""
        start_s = deadline_s = time.monotonic()
        failures = acknowledged_packs = 0
        while True:
            try:
                return await self._attempt(request, offer, feed)
            except _RESUMABLE_ERRORS as error:
                now_s = time.monotonic()
                if feed.acknowledged_packs > acknowledged_packs:
                    failures, acknowledged_packs = 0, feed.acknowledged_packs
                    deadline_s = now_s + min(now_s - start_s, OUTAGE_S_MAX)
                failures += 1
                may_wait = now_s < deadline_s and self._is_follower(request)
                if failures >= ATTEMPTS_MIN and not may_wait:
                    raise
                if failures == 1:
                    log.info(
                        "the snapshot transfer of shard %d was interrupted: %s",
                        request.group,
                        _describe_error(error),
                    )
                await asyncio.sleep(RESUME_S * min(failures, ATTEMPTS_MIN))

    def _is_follower(self, request: SnapshotRequest) -> bool:
        """Return whether this node still leads the group, and the receiver is still a member."""
        return request.replica in self._host.progress(request.group)

    async def _attempt(
        self, request: SnapshotRequest, offer: snapshot_pb2.SnapshotOffer, feed: _PackFeed
    ) -> None:
        number = get_node_number(request.replica)
        peer = next((peer for peer in self._view.peers() if peer.node == number), None)
        if peer is None:
            raise SnapshotRejectedError(f"node {number} is not a member of the cluster")
        async with open_channel(peer.address, self._credentials, CHANNEL_OPTIONS) as channel:
            stub = peer_service_pb2_grpc.PeerServiceStub(channel)
            stream = _SnapshotStream(stub)
            try:
                await stream.write(snapshot_pb2.InstallSnapshotRequest(offer=offer))
                response = await stream.read()
                if response.verdict == DONE:
                    return
                feed.resume(response.packs_held)
                await self._pump(stream, feed)
            finally:
                stream.cancel()

    async def _read_step(self, feed: _PackFeed) -> list[SnapshotPack]:
        before_s = self._store.get_stalled_s()
        sizer = self._throttle.sizer
        take_step = partial(feed.take_step, sizer.scale)
        packs = await disk_reads.read(self._store.readers, take_step, sizer)
        stalled_ms = (self._store.get_stalled_s() - before_s) * 1000
        feed.held_loop_ms = max(feed.held_loop_ms, stalled_ms)
        return packs

    async def _pump(self, stream: _SnapshotStream, feed: _PackFeed) -> None:
        while packs := await self._read_step(feed):
            for pack in packs:
                await stream.write(snapshot_pb2.InstallSnapshotRequest(pack=pack_to_wire(pack)))
                self.metrics.sent_bytes += pack.size_bytes
            # One throttle covers all snapshots of this node.
            await self._throttle.pace(sum(pack.size_bytes for pack in packs))
            while feed.in_flight_bytes > WINDOW_BYTES:
                feed.acknowledge((await stream.read()).packs_held)
        await stream.write(snapshot_pb2.InstallSnapshotRequest(end=feed.end()))
        while (response := await stream.read()).verdict != DONE:
            feed.acknowledge(response.packs_held)


class _SnapshotStream:
    """An InstallSnapshot call in which each read and write times out after STALL_S_MAX."""

    def __init__(self, stub: peer_service_pb2_grpc.PeerServiceAsyncStub) -> None:
        self._call = stub.InstallSnapshot()  # type: ignore[call-arg]  # The stub wrongly requires an iterator.

    async def write(self, request: snapshot_pb2.InstallSnapshotRequest) -> None:
        async with asyncio.timeout(STALL_S_MAX):
            try:
                await self._call.write(request)
            except asyncio.InvalidStateError as error:
                raise await self._build_end_error() from error

    async def read(self) -> snapshot_pb2.InstallSnapshotResponse:
        async with asyncio.timeout(STALL_S_MAX):
            response = await self._call.read()
            if not isinstance(response, snapshot_pb2.InstallSnapshotResponse):
                raise await self._build_end_error()
        if response.lacks_space:
            raise _ReceiverFullError(response.reason)
        if response.verdict == REFUSED:
            raise SnapshotRejectedError(response.reason)
        return response

    async def _build_end_error(self) -> ConnectionError:
        code, details = await self._call.code(), await self._call.details()
        return ConnectionError(f"the stream ended: {code.name} {details}")

    def cancel(self) -> None:
        self._call.cancel()


def _describe_error(error: BaseException) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return f"{type(error).__name__} {error}".strip()
