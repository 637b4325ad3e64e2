"""One replica of one shard, which offers propose() and read() to the gRPC handlers.

The replica works with any StateMachine, and everything runs on the node's event loop. A handler
awaits its result. The runtime collects the waiting commands (`next_entry`) and later reports their
outcome (`on_appended`, `on_applied` and so on). No lock is needed, and a view does not change
between two awaits.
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
    ApplyResult,
    ConsensusStatus,
    Effect,
    EffectRows,
    Entry,
    EntryKind,
    GroupId,
    LiveView,
    Proposal,
    ReplicaId,
    StateMachine,
    View,
    is_witness,
)
from mailraft.node.common.timer import end_sleep
from mailraft.node.common.timing import EntryTimes
from mailraft.node.consensus.messages import Propose
from mailraft.node.replica import rejections
from mailraft.node.replica.changes import ReplicaChanges
from mailraft.node.replica.commands import is_retry, request_key
from mailraft.node.replica.durability import (
    WAITS_MAX,
    DurabilityRequirement,
    DurabilityWaiters,
    require_only,
    without_witnesses,
)
from mailraft.node.replica.proposals import (
    AppendedEntry,
    CommandObserver,
    CommitResult,
    PendingCommand,
    ProposalQueue,
)
from mailraft.node.replica.read_indexes import ReadIndexes
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire import errors, feature_levels, tracing
from mailraft.wire.server import call_stats

# A bounded-staleness read waits this long for a quorum before it is rejected as lagging. This is
# shorter than a router's timeout, so that the router learns the reason.
PROBE_S = 0.5
# Each check of the lag suspends the batching of applies, so it must be rare.
LAG_CHECK_INTERVAL_S = 20.0
# Reads that tolerate stale data make the replica request a read index in the background, at most
# this often, to learn the age of its data. The request also stops a follower from applying in
# batches, so this must be less than RaftSettings.apply_promptly_s.
REFRESH_S = 1.0
# A replica that serves streams without a lease requests a read index this often.
CONFIRM_INTERVAL_S = 2.0
# The limit on entries that are proposed but not yet applied.
ENTRIES_IN_FLIGHT_MAX = 64


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """A view of a shard that satisfies a read's consistency level, valid until the next await."""

    view: View
    index: int
    age_ms: int
    consistency_met: common_pb2.Consistency.ValueType
    complete: bool = True
    replicas: int = 0  # The number of replicas that were queried.
    # This is set only if the requested level differs from `consistency_met`.
    consistency_asked: common_pb2.Consistency.ValueType = common_pb2.CONSISTENCY_UNSPECIFIED
    fallback_cause: errors.MailraftError | None = None  # This has made a default read fall back.


Listener = Callable[[tuple[Effect, ...]], None]


@dataclass(frozen=True, slots=True)
class Leadership:
    leader: ReplicaId = 0
    term: int = 0
    leading: bool = False


class Replica:
    """One replica of a shard: handlers propose and read through it, and the runtime drives it."""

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
        consensus: ConsensusStatus,
        changes: ReplicaChanges | None = None,
        observe_command: CommandObserver = lambda *_: None,
    ) -> None:
        self._observe_command = observe_command
        self.group, self.replica = group, replica
        self.on_split_changed: Callable[[], None] = lambda: None
        self.is_witness = is_witness(replica)  # A witness never leads here, and its view is empty.
        self.machine, self.view = machine, view
        self.applied_index = applied_index
        # This object is replaced whenever the state changes in a way that no MODSEQ records. A
        # cached response is valid only while the token is the same.
        self.cache_token = object()
        self.leadership = Leadership()
        self.led_term = 0  # The last term in which this replica has led since it was opened.
        self._leader_changed_s = now()
        # Each maintenance step holds this lock, so that client commands wait for one step at most.
        self.maintenance_lock = asyncio.Lock()
        self._wake, self._now, self._consensus = wake, now, consensus
        self._queue = ProposalQueue()
        # The pending commands by request key, for as long as they are queued, proposed or appended.
        self._requests: WeakValueDictionary[bytes, PendingCommand] = WeakValueDictionary()
        self._proposed: dict[
            int, list[PendingCommand]
        ] = {}  # By token; the log index is not known yet.
        self._appended: dict[int, AppendedEntry] = {}  # By log index.
        self._token = 0
        self._durability_waiters = DurabilityWaiters()
        self._apply_waiters: dict[asyncio.Future[None], None] = {}  # They wake up in order.
        self._listeners: list[Listener] = []
        self._watchers = 0
        self._was_watched = False  # The state that consensus was last informed of.
        self._stopped: str | None = None
        self._indexes = ReadIndexes()
        # When this replica was last seen to be as far as its leader. No read may rely on this.
        self.level_with_leader_s = -math.inf
        # Since when streams have waited for evidence that this replica is current.
        self._unconfirmed_since_s = math.inf
        # How many LEASE reads found a valid lease, and how many needed ReadIndex instead.
        self.lease_hits = self.lease_misses = 0
        # The number of commands proposed since `take_write_sample`, and the latest of them.
        self._write_sample: tuple[int, object] = (0, None)
        self._changes = changes or ReplicaChanges()
        self._changes.mark_role(group)

    # ---- for handlers ----------------------------------------------------------------------------

    async def propose(
        self, command: object, bodies: Iterable[bytes] = (), *, deadline_s: float
    ) -> CommitResult:
        """Propose a command, and wait until it is committed and applied on this replica.

        `deadline_s` is on the node's monotonic clock. A retry of a request that is still pending
        waits for the original and is not proposed again.

        Raises:
            NotLeaderError, OverloadedError: Nothing was written.
            CommitUnknownError: The outcome is unknown; retry with the same request_id.
            ShuttingDownError: The replica has stopped.
        """
        [outcome] = await self.propose_all(
            [Proposal(command, tuple(bodies))], deadline_s=deadline_s
        )
        if isinstance(outcome, CommitResult):
            return outcome
        raise outcome

    async def propose_all(
        self, proposals: Iterable[Proposal], *, deadline_s: float
    ) -> list[CommitResult | errors.MailraftError]:
        """Propose several commands at once and in order, and return the outcome of each.

        Each outcome is the result that `propose` would return, or the error that it would raise.
        """
        since_s, futures = self._now(), [self._submit(each) for each in proposals]
        # One explicit timer for the whole batch is cheaper than a timeout for each future.
        loop = asyncio.get_running_loop()
        timer = loop.call_later(max(0.0, deadline_s - since_s), self._expire, futures)
        outcomes: list[CommitResult | errors.MailraftError] = []
        last = None
        try:
            for future in futures:
                try:
                    outcomes.append(last := await future)
                except errors.MailraftError as error:
                    outcomes.append(error)
        finally:
            timer.cancel()
            for future in futures[len(outcomes) :]:  # These remain only if the call was cancelled.
                future.cancel()
        if last is not None:
            timing.report_stages(self.group, since_s, last.times, now_s=self._now())
        return outcomes

    def check_contact(self, requirement: DurabilityRequirement) -> None:
        """Reject a write before proposing it if too few replicas are reachable for its level.

        Raises NotLeaderError, NoLeaderError, QuorumUnavailableError or OverloadedError. In each
        case nothing is written.
        """
        if not self.leadership.leading:
            raise self.not_leader_error()
        if len(self._durability_waiters) >= WAITS_MAX:
            raise errors.OverloadedError(
                f"shard {self.group}: {WAITS_MAX} calls are already waiting for replication"
            )
        shortfall = requirement(self._consensus.in_contact(), self._consensus.durable())
        if shortfall is not None:
            raise rejections.make_no_quorum_error(self.group, shortfall)

    async def wait_durable(
        self, index: int, requirement: DurabilityRequirement, *, deadline_s: float
    ) -> common_pb2.LevelMet.ValueType:
        """Wait until a committed entry is durable on the replicas that a write level requires.

        Returns LEVEL_MET_YES on success, LEVEL_MET_NO at the deadline, and LEVEL_MET_UNKNOWN if
        this replica is no longer the leader.
        """
        if not self.leadership.leading:
            return common_pb2.LEVEL_MET_UNKNOWN
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._add_durability_wait(index, requirement, future)
        try:
            with call_stats.measure_wait("level", self._now):
                async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                    is_durable = await future
        except TimeoutError:
            return common_pb2.LEVEL_MET_NO
        return common_pb2.LEVEL_MET_YES if is_durable else common_pb2.LEVEL_MET_UNKNOWN

    def count_durable_copies(self, index: int) -> int:
        """Return how many full voters have the entry at `index` on disk, or 0 if this is not the
        leader.
        """
        durable = self._consensus.durable()
        return sum(durable[voter] >= index for voter in without_witnesses(durable))

    async def accept(
        self, command: object, bodies: Iterable[bytes] = (), *, deadline_s: float
    ) -> None:
        """Propose a command, and wait only until it is durable in the leader's own log.

        The command may still be lost, or be rejected when it is applied. Raises the same errors as
        `propose`.
        """
        pending = self._enqueue(Proposal(command, tuple(bodies)))
        future, on_local_disk = pending.callers[0], asyncio.get_running_loop().create_future()
        pending.on_local_disk = on_local_disk
        future.add_done_callback(_consume_exception)  # No caller waits for the final outcome.
        futures = (future, on_local_disk)
        timeout_s = max(0.0, deadline_s - self._now())
        with call_stats.measure_wait(timing.FLUSH, self._now):
            await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if future.done():
            future.result()
        elif not on_local_disk.done():
            future.cancel()
            raise self._commit_unknown(
                "the write was not durable before the deadline; its outcome is unknown"
            )
        elif not on_local_disk.result():
            raise self._commit_unknown(
                "leadership was lost before the write was durable; its outcome is unknown"
            )

    async def read(
        self,
        consistency: common_pb2.Consistency.ValueType,
        *,
        deadline_s: float,
        max_age_ms: int = 0,
    ) -> ReadPoint:
        """Return a view of the shard that satisfies a read consistency level (docs/guarantees.md).

        LINEARIZABLE obtains a read index from a quorum, through the leader if this is a follower,
        and waits until that index is applied. Concurrent reads share one request. LEASE does the
        same unless this replica holds the lease, and so does BOUNDED unless the local data is known
        to be at most `max_age_ms` old. The other levels read the locally applied state. For
        SESSION, the caller checks min_state and waits with `wait_applied`.

        Raises:
            NotLeaderError, NoLeaderError: Leadership changed, or there is no leader.
            QuorumUnavailableError: No quorum responded before the deadline.
            ReplicaLaggingError: A BOUNDED read could not confirm the age of the data.
            ShuttingDownError: The replica has stopped.
        """
        self.check_running()
        if self.is_witness:
            raise self.lagging_error("it is a witness, which stores no mail")
        if consistency == common_pb2.CONSISTENCY_LEASE:
            return self.read_under_lease() or await self._wait_for_lease_read(deadline_s)
        start_s = self._now()
        bounded = consistency == common_pb2.CONSISTENCY_BOUNDED
        if consistency == common_pb2.CONSISTENCY_LINEARIZABLE:
            await self._wait_for_read_index(deadline_s)
        elif bounded and self.age_ms() > max_age_ms:
            try:
                await self._wait_for_read_index(min(deadline_s, start_s + PROBE_S))
            except errors.NotLeaderError, errors.NoLeaderError, errors.QuorumUnavailableError:
                raise self.lagging_error(f"its data may be older than {max_age_ms} ms") from None
        age_ms = self.age_ms(start_s)
        if age_ms > (min(REFRESH_S * 1000, max_age_ms / 2) if bounded else REFRESH_S * 1000):
            self._refresh()
        return ReadPoint(self.view, self.applied_index, age_ms, consistency)

    def read_under_lease(
        self, asked: common_pb2.Consistency.ValueType = common_pb2.CONSISTENCY_UNSPECIFIED
    ) -> ReadPoint | None:
        """Return a view for a LEASE read if it needs no waiting, and otherwise None.

        `asked` is the requested level, if that is not LEASE.
        """
        if self._stopped is not None or not 0 < self._get_lease_index() <= self.applied_index:
            return None
        self.lease_hits += 1
        met = common_pb2.CONSISTENCY_LEASE
        return ReadPoint(self.view, self.applied_index, 0, met, consistency_asked=asked)

    async def wait_applied(self, *, deadline_s: float) -> bool:
        """Wait until this replica applies another entry.

        Return False if the deadline passes first.
        """
        self.check_running()
        if not self.leadership.leading:
            # A leader sends its commit index immediately to a follower that requests a read index.
            self._refresh()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wake_on_apply(future)
        try:
            async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                await future
        except TimeoutError:
            return False
        return True

    def wake_on_apply(self, sleeping: asyncio.Future[None]) -> None:
        """Complete a future when this replica next applies an entry or installs a snapshot."""
        self._apply_waiters[sleeping] = None
        sleeping.add_done_callback(lambda done: self._apply_waiters.pop(done, None))

    def expect_reads(self) -> None:
        """Keep a follower as current as one that serves reads, because a read depends on it."""
        if not self.leadership.leading and self.age_ms() > REFRESH_S * 1000:
            self._refresh()

    def listen(self, listener: Listener, *, background: bool = False) -> Callable[[], None]:
        """Register a listener for the effects of each applied entry, and return its unsubscriber.

        The listener is called on leaders and followers alike, once the effects are readable. It
        receives at least the effects on account records. It is also called, without effects, when a
        snapshot is installed and when the replica stops. It must be fast and must not raise.
        A follower does not apply in batches while it has a listener that is not `background`.
        """

        def unsubscribe() -> None:
            self._listeners.remove(listener)
            self._add_watchers(0 if background else -1)

        self._listeners.append(listener)
        self._add_watchers(0 if background else 1)
        return unsubscribe

    @property
    def stopped(self) -> bool:
        """Whether this replica has stopped serving calls and applying entries."""
        return self._stopped is not None

    @property
    def has_waiting(self) -> bool:
        """Whether any read or command is waiting to be passed to the next Raft step."""
        return bool(self._queue) or self._indexes.has_unrequested

    @property
    def has_pending(self) -> bool:
        """Whether any read or command on this replica is still waiting for its outcome."""
        return self.has_waiting or any((self._proposed, self._appended, self._indexes.has_pending))

    @property
    def commands_waiting(self) -> int:
        """The number of queued commands that have not been assigned to a log entry yet."""
        return len(self._queue)

    @property
    def entries_in_flight(self) -> int:
        """The number of log entries proposed by this replica whose outcome is not known yet."""
        return len(self._proposed) + len(self._appended)

    def age_ms(self, at_s: float | None = None) -> int:
        """Return an upper bound on the age of this replica's data at `at_s`, by default now.

        docs/guarantees.md defines the age.
        """
        return _to_ms((self._now() if at_s is None else at_s) - self._indexes.fresh_as_of_s)

    def has_caught_up(self) -> bool:
        """Return whether this replica has been fully up to date at any time since it was opened.

        If that is not known yet, a read index is requested so that a later call can return True.
        """
        if self.is_witness:
            return True  # It serves no reads, so no caller depends on its position.
        if self._indexes.fresh_as_of_s == -math.inf:
            self._refresh()
        return self._indexes.fresh_as_of_s > -math.inf

    def measure_lag_s(self) -> float:
        """Return for how long this replica is known to have lacked a committed entry.

        A follower that receives heartbeats but no entries learns this only from a read index, so
        one is requested now and then, unless the exchange of digests shows that there is no lag.
        """
        checked_s = max(self._indexes.fresh_as_of_s, self.level_with_leader_s)
        if self._now() - checked_s > LAG_CHECK_INTERVAL_S:
            self._refresh()
        return max(0.0, self._now() - self._indexes.behind_since_s)

    def measure_unconfirmed_s(self) -> float:
        """Return for how long this replica has failed to confirm that it has all committed entries.

        The call requests a read index when one is due, so it must be repeated regularly.
        """
        if self.is_witness:
            return self.leaderless_s()
        if self.leadership.leading and 0 < self._get_lease_index() <= self.applied_index:
            self._unconfirmed_since_s = math.inf
            return 0.0
        now_s = self._now()
        if self._indexes.fresh_as_of_s >= self._unconfirmed_since_s:
            self._unconfirmed_since_s = math.inf
        if now_s - self._indexes.fresh_as_of_s >= CONFIRM_INTERVAL_S and not self.stopped:
            self._unconfirmed_since_s = min(self._unconfirmed_since_s, now_s)
            self._refresh()
        return max(now_s - self._unconfirmed_since_s, self.leaderless_s())

    def leaderless_s(self) -> float:
        """Return for how long this replica has run without leading or hearing from a leader."""
        # Consensus forgets the heartbeats of a former leader, and has none of its own leadership.
        return min(self.heard_age_ms() / 1000, self._now() - self._leader_changed_s)

    def heard_age_ms(self) -> int:
        """Return the time since the last contact with the leader, or 0 if this is the leader."""
        return (
            0 if self.leadership.leading else _to_ms(self._now() - self._consensus.leader_heard_s())
        )

    def lagging_error(self, reason: str, fresher: ReplicaId = 0) -> errors.MailraftError:
        """Return the error for a read that this replica is too stale for, but another may serve."""
        return errors.ReplicaLaggingError(
            f"replica {self.replica} of shard {self.group}: {reason}",
            detail=error_pb2.ReplicaLagging(
                shard=self.group,
                replica_id=self.replica,
                applied_index=self.applied_index,
                age_ms=self.age_ms(),
                fresher_replica_id=fresher,
            ),
        )

    def not_leader_error(self) -> errors.MailraftError:
        """Return the error for a call that needs the leader when this replica is not the leader."""
        leader, term = self.leadership.leader, self.leadership.term
        return rejections.make_not_leader_error(self.group, self.replica, leader, term)

    def check_running(self) -> None:
        """Raise ShuttingDownError if the replica has stopped, so that the caller tries another."""
        if self._stopped is not None:
            raise errors.ShuttingDownError(self._stopped)

    # ---- internals -------------------------------------------------------------------------------

    def _add_watchers(self, count: int) -> None:
        self._watchers += count
        if bool(self._watchers) != self._was_watched:
            self._wake()

    def _enqueue(self, proposal: Proposal) -> PendingCommand:
        self.check_running()
        if not self.leadership.leading:
            raise self.not_leader_error()
        feature_levels.check(proposal.command, self._consensus.feature_level())
        pending = PendingCommand(proposal, self._now(), trace=tracing.recorded_traceparent())
        pending.on_outcome = self._observe_command(proposal.command, self.view)
        pending.join()  # Register the caller before the runtime can see the command.
        if not self._queue.put(pending):
            raise errors.OverloadedError(
                f"shard {self.group} has {len(self._queue)} commands waiting"
            )
        if request := request_key(proposal.command):
            self._requests[request] = pending
        self._wake()
        return pending

    def _find_original(self, command: object) -> PendingCommand | None:
        """Return the pending command that `command` retries, or None if there is none."""
        first = self._requests.get(request_key(command)) if self.leadership.leading else None
        if first is None or first.settled or not is_retry(command, first.proposal.command):
            return None
        return first

    def _submit(self, proposal: Proposal) -> asyncio.Future[CommitResult]:
        first = self._find_original(proposal.command)
        if first is not None:
            return first.join()
        try:
            return self._enqueue(proposal).callers[0]
        except errors.MailraftError as error:
            rejected: asyncio.Future[CommitResult] = asyncio.get_running_loop().create_future()
            rejected.set_exception(error)
            return rejected

    def _expire(self, futures: Iterable[asyncio.Future[CommitResult]]) -> None:
        for future in futures:
            if not future.done():  # The command may still be committed later.
                future.set_exception(
                    self._commit_unknown(
                        "the write did not commit before the deadline; its outcome is unknown"
                    )
                )

    def _commit_unknown(self, reason: str) -> errors.MailraftError:
        return rejections.commit_unknown(self.group, reason)

    def _add_durability_wait(
        self, index: int, requirement: DurabilityRequirement, future: asyncio.Future[bool]
    ) -> None:
        self._durability_waiters.add(index, requirement, future)
        self._durability_waiters.advance(self._consensus.durable())
        self._consensus.watch_durability()

    def _refresh(self) -> None:
        """Request a read index in the background, so that later reads know the age of the data."""
        if self.leadership.leader and not (self._indexes.has_pending or self.is_witness):
            self._indexes.add().add_done_callback(_consume_exception)
            self._wake()

    def _get_lease_index(self) -> int:
        # Until the upgrade is finalized, a follower could restart as a release that knows no
        # promises, and vote at once.
        is_enabled = self._consensus.feature_level() >= feature_levels.LEASE_READS
        return self._consensus.lease_index() if is_enabled else 0

    async def _wait_for_lease_read(self, deadline_s: float) -> ReadPoint:
        """Wait until the lease's read index is applied, or use ReadIndex if there is no lease."""
        index = self._get_lease_index()
        if not index:
            self.lease_misses += 1
            await self._wait_for_read_index(deadline_s)
        else:
            self.lease_hits += 1
            if index > self.applied_index:
                await self._await_reader(self._indexes.add_with_index(index), deadline_s)
        return ReadPoint(self.view, self.applied_index, 0, common_pb2.CONSISTENCY_LEASE)

    async def _wait_for_read_index(self, deadline_s: float) -> None:
        if not self.leadership.leader:
            raise self.not_leader_error()
        future = self._indexes.add()
        self._wake()
        await self._await_reader(future, deadline_s)

    async def _await_reader(self, future: asyncio.Future[None], deadline_s: float) -> None:
        try:
            with call_stats.measure_wait("read index", self._now):
                async with asyncio.timeout(max(0.0, deadline_s - self._now())):
                    await future
        except TimeoutError:
            raise rejections.make_no_quorum_error(self.group) from None

    # ---- for the runtime -------------------------------------------------------------------------

    def next_watch_change(self) -> bool | None:
        """Return whether this replica has watchers, or None if that has not changed."""
        if bool(self._watchers) == self._was_watched:
            return None
        self._was_watched = bool(self._watchers)
        return self._was_watched

    def next_read(self) -> int | None:
        """Return the token of a new ReadIndex request for all waiting reads, or None if none is
        due.
        """
        if not self._indexes.has_unrequested:
            return None
        if not self._indexes.start_request(self._token + 1, self._now()):
            return None
        self._token += 1
        return self._token

    def on_read_index(self, token: int, index: int) -> None:
        """Record the result of a ReadIndex request. Its reads proceed once `index` is applied."""
        self._indexes.on_result(token, index, self.applied_index)

    def on_read_rejected(self, token: int) -> None:
        """Fail the reads of a ReadIndex request because the leader changed or is unknown."""
        self._indexes.on_rejected(token, self.not_leader_error())

    def next_entry(self) -> Propose | None:
        """Batch waiting commands into the proposal for one log entry.

        Returns None if no command is waiting, or if too many entries are in flight.
        """
        if not self._queue or self.entries_in_flight >= ENTRIES_IN_FLIGHT_MAX:
            return None
        batch = self._queue.take(self._now())
        if not batch:
            return None
        payload, bodies = self.machine.encode([pending.proposal for pending in batch])
        self._token += 1
        self._proposed[self._token] = batch
        self._write_sample = self._write_sample[0] + len(batch), batch[-1].proposal.command
        return Propose(self.group, self._token, EntryKind.COMMAND, payload, bodies)

    def take_write_sample(self) -> tuple[int, object]:
        """Return how many commands were proposed since the last call, and the latest of them."""
        sample, self._write_sample = self._write_sample, (0, None)
        return sample

    def traces(self, token: int) -> tuple[str, ...]:
        """Return the traceparents of the traced calls that wait for the proposal `token`."""
        return tuple(pending.trace for pending in self._proposed[token] if pending.trace)

    def begin_change(self) -> tuple[int, asyncio.Future[CommitResult]]:
        """Return a token for a configuration change, and a future that completes on its commit."""
        self.check_running()
        self._token += 1
        # since_s is minus infinity because a configuration change proves nothing about read
        # freshness.
        pending = PendingCommand(Proposal(None), since_s=-math.inf)
        self._proposed[self._token] = [pending]
        return self._token, pending.join()

    def on_change_rejected(self, token: int, reason: str) -> None:
        """Fail a configuration change that was not appended to the log."""
        self._fail_proposed(token, errors.JobConflictError(f"shard {self.group}: {reason}"))

    def on_appended(self, token: int, index: int, term: int) -> EntryTimes:
        """Record that a proposal was appended at `index`, and return the object for its stage
        times.
        """
        times = EntryTimes()
        # There are none if the replica stopped during this step.
        waiters = self._proposed.pop(token, [])
        for pending in self._appended[index].waiters if index in self._appended else ():
            pending.fail(self.not_leader_error())  # This entry of an earlier term was overwritten.
        self._appended[index] = AppendedEntry(term, token, waiters, times)
        for pending in waiters:
            if pending.on_local_disk is not None:
                self._add_durability_wait(index, require_only(self.replica), pending.on_local_disk)
        return times

    def on_durable(self, durable: Mapping[ReplicaId, int]) -> bool:
        """Complete the waits that the voters' durable indexes satisfy; return whether any
        remain.
        """
        self._durability_waiters.advance(durable)
        return bool(self._durability_waiters)

    def on_rejected(self, token: int) -> None:
        """Fail the commands of a proposal that was not appended to the log."""
        self._fail_proposed(token, self.not_leader_error())

    def on_discarded(self, token: int) -> None:
        """Fail the commands of a proposal whose index another entry has taken. Retrying is safe."""
        for index, appended in list(self._appended.items()):
            if appended.token == token:
                del self._appended[index]
                for pending in appended.waiters:
                    pending.fail(self.not_leader_error())

    def set_leadership(self, leadership: Leadership) -> None:
        """Record a leadership change, and fail the queued commands if this is not the leader."""
        if not leadership.leading or leadership.term != self.leadership.term:
            self._durability_waiters.on_leadership_lost()
        if self.leadership.leader not in (0, leadership.leader):
            self._leader_changed_s = self._now()
        self.leadership = leadership
        if leadership.leading:
            self.led_term = leadership.term
        self._changes.mark_role(self.group)
        if not leadership.leading:
            self._queue.fail_all(self.not_leader_error())

    def on_committed(self, entries: Iterable[Entry]) -> None:
        """Record the commit time of entries that are about to be applied."""
        now_s = self._now()
        for entry in entries:
            appended = self._appended.get(entry.index)
            if appended is not None:
                appended.times.committed_s = now_s

    def on_applied(self, entry: Entry, result: ApplyResult, duration_s: float = 0.0) -> None:
        """Notify callers, readers and listeners after an entry's effects have been written."""
        self.applied_index = entry.index
        self._changes.mark_state(self.group)
        if result.has_unversioned_changes:
            self.cache_token = object()
        if result.changes_split:
            self.on_split_changed()
        appended = self._appended.pop(entry.index, None)
        if appended is not None:
            waiters, appended.times.applied_s = appended.waiters, self._now()
            appended.times.apply_duration_s = duration_s
            if appended.term == entry.term:
                # When the entry was appended, this log contained everything committed so far. A
                # leader of a higher term would have needed the vote of a replica that later
                # accepted the entry in this term.
                self._indexes.fresh_as_of_s = max(self._indexes.fresh_as_of_s, waiters[0].since_s)
                # A configuration change has no replies.
                replies = result.replies or (None,) * len(waiters)
                for pending, reply in zip(waiters, replies, strict=True):
                    pending.resolve(CommitResult(reply, entry.index, appended.times))
            else:
                for pending in waiters:
                    pending.fail(self.not_leader_error())
            self._queue.close_settled(appended.times.applied_s)
        # Terms never decrease along a log, so an entry of an earlier term at a higher index can
        # never commit. Fail its callers now, instead of when other writes happen to reach that
        # index.
        for stale in [each for each in self._appended.values() if each.term < entry.term]:
            self.on_discarded(stale.token)
        self._notify_applied()
        if self._listeners:
            effects = (
                result.effects.account_effects()
                if isinstance(result.effects, EffectRows)
                else result.effects
            )
            self._notify_listeners(effects)

    def on_snapshot_installed(self, view: LiveView, index: int) -> None:
        """Switch to the state of an installed snapshot.

        Pending proposals up to `index` fail with CommitUnknownError, because the snapshot does not
        reveal their outcome.
        """
        self.view, self.applied_index = view, index
        self._changes.mark_state(self.group)
        self.cache_token = object()  # The snapshot may come from a different history.
        self.on_split_changed()
        for appended_index in [
            appended_index for appended_index in self._appended if appended_index <= index
        ]:
            for pending in self._appended.pop(appended_index).waiters:
                pending.fail(
                    self._commit_unknown(
                        "a snapshot was installed while the write was pending; its outcome is "
                        "unknown"
                    )
                )
        self._notify_applied()
        self._notify_listeners(())

    def stop(self, reason: str) -> None:
        """Stop the replica: fail all waiting calls, and reject new ones."""
        self._stopped = reason
        self._changes.mark_role(self.group)
        self.on_split_changed = lambda: None  # The callback refers to this replica and its view.
        self._durability_waiters.on_leadership_lost()
        self._queue.fail_all(errors.ShuttingDownError(reason))
        unknown = [on_appended.waiters for on_appended in self._appended.values()]
        for waiters in [*unknown, *self._proposed.values()]:
            for pending in waiters:
                pending.fail(errors.CommitUnknownError(reason))
        self._appended.clear()
        self._proposed.clear()
        self._indexes.stop(errors.ShuttingDownError(reason))
        self._notify_listeners(())

    def _notify_listeners(self, effects: tuple[Effect, ...]) -> None:
        for listener in tuple(self._listeners):
            listener(effects)

    def _fail_proposed(self, token: int, error: errors.MailraftError) -> None:
        for pending in self._proposed.pop(token, []):
            pending.fail(error)

    def _notify_applied(self) -> None:
        """Wake the reads that were waiting for the applied index to advance."""
        self._indexes.on_applied(self.applied_index)
        for waiter in self._apply_waiters:
            end_sleep(waiter)


def _to_ms(age_s: float) -> int:
    """Convert an age from seconds to milliseconds, rounding up so that it stays an upper bound."""
    return math.ceil(min(max(age_s, 0.0), 2**31) * 1000)


def _consume_exception(future: asyncio.Future[Any]) -> None:
    """Retrieve the exception of a future that nobody awaits, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
