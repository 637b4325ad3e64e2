"""The loop that executes each Ready: it writes, flushes, sends, applies and responds.

The loop runs one Raft step per flush instead of one per event, so events that arrive while the disk
is busy are processed together. A grpc.aio server accepts about one call per event loop iteration,
so any work done in every iteration adds to the latency of every call. The loop writes in program
order without fsync. The disk thread only flushes, because writing holds the GIL and flushing does
not. Without events, the next step runs at the time that the previous one has named.

One step has this sequence:

1. The host processes the writes that have become durable, and then the incoming messages and
   proposals.
2. It advances each group that received an event or whose timer expired. That runs elections,
   advances the commit index and releases entries to be applied.
3. Each leader sends its followers the entries that they lack, within a send window per follower.
4. The loop writes log entries and effects. If no flush is in progress, the disk thread starts one,
   which covers all earlier writes.
5. Appends, and messages that depend on no pending write, are sent immediately. All other messages
   are sent when their flush finishes.
6. The loop applies committed entries for APPLY_SLICE_S, taking one entry from each shard in
   rotation. The remaining entries wait for the next step, and get more time if the event loop is
   busy. The effects of a large entry are computed on a worker thread, and then written on the event
   loop (applier.py).

Three kinds of event start no step of their own: the completion of a flush that only releases
acknowledgements, the acknowledgement of an entry that is already committed, and a heartbeat or its
acknowledgement.

An idle node runs one step per heartbeat interval. The same timer wakes its periodic tasks, because
code that runs after a sleep finds the CPU caches cold.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import GroupId, ReplicaId, is_witness
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.timer import NodeTimer
from mailraft.node.common.timing import FlushTimer
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.messages import (
    AppliedUpTo,
    ChangeConfiguration,
    ChangeRejected,
    Event,
    FrameReceived,
    Outcome,
    PrepareShutdown,
    ProposalAppended,
    ProposalDiscarded,
    ProposalRejected,
    ReadIndex,
    ReadReady,
    ReadRejected,
    Ready,
    SnapshotArrived,
    SnapshotRequest,
    TransferLeadership,
    WatchersChanged,
)
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.disk_space import DiskReserve
from mailraft.node.engine.store import NodeStore
from mailraft.node.replica.changes import ReplicaChanges
from mailraft.node.replica.proposals import CommandObserver
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.runtime.applier import Applier
from mailraft.node.runtime.catch_up import drop_appends_without_space
from mailraft.node.runtime.copy_space import CopySpace
from mailraft.node.runtime.entry_traces import EntryTraces
from mailraft.node.runtime.flusher import Flusher
from mailraft.wire import errors

log = logging.getLogger(__name__)

# The limit on peer frames that wait for a step. Beyond it, the peer streams are no longer read.
INBOX_EVENTS_MAX = 4_096
FLUSH_WAIT_MAX_S = 0.02  # Pending work waits at most this long for a flush in progress.
FLUSH_STUCK_S = 2.0  # A longer flush is reported even if no Raft write waits for it.
# The next Raft step runs after this much time has been spent on applying, because heartbeats must
# be sent even if many entries are committed.
APPLY_SLICE_S = 0.01


# Queues a frame for a node. The frame is dropped if the queue is full or the stream is down.
Send = Callable[[int, raft_pb2.ExchangeRequest], None]
Frames = Iterable[tuple[int, raft_pb2.ExchangeRequest]]


def now_s() -> float:
    """Return the time in seconds on a monotonic clock that keeps counting during suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Runtime:
    """Owns the store, the Raft host and the replicas of a node, and runs the Raft steps.

    Everything except flushing runs on one event loop.
    """

    def __init__(
        self,
        store: NodeStore,
        host: RaftHost,
        settings: RaftSettings,
        metrics: NodeMetrics,
        reserve: DiskReserve | None = None,
    ) -> None:
        self.store, self.host = store, host
        self.copy_space = CopySpace(store, reserve or DiskReserve(), now_s)
        self.replicas: dict[GroupId, Replica] = {}  # hosting.py adds and removes the replicas.
        self.changes = ReplicaChanges()
        self.observe_command: CommandObserver = lambda *_: None  # New replicas receive this.
        # The replicas that have stopped because they could not read, each with the error.
        self.unreadable_replicas: dict[GroupId, str] = {}
        self._settings, self._metrics = settings, metrics
        # Looking up a series costs more than updating it.
        self._get_entry_counter = cache(metrics.entries.labels)
        self._inbox: list[Event] = []
        # The groups with pending reads or commands, in arrival order.
        self._groups_with_work: dict[GroupId, None] = {}
        # The groups with writes that wait for replication.
        self._durability_watchers: dict[GroupId, None] = {}
        self._inbox_has_capacity = asyncio.Event()
        self._inbox_has_capacity.set()
        self._step_requested = asyncio.Event()
        self._step_finished = asyncio.Event()
        self._send: Send | None = None  # This is set when the steps begin.
        self._flusher = Flusher(store, metrics, now_s, self._on_flushed)
        self.timer = NodeTimer(settings.heartbeat_s, now_s, self._step_requested.set)
        self._stopping = False
        self._has_work = False  # Whether a step was requested since the last one.
        self.traces, self._flushes = EntryTraces(host.node), FlushTimer()
        self._applier = Applier(
            store, self.traces, now_s, self._step_requested.set, self._on_applied, host.remove_group
        )
        self._deferred_work: list[tuple[Callable[[], None], asyncio.Future[None]]] = []
        self._installing: dict[tuple[GroupId, int], asyncio.Future[bool]] = {}

    # ---- for streams, replicas and services ------------------------------------------------------

    def submit(self, event: Event) -> None:
        """Queue an event for the next Raft step, and request that step."""
        self._inbox.append(event)
        if len(self._inbox) >= INBOX_EVENTS_MAX:
            self._inbox_has_capacity.clear()
        self.wake()

    def receive(self, received: FrameReceived) -> None:
        """Queue a frame from a peer for the next Raft step.

        A frame that only acknowledges committed entries does not trigger a step of its own, and
        heartbeats are normally answered without a step.
        """
        if not received.frame.envelopes and self._is_idle():
            self._send_or_step(self.host.on_heartbeat_frame(now_s(), received))
            return
        is_urgent = self._durability_watchers or len(self._inbox) >= INBOX_EVENTS_MAX - 1
        if is_urgent or not self.host.can_wait(received.frame):
            self.submit(received)
        else:
            self._inbox.append(received)

    @property
    def has_capacity(self) -> bool:
        """Whether the inbox has capacity, so that `wait_for_capacity` would not wait."""
        return self._inbox_has_capacity.is_set()

    async def wait_for_capacity(self) -> None:
        """Wait until the inbox has capacity. Readers of peer streams call this between frames."""
        await self._inbox_has_capacity.wait()

    def wake(self) -> None:
        """Request a Raft step.

        If a flush is in progress, the step waits for it so that work is batched. It does not wait
        for a slow flush, because peers can make progress without this node's disk.
        """
        self._has_work = True
        if not self._flusher.is_flushing or self.current_flush_s > FLUSH_WAIT_MAX_S:
            self._step_requested.set()
        else:
            self._step_by(self._flusher.started_s + FLUSH_WAIT_MAX_S)

    def notify_pending(self, group: GroupId) -> None:
        """Request a Raft step because a group's replica has pending reads or commands."""
        self._groups_with_work[group] = None
        self.wake()

    def watch_durability(self, group: GroupId) -> None:
        """Call `on_durable` on a group's replica after each Raft step, until it returns False."""
        self._durability_watchers[group] = None
        self.wake()  # The awaited acknowledgement may already be in the inbox.

    async def transfer(self, group: GroupId, target: ReplicaId = 0, *, deadline_s: float) -> bool:
        """Transfer leadership of a group to `target`, and return whether this replica is not
        leading.

        A target of 0 selects the most up-to-date voter. The result is also True if this replica was
        not the leader. No call is lost during the transfer: each one either commits here or is
        redirected to the new leader.
        """
        replica = self.replicas[group]
        if replica.leadership.leading:
            self.submit(TransferLeadership(group, target))
            await self._wait_until(lambda: not replica.leadership.leading, deadline_s)
        return not replica.leadership.leading

    def transfer_all_leadership(self) -> None:
        """Start transferring leadership of all groups that this node leads, without waiting."""
        for group, replica in self.replicas.items():
            if replica.leadership.leading:
                self.submit(TransferLeadership(group, 0))

    async def prepare_shutdown(self, *, deadline_s: float) -> None:
        """Transfer all leadership away and stop campaigning, because this node is shutting down.

        Returns when the transfers are done, when no target is available, or at the deadline.
        """
        self.submit(PrepareShutdown())
        await self._wait_until(
            lambda: not any(map(self.host.has_transfer_target, self.replicas)), deadline_s
        )

    async def wait_idle(self, *, deadline_s: float) -> None:
        """Wait until no call on this node is waiting for consensus, or until the deadline."""
        await self._wait_until(
            lambda: not any(replica.has_pending for replica in self.replicas.values()), deadline_s
        )

    async def _wait_until(self, reached: Callable[[], bool], deadline_s: float) -> None:
        """Wait until `reached` returns True after a Raft step, or until the deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, deadline_s - now_s())):
                while not reached():
                    self._step_finished.clear()
                    await self._step_finished.wait()

    async def change_members(
        self,
        group: GroupId,
        expected_version: int,
        voters: tuple[ReplicaId, ...],
        learners: tuple[ReplicaId, ...],
        *,
        deadline_s: float,
    ) -> int:
        """Change the members of a group, and return the change's log index once it is committed.

        Raises:
            JobConflictError: The change is not allowed now; the message gives the reason.
            NotLeaderError: This replica is not the leader.
            CommitUnknownError: The outcome is unknown; query the current configuration.
        """
        token, future = self.replicas[group].begin_change()
        self.submit(ChangeConfiguration(group, token, expected_version, voters, learners))
        try:
            async with asyncio.timeout(max(0.0, deadline_s - now_s())):
                committed = await future
        except TimeoutError:
            raise errors.CommitUnknownError(
                f"shard {group}: the membership change did not commit in time; its outcome "
                "is unknown"
            ) from None
        return committed.index

    def list_stalled(self) -> dict[GroupId, str]:
        """Return the replicas that cannot read what their next entry needs, with the errors."""
        return self._applier.list_stalled()

    async def wait_durable(self) -> None:
        """Wait until all writes made so far are durable. Raises DiskError."""
        await self._flusher.flush()

    @property
    def current_flush_s(self) -> float:
        """The time that the flush in progress has taken so far, or 0 if there is none."""
        return self._flusher.current_s

    @property
    def flush_ms(self) -> int:
        """The median duration of recent flushes, or that of a flush that is stuck.

        The controller takes all leaderships from a node with a slow disk. One slow flush, or one
        during which the process was paused, must not have that effect.
        """
        is_stuck = self.host.is_disk_hung or self.current_flush_s > FLUSH_STUCK_S
        current_s = self.current_flush_s if is_stuck else 0.0
        return int(max(self._flusher.median_s, current_s) * 1000)

    def record_disk_probe(self, duration_s: float) -> None:
        """Let the duration of a test write lower `flush_ms`, if the log is idle."""
        self._flusher.record_probe(duration_s)

    async def install(self, arrived: SnapshotArrived) -> bool:
        """Pass a received snapshot to consensus, and return whether it was installed.

        The installation becomes durable with the next flush.
        """
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._installing[arrived.group, arrived.generation] = future
        self.submit(arrived)
        return await future

    async def run_between_steps(self, work: Callable[[], None]) -> None:
        """Run `work` between two Raft steps, so that no step observes a partial change."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._deferred_work.append((work, future))
        self.wake()
        await future

    # ---- the loop --------------------------------------------------------------------------------

    async def run(self, send: Send, send_snapshot: Callable[[SnapshotRequest], None]) -> None:
        """Run Raft steps until the runtime is stopped.

        `send` receives the frames for other nodes, and `send_snapshot` the snapshot requests.
        Raises DiskError if the disk fails, in which case the process must exit.
        """
        self._send = send
        self._step_requested.set()
        while not self._stopping:
            await self._step_requested.wait()
            self._step_requested.clear()
            ready = self._step()
            self._flusher.start_if_needed()
            for request in ready.snapshot_requests:
                send_snapshot(request)
            self._send_all(ready.messages)
            self._notify_replicas(ready)
            self._notify_durable()
            for committed in ready.committed:
                self._applier.add(self.replicas[committed.group], committed.entries)
            self._schedule_step(ready.next_step_s)
            if self._applier.has_waiting:
                await self._apply(after_output=bool(ready.messages or ready.writes))
            self._step_finished.set()

    async def _apply(self, *, after_output: bool) -> None:
        """Apply committed entries for one time slice."""
        if after_output:
            # Let the frames be sent and the flush begin, so that they proceed during the slice.
            await asyncio.sleep(0)
        await self._applier.run(now_s() + APPLY_SLICE_S)
        if self._step_requested.is_set():
            await asyncio.sleep(0)  # Otherwise the next step would run before any RPC.

    def halt(self) -> None:
        """Stop all Raft steps and heartbeats immediately, because the store cannot be trusted."""
        self._stopping = True
        self._step_requested.set()

    async def stop(self) -> None:
        """Stop after the current step, wait for the flush in progress, and stop all replicas."""
        self._stopping = True
        self._step_requested.set()
        await self._flusher.wait_finished()
        for replica in self.replicas.values():
            replica.stop("this node is shutting down")

    def close(self) -> None:
        self.timer.close()
        self._applier.close()
        self._flusher.close()

    def _step(self) -> Ready:
        """Run one Raft step on the queued events, and execute the writes that it returns."""
        self._has_work = False
        if self._flusher.error is not None:
            raise self._flusher.error
        self._run_deferred_work()
        inbox, self._inbox = self._inbox, []
        self._inbox_has_capacity.set()
        drop_appends_without_space(inbox, self.host, self.copy_space)
        inbox.extend(self._take_pending())
        self._detect_stall()
        ready = self.host.step(now_s(), inbox, self._flusher.durable)
        self.changes.mark_advanced(ready.advanced)
        if ready.writes:
            self.store.write(ready.writes)
            self._flusher.written = ready.sequence
        self._handle_snapshot_results(ready)
        if self.traces:
            self.traces.attach(ready.outcomes, ready.messages)
            self.traces.on_written(self._flusher.written, now_s())
        return ready

    def _detect_stall(self) -> None:
        """Report a stalled event loop to consensus, so that a step's delay does not count."""
        missed_s = now_s() - self.timer.deadline_s
        if missed_s > self._settings.tick_s:
            self.host.on_stall(now_s(), missed_s)

    def _schedule_step(self, at_s: float) -> None:
        """Schedule the next Raft step at `at_s`, or earlier if the runtime itself needs one."""
        if self._groups_with_work:  # A command may be waiting for the pause after bulk work.
            at_s = min(at_s, now_s() + self._settings.tick_s)
        if self._has_work and self._flusher.is_flushing:
            at_s = min(at_s, now_s() + FLUSH_WAIT_MAX_S)
        # A deadline that has passed already would be mistaken for a stall.
        watermark_s = max(now_s(), self._flusher.watermark_deadline_s())
        self.timer.set_deadline(min(at_s, watermark_s))

    def _step_by(self, at_s: float) -> None:
        """Make sure that the next Raft step runs no later than `at_s`."""
        if at_s < self.timer.deadline_s:
            self.timer.set_deadline(at_s)

    def _take_pending(self) -> Iterator[Event]:
        """Yield the pending reads and proposals of the replicas, and requeue those that have
        more.
        """
        groups, self._groups_with_work = self._groups_with_work, {}
        for group in groups:
            replica = self.replicas.get(group)
            if replica is None:
                continue
            if (is_watched := replica.next_watch_change()) is not None:
                yield WatchersChanged(group, is_watched)
            read = replica.next_read()
            if read is not None:
                yield ReadIndex(group, read)
            propose = replica.next_entry()
            if propose is not None:
                traces = replica.traces(propose.token)
                if traces:
                    self.traces.on_proposed(group, propose.token, traces)
                yield propose
            if replica.has_waiting:
                self._groups_with_work[group] = None

    def _run_deferred_work(self) -> None:
        waiting, self._deferred_work = self._deferred_work, []
        for work, future in waiting:
            work()
            if not future.done():
                future.set_result(None)

    def _notify_replicas(self, ready: Ready) -> None:
        for stopped in ready.stopped:
            log.critical("the replica of shard %d has stopped: %s", stopped.group, stopped.reason)
            if stopped.is_log_unreadable:
                self.unreadable_replicas[stopped.group] = stopped.reason
            self.replicas[stopped.group].stop(
                "this replica stopped after an error; see the node's log"
            )
        for status in ready.changed:
            leadership = Leadership(status.leader, status.term, status.leading)
            is_unreadable = status.leading and status.group in self.unreadable_replicas
            if is_witness(status.leader) or is_unreadable:
                # Such a replica leads only to pass its log on, so no caller is directed to it.
                leadership = Leadership(term=status.term)
            replica = self.replicas[status.group]
            if replica.leadership.leader != leadership.leader and leadership.leader:
                self._metrics.leader_changes.labels(status.group).inc()
            replica.set_leadership(leadership)
        for outcome in ready.outcomes:
            target = self.replicas.get(outcome.group)
            # Otherwise the replica was removed while the request was pending.
            if target is not None:
                self._notify_outcome(target, outcome)

    def _notify_durable(self) -> None:
        for group in tuple(self._durability_watchers):
            replica = self.replicas.get(group)
            if replica is None or not replica.on_durable(self.host.match_indexes(group)):
                del self._durability_watchers[group]

    def _notify_outcome(self, replica: Replica, outcome: Outcome) -> None:
        label = ""
        match outcome:
            case ProposalAppended(token, _, index, term):
                times = replica.on_appended(token, index, term)
                self._flushes.record_write(self._flusher.written, times, now_s())
                label = "appended"
            case ProposalRejected(token):
                replica.on_rejected(token)
                label = "rejected"
            case ProposalDiscarded(token):
                replica.on_discarded(token)
                label = "discarded"
            case ReadReady(token, _, index):
                replica.on_read_index(token, index)
            case ReadRejected(token):
                replica.on_read_rejected(token)
            case ChangeRejected(token, _, reason):
                replica.on_change_rejected(token, reason)
        if label:
            self._get_entry_counter(outcome.group, label).inc()

    def _handle_snapshot_results(self, ready: Ready) -> None:
        """Switch replicas to the snapshots that were installed, and drop the other received
        snapshots.
        """
        for result in ready.snapshot_results:
            if result.installed:
                self.replicas[result.group].on_snapshot_installed(
                    self.store.view(result.group), result.index
                )
            else:
                self.store.drop_generation(result.group, result.generation)
            label = "installed" if result.installed else "dropped"
            self._metrics.snapshots.labels(result.group, label).inc()
            waiting = self._installing.pop((result.group, result.generation), None)
            if waiting is not None and not waiting.done():
                waiting.set_result(result.installed)
        # Replaced generations are dropped once they have no readers.
        self.store.drop_retired()

    def _on_applied(self, replica: Replica) -> None:
        """Report to consensus that a replica has applied all entries that were passed to it.

        This triggers a step only if more work is waiting. Otherwise the next step picks it up.
        """
        self._inbox.append(AppliedUpTo(replica.group, replica.applied_index))
        if self.host.has_committed_more(replica.group) or replica.has_waiting:
            self.wake()

    # ---- events that need no step ----------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether the runtime is running, and no Raft step is requested or due."""
        is_running = self._send is not None and not self._stopping
        return is_running and not self._has_work and now_s() < self.timer.deadline_s

    def _on_flushed(self) -> None:
        """Handle a finished flush. If no other work waits, send acknowledgements without a step."""
        flusher = self._flusher
        self._flushes.record_flush(flusher.durable, flusher.finished_s)
        if self.traces:
            self.traces.on_flushed(flusher.durable, flusher.finished_s)
        is_awaited = self._groups_with_work or self._durability_watchers
        # A failed flush leaves its writes unflushed, and the next step raises its error.
        is_complete = flusher.durable == flusher.written and flusher.error is None
        if is_complete and not is_awaited and self._is_idle():
            self._send_or_step(self.host.on_flushed(now_s(), flusher.durable))
            self._step_by(flusher.watermark_deadline_s())
        else:
            self._step_requested.set()

    def _send_or_step(self, frames: Frames | None) -> None:
        if frames is None:
            self.wake()
        else:
            self._send_all(frames)

    def _send_all(self, frames: Frames) -> None:
        assert self._send is not None
        for peer, frame in frames:
            failpoints.hit("send.before")
            self._send(peer, frame)
            failpoints.hit("send.after")
