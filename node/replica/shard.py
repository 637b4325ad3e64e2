"""One replica of one shard, between gRPC handlers and the runtime: propose() and read().

Generic over a StateMachine. Everything runs on the node's event loop: a handler awaits, the runtime
takes what waits (`next_entry`), and later reports what became of it (`placed`, `applied`, ...). No
lock is needed, and between two awaits a view does not change.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

from mailraft.node.common import timing
from mailraft.node.common.interfaces import (
    Applied,
    Effect,
    Entry,
    EntryKind,
    GroupId,
    LiveView,
    Proposal,
    ReplicaId,
    Rows,
    Standing,
    StateMachine,
    View,
)
from mailraft.node.common.timing import EntryTimes
from mailraft.node.consensus.messages import Propose
from mailraft.node.replica import refusals
from mailraft.node.replica.commands import repeats, request_of
from mailraft.node.replica.durability import WAITS_MAX, DiskWaits, Need, only
from mailraft.node.replica.proposals import Committed, Placed, ProposalQueue, Waiting
from mailraft.node.replica.read_indexes import ReadIndexes
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire import errors, feature_levels, tracing
from mailraft.wire.server import observed

# A read waits so long for a quorum before it is refused because this replica lags: less than a
# router waits for an answer, so that the router learns the reason.
PROBE_S = 0.5
# Reads that may be old have the replica ask a quorum how old they are, at most so often, without
# waiting for it.
REFRESH_S = 1.0
# Entries that have a place in the log and are not applied yet.
ENTRIES_IN_FLIGHT_MAX = 64


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """A view that holds what the level asked for; valid until the caller next awaits."""

    view: View
    index: int
    age_ms: int
    consistency_met: common_pb2.Consistency.ValueType
    complete: bool = True
    replicas: int = 0  # that were asked


Listener = Callable[[tuple[Effect, ...]], None]


@dataclass(frozen=True, slots=True)
class Leadership:
    leader: ReplicaId = 0
    term: int = 0
    leading: bool = False


class Replica:
    """A replica as handlers see it. The runtime calls the methods below the line."""

    def __init__(
        self,
        group: GroupId,
        replica: ReplicaId,
        machine: StateMachine,
        view: LiveView,
        applied_index: int,
        *,
        wake: Callable[[], None],
        now: Callable[[], float],
        standing: Standing,
    ) -> None:
        self.group, self.replica = group, replica
        self.machine, self.view = machine, view
        self.applied_index = applied_index
        self.leadership = Leadership()
        # Taken for each step of upkeep, so that mail waits behind one of them at most.
        self.upkeep = asyncio.Lock()
        self._wake, self._now, self._standing = wake, now, standing
        self._queue = ProposalQueue()
        # By request, for as long as they are in the queue or in the two below.
        self._requests: WeakValueDictionary[bytes, Waiting] = WeakValueDictionary()
        self._proposed: dict[int, list[Waiting]] = {}  # by token, place in the log unknown yet
        self._placed: dict[int, Placed] = {}  # by index
        self._token = 0
        self._disks = DiskWaits()
        self._applies: set[asyncio.Future[None]] = set()
        self._listeners: list[Listener] = []
        self._stopped: str | None = None
        self._indexes = ReadIndexes()

    # ---- for handlers ----------------------------------------------------------------------------

    async def propose(
        self, command: object, bodies: Iterable[bytes] = (), *, deadline_s: float
    ) -> Committed:
        """Have a command committed and applied here; deadline_s is on the node's clock. One that
        repeats a request that is still open waits for that, and is not proposed itself.

        Raises NotLeaderError (nothing was written), OverloadedError (nothing was written),
        CommitUnknownError (retry by request_id), ShuttingDownError.
        """
        [outcome] = await self.propose_all(
            [Proposal(command, tuple(bodies))], deadline_s=deadline_s
        )
        if isinstance(outcome, Committed):
            return outcome
        raise outcome

    async def propose_all(
        self, proposals: Iterable[Proposal], *, deadline_s: float
    ) -> list[Committed | errors.MailraftError]:
        """As propose() for each, in order and at once. Returns the errors that it would raise."""
        since_s, answers = self._now(), [self._answer_to(each) for each in proposals]
        # A timer of its own takes two thirds of the time of asyncio.wait_for.
        loop = asyncio.get_running_loop()
        timer = loop.call_later(max(0.0, deadline_s - since_s), self._expire, answers)
        outcomes: list[Committed | errors.MailraftError] = []
        last = None
        try:
            for answer in answers:
                try:
                    outcomes.append(last := await answer)
                except errors.MailraftError as error:
                    outcomes.append(error)
        finally:
            timer.cancel()
            for answer in answers[len(outcomes) :]:  # the call was cancelled
                answer.cancel()
        if last is not None:
            timing.answered(self.group, since_s, last.times, now_s=self._now())
        return outcomes

    def check_contact(self, need: Need) -> None:
        """Refuse a write on arrival whose level cannot be met now: nothing is written.

        Raises NotLeaderError, NoLeaderError, QuorumUnavailableError, OverloadedError.
        """
        if not self.leadership.leading:
            raise self.not_leader()
        if len(self._disks) >= WAITS_MAX:
            raise errors.OverloadedError(f"shard {self.group}: {WAITS_MAX} calls wait for replicas")
        short = need(self._standing.in_contact(), self._standing.durable())
        if short is not None:
            raise refusals.no_quorum(self.group, short)

    async def wait_on_disks(
        self, index: int, need: Need, *, deadline_s: float
    ) -> common_pb2.LevelMet.ValueType:
        """Whether a committed entry is on the disks that a level needs, waiting until it is.

        NO at the deadline; UNKNOWN when this replica leads no more.
        """
        if not self.leadership.leading:
            return common_pb2.LEVEL_MET_UNKNOWN
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._on_disks(index, need, done)
        try:
            with observed.waiting("level", self._now):
                async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                    known = await done
        except TimeoutError:
            return common_pb2.LEVEL_MET_NO
        return common_pb2.LEVEL_MET_YES if known else common_pb2.LEVEL_MET_UNKNOWN

    def disks_with(self, index: int) -> int:
        """On the leader: how many voters have an entry on disk; 0 elsewhere."""
        return sum(durable >= index for durable in self._standing.durable().values())

    async def accept(
        self, command: object, bodies: Iterable[bytes] = (), *, deadline_s: float
    ) -> None:
        """Have a command put into the log and on this disk. It may still be lost, or refused.

        Raises what propose() raises.
        """
        waiting = self._enqueue(Proposal(command, tuple(bodies)))
        done, on_own_disk = waiting.callers[0], asyncio.get_running_loop().create_future()
        waiting.on_own_disk = on_own_disk
        done.add_done_callback(_ignore)  # nobody waits for what becomes of it later
        either = (done, on_own_disk)
        timeout_s = max(0.0, deadline_s - self._now())
        with observed.waiting(timing.FLUSH, self._now):
            await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if done.done():
            done.result()
        elif not on_own_disk.done():
            done.cancel()
            raise self._commit_unknown("it was not on disk in time")
        elif not on_own_disk.result():
            raise self._commit_unknown("leadership was lost before it was on disk")

    async def read(
        self,
        consistency: common_pb2.Consistency.ValueType,
        *,
        deadline_s: float,
        max_age_ms: int = 0,
    ) -> ReadPoint:
        """A view that keeps the promise of a level (docs/guarantees.md).

        LINEARIZABLE asks a quorum for an index, on a follower through its leader, and waits until
        that is applied here; reads that wait share the question. BOUNDED does the same when it is
        not certain that what is applied here is at most max_age_ms old. Others read what is applied
        here; for SESSION the caller checks min_state and waits with `wait_applied`.

        Raises NotLeaderError and NoLeaderError (leadership changed, or nobody leads),
        QuorumUnavailableError (not in time), ReplicaLaggingError (BOUNDED), ShuttingDownError.
        """
        self._check_running()
        began_s = self._now()
        bounded = consistency == common_pb2.CONSISTENCY_BOUNDED
        if consistency == common_pb2.CONSISTENCY_LINEARIZABLE:
            await self._pass_index(deadline_s)
        elif bounded and self.age_ms() > max_age_ms:
            try:
                await self._pass_index(min(deadline_s, began_s + PROBE_S))
            except (errors.NotLeaderError, errors.NoLeaderError, errors.QuorumUnavailableError):
                raise self.lagging(f"this may be older than {max_age_ms} ms") from None
        age_ms = self.age_ms(began_s)
        if age_ms > (min(REFRESH_S * 1000, max_age_ms / 2) if bounded else REFRESH_S * 1000):
            self._refresh()
        return ReadPoint(self.view, self.applied_index, age_ms, consistency)

    async def wait_applied(self, *, deadline_s: float) -> bool:
        """Wait until another entry is applied here; False when the deadline passed first."""
        self._check_running()
        if not self.leadership.leading:
            self._refresh()  # a leader sends its commit index at once to a follower that asks
        done = asyncio.get_running_loop().create_future()
        self._applies.add(done)
        try:
            async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                await done
        except TimeoutError:
            return False
        finally:
            self._applies.discard(done)
        return True

    def listen(self, listener: Listener) -> Callable[[], None]:
        """Call the listener with the effects of each applied entry, on leader and follower alike,
        once they can be read here: at least with those on records of accounts. What is returned
        ends it. It must be quick and not raise.
        """
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    @property
    def stopped(self) -> bool:
        """Whether nothing is answered or applied here any more."""
        return self._stopped is not None

    @property
    def has_waiting(self) -> bool:
        """Whether reads or commands wait for a turn."""
        return bool(self._queue) or self._indexes.waiting

    @property
    def has_open(self) -> bool:
        """Whether a call waits for what becomes of it."""
        return self.has_waiting or any((self._proposed, self._placed, self._indexes.open))

    @property
    def commands_waiting(self) -> int:
        """Commands that have no entry yet."""
        return len(self._queue)

    @property
    def entries_open(self) -> int:
        """Entries proposed here whose fate is not known yet."""
        return len(self._proposed) + len(self._placed)

    def age_ms(self, at_s: float | None = None) -> int:
        """How old, at most, this replica's data was then, or is now (docs/guarantees.md)."""
        return _ms((self._now() if at_s is None else at_s) - self._indexes.current_s)

    def has_caught_up(self) -> bool:
        """Whether it has held, at any time since it was opened, all that was committed by then. If
        it is not known to, it finds out, for who asks again.
        """
        if self._indexes.current_s == -math.inf:
            self._refresh()
        return self._indexes.current_s > -math.inf

    def heard_age_ms(self) -> int:
        """How long ago the leader was heard; 0 on the leader itself."""
        return 0 if self.leadership.leading else _ms(self._now() - self._standing.leader_heard_s())

    def lagging(self, why: str, fresher: ReplicaId = 0) -> errors.MailraftError:
        """What a read is refused with that another replica may be able to serve."""
        return errors.ReplicaLaggingError(
            f"replica {self.replica} of shard {self.group}: {why}",
            detail=error_pb2.ReplicaLagging(
                shard=self.group,
                replica_id=self.replica,
                applied_index=self.applied_index,
                age_ms=self.age_ms(),
                fresher_replica_id=fresher,
            ),
        )

    def not_leader(self) -> errors.MailraftError:
        """What a call is refused with that needs the leader, and this replica does not lead."""
        leader, term = self.leadership.leader, self.leadership.term
        return refusals.not_leader(self.group, self.replica, leader, term)

    # ---- inside ----------------------------------------------------------------------------------

    def _check_running(self) -> None:
        if self._stopped is not None:
            raise errors.ShuttingDownError(self._stopped)

    def _enqueue(self, proposal: Proposal) -> Waiting:
        self._check_running()
        if not self.leadership.leading:
            raise self.not_leader()
        feature_levels.check(proposal.command, self._standing.feature_level())
        waiting = Waiting(proposal, self._now(), trace=tracing.recorded())
        waiting.join()  # before the runtime hears of it
        if not self._queue.put(waiting):
            raise errors.OverloadedError(
                f"shard {self.group} has {len(self._queue)} commands waiting"
            )
        if request := request_of(proposal.command):
            self._requests[request] = waiting
        self._wake()
        return waiting

    def _repeated(self, command: object) -> Waiting | None:
        """The same request, if it is still open: a caller that lost patience asks again."""
        first = self._requests.get(request_of(command)) if self.leadership.leading else None
        if first is None or first.settled or not repeats(command, first.proposal.command):
            return None
        return first

    def _answer_to(self, proposal: Proposal) -> asyncio.Future[Committed]:
        first = self._repeated(proposal.command)
        if first is not None:
            return first.join()
        try:
            return self._enqueue(proposal).callers[0]
        except errors.MailraftError as error:
            refused: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
            refused.set_exception(error)
            return refused

    def _expire(self, answers: Iterable[asyncio.Future[Committed]]) -> None:
        for answer in answers:
            if not answer.done():  # it may commit yet
                answer.set_exception(self._commit_unknown("it did not commit in time"))

    def _commit_unknown(self, why: str) -> errors.MailraftError:
        return refusals.commit_unknown(self.group, why)

    def _on_disks(self, index: int, need: Need, done: asyncio.Future[bool]) -> None:
        self._disks.add(index, need, done)
        self._disks.advance(self._standing.durable())
        self._standing.watch_disks()

    def _refresh(self) -> None:
        """Find out how old the data is, for later reads; nobody waits for it."""
        if self.leadership.leader and not self._indexes.open:
            self._indexes.add().add_done_callback(_ignore)
            self._wake()

    async def _pass_index(self, deadline_s: float) -> None:
        if not self.leadership.leader:
            raise self.not_leader()
        done = self._indexes.add()
        self._wake()
        try:
            with observed.waiting("read index", self._now):
                async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                    await done
        except TimeoutError:
            raise refusals.no_quorum(self.group) from None

    # ---- for the runtime -------------------------------------------------------------------------

    def next_read(self) -> int | None:
        """A token to ask a read index under, for all reads that wait; None when none does."""
        if not self._indexes.ask(self._token + 1, self._now()):
            return None
        self._token += 1
        return self._token

    def read_ready(self, token: int, index: int) -> None:
        """As ReadIndexes.answered."""
        self._indexes.answered(token, index, self.applied_index)

    def read_refused(self, token: int) -> None:
        """Leadership changed, or nobody leads: the callers may ask again."""
        self._indexes.refused(token, self.not_leader())

    def next_entry(self) -> Propose | None:
        """What waits, as one entry (bounded); None when nothing does, or too much is open."""
        if not self._queue or self.entries_open >= ENTRIES_IN_FLIGHT_MAX:
            return None
        taken = self._queue.take(self._now())
        if not taken:
            return None
        payload, bodies = self.machine.encode([waiting.proposal for waiting in taken])
        self._token += 1
        self._proposed[self._token] = taken
        return Propose(self.group, self._token, EntryKind.COMMAND, payload, bodies)

    def traces(self, token: int) -> tuple[str, ...]:
        """Of the traced calls that wait for a proposal."""
        return tuple(waiting.trace for waiting in self._proposed[token] if waiting.trace)

    def begin_change(self) -> tuple[int, asyncio.Future[Committed]]:
        """A token for a change of the members, and what is done once it is committed."""
        self._check_running()
        self._token += 1
        # since_s: a change of the members proves nothing of how current reads are.
        waiting = Waiting(Proposal(None), since_s=-math.inf)
        self._proposed[self._token] = [waiting]
        return self._token, waiting.join()

    def change_refused(self, token: int, reason: str) -> None:
        """A change of the members was appended nowhere."""
        self._fail_proposed(token, errors.JobConflictError(f"shard {self.group}: {reason}"))

    def placed(self, token: int, index: int, term: int) -> EntryTimes:
        """A proposal has a place in the log; what is answered wants to know when it is on disk."""
        times = EntryTimes()
        waiters = self._proposed.pop(token, [])  # none: it stopped in this very turn
        for waiting in self._placed[index].waiters if index in self._placed else ():
            waiting.fail(self.not_leader())  # of an earlier term: its entry was overwritten
        self._placed[index] = Placed(term, token, waiters, times)
        for waiting in waiters:
            if waiting.on_own_disk is not None:
                self._on_disks(index, only(self.replica), waiting.on_own_disk)
        return times

    def on_durable(self, durable: Mapping[ReplicaId, int]) -> bool:
        """Up to where each voter's log is on its disk; whether anybody waits for more."""
        self._disks.advance(durable)
        return bool(self._disks)

    def rejected(self, token: int) -> None:
        """A proposal was appended nowhere."""
        self._fail_proposed(token, self.not_leader())

    def discarded(self, token: int) -> None:
        """Another entry was committed in a proposal's place: its callers may safely ask again."""
        for index, placed in list(self._placed.items()):
            if placed.token == token:
                del self._placed[index]
                for waiting in placed.waiters:
                    waiting.fail(self.not_leader())

    def lead(self, leadership: Leadership) -> None:
        """Leadership changed. What was not proposed yet goes back to its callers."""
        if not leadership.leading or leadership.term != self.leadership.term:
            self._disks.lost()
        self.leadership = leadership
        if not leadership.leading:
            self._queue.fail_all(self.not_leader())

    def committed(self, entries: Iterable[Entry]) -> None:
        """Entries are about to be applied."""
        now_s = self._now()
        for entry in entries:
            placed = self._placed.get(entry.index)
            if placed is not None:
                placed.times.committed_s = now_s

    def applied(self, entry: Entry, done: Applied) -> None:
        """The effects of an entry are written: answer those who wait for it."""
        self.applied_index = entry.index
        placed = self._placed.pop(entry.index, None)
        if placed is not None:
            waiters, placed.times.applied_s = placed.waiters, self._now()
            if placed.term == entry.term:
                # When it was appended this log held all that was committed: a leader of a higher
                # term would have needed a voter of those that took it in this term afterwards.
                self._indexes.current_s = max(self._indexes.current_s, waiters[0].since_s)
                replies = done.replies or (None,) * len(waiters)  # none: the members changed
                for waiting, reply in zip(waiters, replies, strict=True):
                    waiting.answer(Committed(reply, entry.index, placed.times))
            else:
                for waiting in waiters:
                    waiting.fail(self.not_leader())
            self._queue.close_settled(placed.times.applied_s)
        # Terms never fall along a log: what an earlier term placed further on can never commit. Its
        # callers must not wait until other writes happen to reach that index.
        for stale in [each for each in self._placed.values() if each.term < entry.term]:
            self.discarded(stale.token)
        self._tell_applied()
        if self._listeners:
            effects = done.effects.of_accounts() if isinstance(done.effects, Rows) else done.effects
            for listener in tuple(self._listeners):
                listener(effects)

    def restored(self, view: LiveView, index: int) -> None:
        """A snapshot took the place of state and log: what became of open proposals up to it is not
        known here.
        """
        self.view, self.applied_index = view, index
        for placed in [placed for placed in self._placed if placed <= index]:
            for waiting in self._placed.pop(placed).waiters:
                waiting.fail(self._commit_unknown("a snapshot was installed meanwhile"))
        self._tell_applied()

    def stop(self, reason: str) -> None:
        """Answer everybody who waits; nothing more is taken."""
        self._stopped = reason
        self._disks.lost()
        self._queue.fail_all(errors.ShuttingDownError(reason))
        unknown = [placed.waiters for placed in self._placed.values()]
        for waiters in [*unknown, *self._proposed.values()]:
            for waiting in waiters:
                waiting.fail(errors.CommitUnknownError(reason))
        self._placed.clear()
        self._proposed.clear()
        self._indexes.stop(errors.ShuttingDownError(reason))

    def _fail_proposed(self, token: int, error: errors.MailraftError) -> None:
        for waiting in self._proposed.pop(token, []):
            waiting.fail(error)

    def _tell_applied(self) -> None:
        """Reads may go on that waited for what is applied."""
        self._indexes.applied(self.applied_index)
        for waiter in self._applies:
            if not waiter.done():
                waiter.set_result(None)


def _ms(age_s: float) -> int:
    """Rounded up: an age is at most so much."""
    return math.ceil(min(max(age_s, 0.0), 2**31) * 1000)


def _ignore(done: asyncio.Future[Any]) -> None:
    """Take the error of a future that nobody waits for, which asyncio would log."""
    if not done.cancelled():
        done.exception()
