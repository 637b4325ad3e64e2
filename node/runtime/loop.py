"""The loop that executes each Ready: it writes, flushes, sends, applies and responds.

The loop runs one Raft step per flush instead of one per event, so events that arrive while the disk
is busy are processed together. A grpc.aio server accepts about one call per event loop iteration,
so any work done in every iteration adds to the latency of every call. The loop writes in program
order without fsync. The disk thread only flushes, because writing holds the GIL and flushing does
not.
"""

from __future__ import annotations

import asyncio
import logging
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import GroupId, ReplicaId
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.timing import Flushes
from mailraft.node.consensus.host import Host
from mailraft.node.consensus.messages import (
    Appended,
    AppliedUpTo,
    ChangeConfiguration,
    ChangeRefused,
    Discarded,
    Event,
    Outcome,
    ReadIndex,
    ReadReady,
    ReadRefused,
    Ready,
    Received,
    Rejected,
    Retire,
    SnapshotArrived,
    SnapshotWanted,
    Transfer,
)
from mailraft.node.consensus.settings import Settings
from mailraft.node.engine.store import Store
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.runtime.applier import Applier
from mailraft.node.runtime.disk_thread import DiskThread
from mailraft.node.runtime.entry_traces import EntryTraces
from mailraft.wire import errors

log = logging.getLogger(__name__)

# The limit on peer frames that wait for a step. Beyond it, the peer streams are no longer read.
INBOX_EVENTS_MAX = 4_096
# The longest time that flushed writes may remain uncovered by the watermark (docs/guarantees.md).
WATERMARK_S = 0.1
FLUSHES_KEPT = 16  # The reported flush time is the median of this many flushes.
FLUSH_PATIENCE_S = 0.02  # Pending work waits at most this long for a flush in progress.
# The next Raft step runs after this much time has been spent on applying, because heartbeats must
# be sent even if many entries are committed.
APPLY_SLICE_S = 0.01


# Queues a frame for a node. The frame is dropped if the queue is full or the stream is down.
Send = Callable[[int, raft_pb2.ExchangeRequest], None]


def now_s() -> float:
    """Return the time in seconds on a monotonic clock that keeps counting during suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _send_all(send: Send, frames: Iterable[tuple[int, raft_pb2.ExchangeRequest]]) -> None:
    for peer, frame in frames:
        failpoints.hit("send.before")
        send(peer, frame)
        failpoints.hit("send.after")


class Runtime:
    """Owns the store, the Raft host and the replicas of a node, and runs the Raft steps.

    Everything except flushing runs on one event loop.
    """

    def __init__(
        self,
        store: Store,
        host: Host,
        settings: Settings,
        metrics: NodeMetrics,
    ) -> None:
        self.store, self.host = store, host
        self.replicas: dict[GroupId, Replica] = {}  # hosting.py adds and removes the replicas.
        self._settings, self._metrics = settings, metrics
        self._inbox: list[Event] = []
        # The groups with pending reads or commands, in arrival order.
        self._asking: dict[GroupId, None] = {}
        # The groups with writes that wait for replication.
        self._disk_watchers: dict[GroupId, None] = {}
        self._room = asyncio.Event()
        self._room.set()
        self._due = asyncio.Event()
        self._turned = asyncio.Event()
        self._disk = DiskThread(self._sync)
        self._flush: asyncio.Future[int] | None = None
        self._flush_covers, self._flush_began_s = 0, 0.0
        self._flushed_s = self._stepped_s = now_s()
        self._written = 0
        self._durable = 0
        self._stopping = False
        self._has_work = False  # Whether a step was requested since the last one.
        self._wakes_s = math.inf  # The time of a step that was scheduled before the next tick.
        self._alarm: asyncio.TimerHandle | None = None
        self.traces, self._flushes = EntryTraces(host.node), Flushes()
        self._applier = Applier(
            store, self.traces, now_s, self._due.set, self._applied, host.remove_group
        )
        self._flush_took_s: deque[float] = deque(maxlen=FLUSHES_KEPT)
        self._between: list[tuple[Callable[[], None], asyncio.Future[None]]] = []
        self._installing: dict[tuple[GroupId, int], asyncio.Future[bool]] = {}

    # ---- for streams, replicas and services ------------------------------------------------------

    def submit(self, event: Event) -> None:
        """Queue an event for the next Raft step, and request that step."""
        self._inbox.append(event)
        if len(self._inbox) >= INBOX_EVENTS_MAX:
            self._room.clear()
        self.wake()

    def receive(self, received: Received) -> None:
        """Queue a frame from a peer for the next Raft step.

        A frame that only acknowledges committed entries does not trigger a step of its own.
        """
        is_urgent = self._disk_watchers or len(self._inbox) >= INBOX_EVENTS_MAX - 1
        if is_urgent or not self.host.can_wait(received.frame):
            self.submit(received)
        else:
            self._inbox.append(received)

    async def room(self) -> None:
        """Wait until the inbox has capacity. Readers of peer streams call this between frames."""
        await self._room.wait()

    def wake(self) -> None:
        """Request a Raft step.

        If a flush is in progress, the step waits for it so that work is batched. It does not wait
        for a slow flush, because peers can make progress without this node's disk.
        """
        self._has_work = True
        if self._flush is None or self.flush_waits_s > FLUSH_PATIENCE_S:
            self._due.set()

    def ask(self, group: GroupId) -> None:
        """Request a Raft step because a group's replica has pending reads or commands."""
        self._asking[group] = None
        self.wake()

    def watch_disks(self, group: GroupId) -> None:
        """Call `on_durable` on a group's replica after each Raft step, until it returns False."""
        self._disk_watchers[group] = None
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
            self.submit(Transfer(group, target))
            await self._until(lambda: not replica.leadership.leading, deadline_s)
        return not replica.leadership.leading

    def hand_over_all(self) -> None:
        """Start transferring leadership of all groups that this node leads, without waiting."""
        for group, replica in self.replicas.items():
            if replica.leadership.leading:
                self.submit(Transfer(group, 0))

    async def retire(self, *, deadline_s: float) -> None:
        """Transfer all leadership away and stop campaigning, because this node is shutting down.

        Returns when the transfers are done, when no target is available, or at the deadline.
        """
        self.submit(Retire())
        await self._until(lambda: not any(map(self.host.has_heir, self.replicas)), deadline_s)

    async def settled(self, *, deadline_s: float) -> None:
        """Wait until no call on this node is waiting for consensus, or until the deadline."""
        await self._until(
            lambda: not any(replica.has_open for replica in self.replicas.values()), deadline_s
        )

    async def _until(self, reached: Callable[[], bool], deadline_s: float) -> None:
        """Wait until `reached` returns True after a Raft step, or until the deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, deadline_s - now_s())):
                while not reached():
                    self._turned.clear()
                    await self._turned.wait()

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
        token, done = self.replicas[group].begin_change()
        self.submit(ChangeConfiguration(group, token, expected_version, voters, learners))
        try:
            async with asyncio.timeout(max(0.0, deadline_s - now_s())):
                committed = await done
        except TimeoutError:
            raise errors.CommitUnknownError(
                f"shard {group}: the membership change did not commit in time; its outcome "
                "is unknown"
            ) from None
        return committed.index

    async def flushed(self) -> None:
        """Wait until all writes made so far are durable. Raises DiskError."""
        await self._disk.flush()

    @property
    def flush_waits_s(self) -> float:
        """The time that the flush in progress has taken so far, or 0 if there is none."""
        return now_s() - self._flush_began_s if self._flush is not None else 0.0

    @property
    def flush_ms(self) -> int:
        """The median duration of recent flushes, or that of the flush in progress if it is
        longer.
        """
        usual_s = statistics.median(self._flush_took_s or (0.0,))
        return int(max(usual_s, self.flush_waits_s) * 1000)

    async def install(self, arrived: SnapshotArrived) -> bool:
        """Pass a received snapshot to consensus, and return whether it was installed.

        The installation becomes durable with the next flush.
        """
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._installing[arrived.group, arrived.generation] = done
        self.submit(arrived)
        return await done

    async def between_turns(self, work: Callable[[], None]) -> None:
        """Run `work` between two Raft steps, so that no step observes a partial change."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._between.append((work, done))
        self.wake()
        await done

    # ---- the loop --------------------------------------------------------------------------------

    async def run(self, send: Send, send_snapshot: Callable[[SnapshotWanted], None]) -> None:
        """Run Raft steps until the runtime is stopped.

        `send` receives the frames for other nodes, and `send_snapshot` the snapshot requests.
        Raises DiskError if the disk fails, in which case the process must exit.
        """
        self._tick()
        while not self._stopping:
            await self._due.wait()
            self._due.clear()
            ready = self._step()
            self._begin_flush(send)
            for wanted in ready.snapshots_wanted:
                send_snapshot(wanted)
            _send_all(send, ready.messages)
            self._notify_replicas(ready)
            self._notify_durable()
            for committed in ready.committed:
                self._applier.add(self.replicas[committed.group], committed.entries)
            self._wake_at(ready.soon_s)
            if ready.messages and ready.committed:
                # Let the frames be sent now, so that peers work while this node applies.
                await asyncio.sleep(0)
            await self._applier.run(now_s() + APPLY_SLICE_S)
            self._turned.set()

    def _tick(self) -> None:
        """Request a Raft step once per tick, even while a flush is in progress."""
        self._due.set()
        if not self._stopping:
            asyncio.get_running_loop().call_later(self._settings.tick_s, self._tick)

    def halt(self) -> None:
        """Stop all Raft steps and heartbeats immediately, because the store cannot be trusted."""
        self._stopping = True
        self._due.set()

    async def stop(self) -> None:
        """Stop after the current step, wait for the flush in progress, and stop all replicas."""
        self._stopping = True
        self._due.set()
        if self._flush is not None:
            await asyncio.wait([self._flush])
        for replica in self.replicas.values():
            replica.stop("this node is shutting down")

    def close(self) -> None:
        self._applier.close()
        self._disk.close()

    def _step(self) -> Ready:
        """Run one Raft step on the queued events, and execute the writes that it returns."""
        self._has_work = False
        self._collect_flush()
        self._do_between()
        inbox, self._inbox = self._inbox, []
        self._room.set()
        inbox.extend(self._take_asked())
        self._look_for_delay()
        ready = self.host.step(now_s(), inbox, self._durable)
        if ready.writes:
            self.store.write(ready.writes)
            self._written = ready.sequence
        self._take_snapshots(ready)
        if self.traces:
            self.traces.attach(ready.outcomes, ready.messages)
            self.traces.written(self._written, now_s())
        return ready

    def _look_for_delay(self) -> None:
        """Report a stalled event loop to consensus, so that a late step counts as only one tick."""
        before_s, self._stepped_s = self._stepped_s, now_s()
        missed_s = self._stepped_s - before_s - self._settings.tick_s
        if missed_s > self._settings.tick_s:
            self.host.held_up(self._stepped_s, missed_s)

    def _wake_at(self, at_s: float) -> None:
        """Schedule a Raft step at `at_s`, replacing any earlier schedule. Infinity cancels it."""
        if at_s == self._wakes_s:
            return
        self._wakes_s = at_s
        if self._alarm is not None:
            self._alarm.cancel()
        if at_s < math.inf:
            loop = asyncio.get_running_loop()
            self._alarm = loop.call_later(max(0.0, at_s - now_s()), self._wake_on_time)

    def _wake_on_time(self) -> None:
        self._wakes_s = math.inf
        self.wake()

    def _take_asked(self) -> Iterator[Event]:
        """Yield the pending reads and proposals of the replicas, and requeue those that have
        more.
        """
        asking, self._asking = self._asking, {}
        for group in asking:
            replica = self.replicas.get(group)
            if replica is None:
                continue
            read = replica.next_read()
            if read is not None:
                yield ReadIndex(group, read)
            propose = replica.next_entry()
            if propose is not None:
                traces = replica.traces(propose.token)
                if traces:
                    self.traces.proposed(group, propose.token, traces)
                yield propose
            if replica.has_waiting:
                self._asking[group] = None

    def _do_between(self) -> None:
        waiting, self._between = self._between, []
        for work, done in waiting:
            work()
            if not done.done():
                done.set_result(None)

    def _notify_replicas(self, ready: Ready) -> None:
        for stopped in ready.stopped:
            log.critical("the replica of shard %d has stopped: %s", stopped.group, stopped.reason)
            self.replicas[stopped.group].stop(
                "this replica stopped after an error; see the node's log"
            )
        for status in ready.changed:
            leadership = Leadership(status.leader, status.term, status.leading)
            replica = self.replicas[status.group]
            if replica.leadership.leader != status.leader and status.leader:
                self._metrics.leader_changes.labels(status.group).inc()
            replica.lead(leadership)
        for outcome in ready.outcomes:
            asked = self.replicas.get(outcome.group)
            # Otherwise the replica was removed while the request was pending.
            if asked is not None:
                self._notify_outcome(asked, outcome)

    def _notify_durable(self) -> None:
        for group in tuple(self._disk_watchers):
            replica = self.replicas.get(group)
            if replica is None or not replica.on_durable(self.host.match_indexes(group)):
                del self._disk_watchers[group]

    def _notify_outcome(self, replica: Replica, outcome: Outcome) -> None:
        became = ""
        match outcome:
            case Appended(token, _, index, term):
                times = replica.placed(token, index, term)
                self._flushes.written(self._written, times, now_s())
                became = "appended"
            case Rejected(token):
                replica.rejected(token)
                became = "rejected"
            case Discarded(token):
                replica.discarded(token)
                became = "discarded"
            case ReadReady(token, _, index):
                replica.read_ready(token, index)
            case ReadRefused(token):
                replica.read_refused(token)
            case ChangeRefused(token, _, reason):
                replica.change_refused(token, reason)
        if became:
            self._metrics.entries.labels(outcome.group, became).inc()

    def _take_snapshots(self, ready: Ready) -> None:
        """Switch replicas to the snapshots that were installed, and drop the other received
        snapshots.
        """
        for taken in ready.snapshots_taken:
            if taken.installed:
                self.replicas[taken.group].restored(self.store.view(taken.group), taken.index)
            else:
                self.store.drop_generation(taken.group, taken.generation)
            became = "installed" if taken.installed else "dropped"
            self._metrics.snapshots.labels(taken.group, became).inc()
            waiting = self._installing.pop((taken.group, taken.generation), None)
            if waiting is not None and not waiting.done():
                waiting.set_result(taken.installed)
        # Replaced generations are dropped once they have no readers.
        self.store.drop_retired()

    def _applied(self, replica: Replica) -> None:
        """Report to consensus that a replica has applied all entries that were passed to it.

        This triggers a step only if more work is waiting. Otherwise the next step picks it up.
        """
        self._inbox.append(AppliedUpTo(replica.group, replica.applied_index))
        if self.host.has_committed_more(replica.group) or replica.has_waiting:
            self.wake()

    # ---- flushing --------------------------------------------------------------------------------

    def _begin_flush(self, send: Send) -> None:
        """Start a flush if one is needed and none is in progress. It covers all earlier writes."""
        if self._flush is not None:
            return
        overdue = self.store.watermark_pending and now_s() - self._flushed_s > WATERMARK_S
        if self._written == self._durable and not overdue:
            return
        self._flush_covers, self._flush_began_s = self._written, now_s()
        self._flush = self._disk.flush()
        patience = self._flush.get_loop().call_later(FLUSH_PATIENCE_S, self._lose_patience)
        self._flush.add_done_callback(partial(self._end_flush, send, patience))

    def _end_flush(
        self, send: Send, patience: asyncio.TimerHandle, flush: asyncio.Future[int]
    ) -> None:
        """Handle a finished flush. If no other work waits, send acknowledgements without a step."""
        patience.cancel()
        waits = self._has_work or self._asking or self._disk_watchers or self._stopping
        if not waits and flush is self._flush and self._written == self._flush_covers:
            if flush.cancelled() or flush.exception() is not None:
                self._due.set()  # The next step raises the error.
                return
            self._collect_flush()
            frames = self.host.flushed(now_s(), self._durable)
            if frames is not None:
                _send_all(send, frames)
                return
        self._due.set()

    def _lose_patience(self) -> None:
        if self.flush_waits_s >= FLUSH_PATIENCE_S and (self._inbox or self._asking):
            self._due.set()

    def _sync(self) -> int:
        """Flush the store and return the durable sequence number. This runs on the disk thread."""
        with self._metrics.flush_seconds.time():
            failpoints.hit("journal.before_sync")
            sequence = self.store.flush()
        failpoints.hit("journal.after_sync")
        return sequence

    def _collect_flush(self) -> None:
        if self._flush is None or not self._flush.done():
            return
        flush, self._flush = self._flush, None
        # Any error ends the process, because after a failed fsync it is unknown what is durable.
        flush.result()
        self._durable = max(self._durable, self._flush_covers)
        self._flushed_s = now_s()
        self._flush_took_s.append(self._flushed_s - self._flush_began_s)
        self._flushes.flushed(self._durable, self._flushed_s)
        if self.traces:
            self.traces.flushed(self._durable, self._flushed_s)
