"""The loop that carries out Ready: write, flush, send, apply, answer.

One turn of consensus a flush, not one an event: what arrives while the disk is busy is taken
together (a grpc.aio server accepts about one call a turn of its loop, so work per turn multiplies
into every call). The loop writes unsynced, in program order; the disk thread only ever flushes,
since writing holds the GIL and flushing does not.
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

# Frames from peers that wait for a turn; past it their streams are read no further.
INBOX_EVENTS_MAX = 4_096
# How long what was flushed may wait for the watermark that proves it (docs/guarantees.md).
WATERMARK_S = 0.1
FLUSHES_KEPT = 16  # of which the median is reported
FLUSH_PATIENCE_S = 0.02  # work waits no longer for a flush under way
# Consensus has its next turn after so much time spent on applying: heartbeats must go out, and what
# was committed may be a lot.
APPLY_SLICE_S = 0.01


# Queues a frame for a node; drops it when the queue is full or the stream is down.
Send = Callable[[int, raft_pb2.ExchangeRequest], None]


def now_s() -> float:
    """Seconds of a clock that never jumps and counts while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _send_all(send: Send, frames: Iterable[tuple[int, raft_pb2.ExchangeRequest]]) -> None:
    for peer, frame in frames:
        failpoints.hit("send.before")
        send(peer, frame)
        failpoints.hit("send.after")


class Runtime:
    """Owns the store, consensus and replicas of a node. All but flushes run on one event loop."""

    def __init__(
        self,
        store: Store,
        host: Host,
        settings: Settings,
        metrics: NodeMetrics,
    ) -> None:
        self.store, self.host = store, host
        self.replicas: dict[GroupId, Replica] = {}  # as hosting.py opens and removes them
        self._settings, self._metrics = settings, metrics
        self._inbox: list[Event] = []
        self._asking: dict[GroupId, None] = {}  # in the order in which they came
        self._disk_watchers: dict[GroupId, None] = {}  # groups with writes that wait for replicas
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
        self._has_work = False  # a turn was asked for since the last
        self._wakes_s = math.inf  # when a turn comes that was asked for before the next tick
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
        """Hand an event to the next turn."""
        self._inbox.append(event)
        if len(self._inbox) >= INBOX_EVENTS_MAX:
            self._room.clear()
        self.wake()

    def receive(self, received: Received) -> None:
        """As submit(). The acknowledgement of a slower follower goes with the next turn."""
        is_urgent = self._disk_watchers or len(self._inbox) >= INBOX_EVENTS_MAX - 1
        if is_urgent or not self.host.can_wait(received.frame):
            self.submit(received)
        else:
            self._inbox.append(received)

    async def room(self) -> None:
        """Wait until the inbox takes more: what reads from a peer calls this between frames."""
        await self._room.wait()

    def wake(self) -> None:
        """There is work. It waits for a flush under way, and goes with the rest; but what others
        can do without this node's disk must not wait for it when it is slow.
        """
        self._has_work = True
        if self._flush is None or self.flush_waits_s > FLUSH_PATIENCE_S:
            self._due.set()

    def ask(self, group: GroupId) -> None:
        """The group's replica has reads or commands for the next turn."""
        self._asking[group] = None
        self.wake()

    def watch_disks(self, group: GroupId) -> None:
        """Call the replica's on_durable after each turn, until it answers False."""
        self._disk_watchers[group] = None
        self.wake()  # what it waits for may be in the inbox

    async def transfer(self, group: GroupId, target: ReplicaId = 0, *, deadline_s: float) -> bool:
        """Hand leadership of a group to another replica; 0: to the one that is furthest ahead.

        True once this replica does not lead, also when it never did. Calls wait meanwhile, and
        none is lost: it commits here after all, or is sent on to the new leader.
        """
        replica = self.replicas[group]
        if replica.leadership.leading:
            self.submit(Transfer(group, target))
            await self._until(lambda: not replica.leadership.leading, deadline_s)
        return not replica.leadership.leading

    def hand_over_all(self) -> None:
        """Have other nodes lead what is led here, as far as they can. Does not wait."""
        for group, replica in self.replicas.items():
            if replica.leadership.leading:
                self.submit(Transfer(group, 0))

    async def retire(self, *, deadline_s: float) -> None:
        """Hand over all that is led here, and lead nothing any more: for a node that is to stop.

        Returns when that is done, when nobody is there to take over, or at the deadline.
        """
        self.submit(Retire())
        await self._until(lambda: not any(map(self.host.has_heir, self.replicas)), deadline_s)

    async def settled(self, *, deadline_s: float) -> None:
        """Wait until no call waits for consensus here, or for the deadline."""
        await self._until(
            lambda: not any(replica.has_open for replica in self.replicas.values()), deadline_s
        )

    async def _until(self, reached: Callable[[], bool], deadline_s: float) -> None:
        """Look again after each turn."""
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
        """Have a group's members changed; the index of that change, once it is committed.

        Raises JobConflictError with the reason when it may not be changed so now, NotLeaderError,
        CommitUnknownError (ask what configuration is in force).
        """
        token, done = self.replicas[group].begin_change()
        self.submit(ChangeConfiguration(group, token, expected_version, voters, learners))
        try:
            async with asyncio.timeout(max(0.0, deadline_s - now_s())):
                committed = await done
        except TimeoutError:
            raise errors.CommitUnknownError(
                f"shard {group}: the change of its members did not commit in time"
            ) from None
        return committed.index

    async def flushed(self) -> None:
        """Wait until everything that is written by now is on disk. Raises DiskError."""
        await self._disk.flush()

    @property
    def flush_waits_s(self) -> float:
        """How long the flush that is under way has taken so far; 0 while there is none."""
        return now_s() - self._flush_began_s if self._flush is not None else 0.0

    @property
    def flush_ms(self) -> int:
        """What a flush takes: the median of the latest, or that under way if it takes longer."""
        usual_s = statistics.median(self._flush_took_s or (0.0,))
        return int(max(usual_s, self.flush_waits_s) * 1000)

    async def install(self, arrived: SnapshotArrived) -> bool:
        """Hand a snapshot to consensus; whether it is live, on disk with the next flush."""
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._installing[arrived.group, arrived.generation] = done
        self.submit(arrived)
        return await done

    async def between_turns(self, work: Callable[[], None]) -> None:
        """Have work done where no turn is under way: what it changes, no turn has half seen."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._between.append((work, done))
        self.wake()
        await done

    # ---- the loop --------------------------------------------------------------------------------

    async def run(self, send: Send, send_snapshot: Callable[[SnapshotWanted], None]) -> None:
        """Turn until stopped; frames and snapshots for other nodes are given to these two.

        Raises DiskError when the disk failed: the process must end then.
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
                await asyncio.sleep(0)  # they leave now, so peers work while this node applies
            await self._applier.run(now_s() + APPLY_SLICE_S)
            self._turned.set()

    def _tick(self) -> None:
        """A turn is due at least once a tick, also while a flush is under way."""
        self._due.set()
        if not self._stopping:
            asyncio.get_running_loop().call_later(self._settings.tick_s, self._tick)

    def halt(self) -> None:
        """No turn any more, and no heartbeat: for a node whose store is given up."""
        self._stopping = True
        self._due.set()

    async def stop(self) -> None:
        """End after the turn under way; what was written is flushed."""
        self._stopping = True
        self._due.set()
        if self._flush is not None:
            await asyncio.wait([self._flush])
        for replica in self.replicas.values():
            replica.stop("this node shuts down")

    def close(self) -> None:
        self._applier.close()
        self._disk.close()

    def _step(self) -> Ready:
        """Have consensus take in what has come, write what it wants written."""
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
        """Tell consensus when the loop was held up: a late turn counts as one tick."""
        before_s, self._stepped_s = self._stepped_s, now_s()
        missed_s = self._stepped_s - before_s - self._settings.tick_s
        if missed_s > self._settings.tick_s:
            self.host.held_up(self._stepped_s, missed_s)

    def _wake_at(self, at_s: float) -> None:
        """Before the next tick, if that comes later."""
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
        """What waits in replicas; one that has more than it may hand on is asked again."""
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
            log.critical("replica of shard %d stops: %s", stopped.group, stopped.reason)
            self.replicas[stopped.group].stop("this replica stopped itself; see the node's log")
        for status in ready.changed:
            leadership = Leadership(status.leader, status.term, status.leading)
            replica = self.replicas[status.group]
            if replica.leadership.leader != status.leader and status.leader:
                self._metrics.leader_changes.labels(status.group).inc()
            replica.lead(leadership)
        for outcome in ready.outcomes:
            asked = self.replicas.get(outcome.group)
            if asked is not None:  # else it was removed while this was on its way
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
        """Snapshots that arrived are live now, or are dropped."""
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
        # The generations before them, once nobody reads them any more.
        self.store.drop_retired()

    def _applied(self, replica: Replica) -> None:
        """All that was handed on of a replica is applied. A turn of its own only where more waits;
        else it is news for the next one.
        """
        self._inbox.append(AppliedUpTo(replica.group, replica.applied_index))
        if self.host.has_committed_more(replica.group) or replica.has_waiting:
            self.wake()

    # ---- flushing --------------------------------------------------------------------------------

    def _begin_flush(self, send: Send) -> None:
        """One flush at a time; it makes durable whatever was written before it began."""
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
        """Where nothing else waits, acknowledgements leave without a turn of consensus."""
        patience.cancel()
        waits = self._has_work or self._asking or self._disk_watchers or self._stopping
        if not waits and flush is self._flush and self._written == self._flush_covers:
            if flush.cancelled() or flush.exception() is not None:
                self._due.set()  # the turn raises it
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
        """On the disk thread."""
        with self._metrics.flush_seconds.time():
            failpoints.hit("journal.before_sync")
            sequence = self.store.flush()
        failpoints.hit("journal.after_sync")
        return sequence

    def _collect_flush(self) -> None:
        if self._flush is None or not self._flush.done():
            return
        flush, self._flush = self._flush, None
        flush.result()  # any error ends the process: what is durable now is unknown (fsyncgate)
        self._durable = max(self._durable, self._flush_covers)
        self._flushed_s = now_s()
        self._flush_took_s.append(self._flushed_s - self._flush_began_s)
        self._flushes.flushed(self._durable, self._flushed_s)
        if self.traces:
            self.traces.flushed(self._durable, self._flushed_s)
