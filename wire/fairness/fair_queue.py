"""The queue that limits the work in service, and shares it among callers and their accounts.

A call needs a seat. While there are too few, the callers take turns, and so do the accounts of each
caller. Two limits apply, and both adapt to the server (seat_limit.py):

- A bulkhead, such as the writes for one node, serves as many calls as it can well within their
  deadlines. A caller who is alone therefore gets large batches, and the whole server.
- While a quiet caller is present, each caller has only the seats that cause almost no queueing. The
  same holds for an account that dominates its caller's load while a quiet account is present.
  A large request needs several of those seats, because each copy of it occupies the event loop.
  The further seats count only against other large requests. An account's calls keep their order.

A call is refused only because of its own caller's queue. Only the thread of the event loop may use
a queue. See docs/design/requests.md.

These rules were rejected, because they gained nothing or did harm in a simulation or a cluster:

- Starting with 64 seats, and doubling them while there is little delay. The delay shows a round
  late, so some calls started and then expired.
- Refusing earlier while the queue for seats grows. No more calls succeeded, and short peaks that
  the server could have served were refused.
- Reading eight times as many requests at once. Fewer calls succeeded on a saturated router.
- Remembering that a quiet caller has recently been busy. Its protection already ends when its next
  burst begins.
- Removing at most half of the seats at once. It made no difference.
- Delaying the refusal of an unread call until shortly before its deadline. A quiet caller gained
  little, and far fewer of the busy caller's calls succeeded.
- Handling fewer gRPC events in one iteration of the event loop, or leaving a busy caller two seats.
  Beside a caller whose calls expire, a quiet one was no faster.
- Estimating every wait from the recent rate of the queue. That rate falls during a failover, so
  calls were refused that the new leader could have served.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from operator import attrgetter
from types import TracebackType
from typing import Final

from mailraft.wire import errors
from mailraft.wire.fairness.queue_trend import QueueTrend
from mailraft.wire.fairness.seat_limit import PROBE_MIN_S, Baseline, SeatLimit
from mailraft.wire.fairness.usage import CallTotals, DecayingCount, UsageLedger, process_usage

BULKHEAD_SEATS_MIN: Final = 32
# The calls in service may delay each other by this fraction of their time, up to the maximum.
BULKHEAD_DELAY_FRACTION: Final = 1 / 8
BULKHEAD_DELAY_MAX_S: Final = 1.0

# A caller or an account is quiet if another has this many times as many calls.
QUIET_RATIO: Final = 8
QUIET_S: Final = 5.0  # It is protected for this long after each of its calls.
BUSY_SEATS_MIN: Final = 6
BUSY_DELAY_S: Final = 0.002
# A call needs a further seat of its caller for this many bytes, up to BUSY_SEATS_MIN seats in all.
SEAT_BYTES: Final = 512 * 1024
# A dominant account fills all seats of its caller, so the quiet accounts share this many more.
QUIET_ACCOUNT_SEATS: Final = 2
# A smaller share is normal for the most active account of a service.
DOMINANT_ACCOUNT_SHARE: Final = 1 / 4

# A call may wait for this fraction of its time, so a burst that can be served in time is served.
WAIT_FRACTION: Final = 0.8
# A call that has used this fraction has missed its deadline, or very nearly.
MISSED_FRACTION: Final = 0.9
# A queue is overloaded once this many of its calls have missed their deadline or waited in vain.
MISSES_MIN: Final = 8
# It then refuses the calls that would wait for the first fraction, or end after the second.
OVERLOADED_WAIT_FRACTION: Final = 0.4
OVERLOADED_END_FRACTION: Final = 0.75
OVERLOADED_S: Final = 5.0
# Once calls wait for this fraction of their time, a further one that would wait in vain is refused
# at once. Until then, the rate of the queue says too little, as in a burst or a failover.
STANDING_WAIT_FRACTION: Final = 0.2
# An unread refusal prolongs the overload only by this time, so a later burst is served again.
UNREAD_OVERLOADED_S: Final = 0.25

RETRY_AFTER_MIN_MS: Final = 100
RETRY_AFTER_MAX_MS: Final = 5_000
# Idle callers, bulkheads and kinds are forgotten when there are this many.
TRACKED_MAX: Final = 1_024


class _Flow:
    """The calls of a caller or of one of its accounts.

    `demand` and `running` count calls, and `wanted_seats` and `held_seats` count their seats. The
    first of each pair includes the waiting calls.
    """

    __slots__ = ("demand", "held_seats", "limit", "name", "running", "wanted_seats")

    def __init__(self, name: str) -> None:
        self.name = name
        self.demand = 0
        self.running = 0
        self.wanted_seats = 0
        self.held_seats = 0
        self.limit: SeatLimit | None = None  # It exists while a quiet flow needs protection.

    def count_used_seats(self, width: int) -> int:
        """Return the seats that are unavailable to a call which needs `width` of them."""
        return self.running if width == 1 else self.held_seats

    def has_capacity(self, width: int, now_s: float, extra_seats: int = 0) -> bool:
        if self.limit is None:
            self.limit = SeatLimit(BUSY_SEATS_MIN, now_s)
        return self.limit.has_capacity(self.count_used_seats(width) - extra_seats, now_s)


class _Rivals:
    """Notices a flow that is much quieter than the busiest of its kind."""

    __slots__ = ("_protected", "busiest", "protect_until_s")

    def __init__(self) -> None:
        self.busiest = _Flow("")
        self._protected: _Flow | None = None
        self.protect_until_s = -math.inf

    def is_quiet(self, flow: _Flow) -> bool:
        """Compare a flow that has just received a call with the busiest one."""
        if flow.wanted_seats > self.busiest.wanted_seats:
            self.busiest = flow
        if flow.demand * QUIET_RATIO <= self.busiest.wanted_seats:
            return True
        if flow is self._protected and flow.demand >= QUIET_RATIO:
            self.protect_until_s = -math.inf  # Its first calls were the start of a burst.
        return False

    def protect(self, flow: _Flow, now_s: float) -> None:
        self._protected = flow
        self.protect_until_s = now_s + QUIET_S


class _Bulkhead:
    __slots__ = ("baselines", "demand", "duration_s", "limit", "running")

    def __init__(self, now_s: float) -> None:
        self.duration_s = 0.0  # This is a moving average of the successful calls.
        self.demand = 0
        self.running = 0
        self.limit = SeatLimit(BULKHEAD_SEATS_MIN, now_s)
        self.baselines: dict[str, Baseline] = {}

    def find_baseline(self, kind: str) -> Baseline:
        baseline = self.baselines.get(kind)
        if baseline is None:
            if len(self.baselines) >= TRACKED_MAX:
                self.baselines.clear()
            baseline = self.baselines[kind] = Baseline()
        return baseline


class _Backlog:
    """The waiting calls of one caller in one bulkhead, by account in the order of their turns."""

    __slots__ = (
        "by_account",
        "count",
        "last_wait_s",
        "misses",
        "misses_until_s",
        "overloaded_until_s",
        "starts",
    )

    def __init__(self) -> None:
        self.by_account: OrderedDict[_Flow, OrderedDict[Seat, None]] = OrderedDict()
        self.count = 0
        self.last_wait_s = 0.0  # The call that started last has waited for this long.
        self.misses = 0
        self.misses_until_s = -math.inf
        self.overloaded_until_s = -math.inf
        self.starts = DecayingCount()

    def estimate_wait_s(self, account: _Flow, now_s: float) -> float:
        """Return the time that the calls need whose turn comes before an account's next one."""
        own = len(self.by_account.get(account, ()))
        others = len(self.by_account) - bool(own)
        ahead = min(self.count, own + (own + 1) * others)
        return ahead / max(self.starts.measure_rate(now_s), 0.001)


class _Caller(_Flow):
    __slots__ = (
        "accounts",
        "backlogs",
        "is_relay",
        "overloaded_until_s",
        "read_trend",
        "rivals",
        "totals",
        "turns",
    )

    def __init__(self, name: str, totals: CallTotals) -> None:
        super().__init__(name)
        self.totals = totals
        self.accounts: dict[str, _Flow] = {}
        self.backlogs: dict[_Bulkhead, _Backlog] = {}
        self.turns: OrderedDict[_Bulkhead, _Backlog] = OrderedDict()  # These have waiting calls.
        self.read_trend = QueueTrend()  # This describes the calls that have not been read yet.
        self.rivals = _Rivals()
        self.is_relay = False
        self.overloaded_until_s = -math.inf

    def find_backlog(self, bulkhead: _Bulkhead) -> _Backlog:
        backlog = self.backlogs.get(bulkhead)
        if backlog is None:
            backlog = self.backlogs[bulkhead] = _Backlog()
        return backlog

    def is_dominated_by(self, account: _Flow) -> bool:
        return account.demand > DOMINANT_ACCOUNT_SHARE * self.demand

    def prolong_overload(self, now_s: float) -> None:
        self.overloaded_until_s = max(self.overloaded_until_s, now_s + UNREAD_OVERLOADED_S)

    def record_miss(self, bulkhead: _Bulkhead, now_s: float) -> None:
        """Count a missed deadline or a refusal. A queue stays overloaded while those continue."""
        backlog = self.find_backlog(bulkhead)
        backlog.misses = backlog.misses + 1 if now_s < backlog.misses_until_s else 1
        backlog.misses_until_s = now_s + OVERLOADED_S
        if backlog.misses >= MISSES_MIN:
            backlog.overloaded_until_s = backlog.misses_until_s
            self.overloaded_until_s = backlog.misses_until_s


class Seat:
    """The place of one call, first in the queue and then in service."""

    __slots__ = (
        "_queue",
        "account",
        "arrival_s",
        "budget_s",
        "bulkhead",
        "caller",
        "granted",
        "is_quiet",
        "kind",
        "started_s",
        "timer",
        "width",
    )

    def __init__(
        self,
        queue: FairQueue,
        caller: _Caller,
        account: _Flow,
        bulkhead: _Bulkhead,
        kind: str,
        budget_s: float,
        width: int,
        now_s: float,
    ) -> None:
        self._queue: FairQueue | None = queue
        self.caller = caller
        self.account = account
        self.bulkhead = bulkhead
        self.kind = kind
        self.budget_s = budget_s
        self.width = width  # The call needs this many seats of its caller and of its account.
        self.arrival_s = now_s
        self.is_quiet = False  # Another caller has many times as many calls.
        self.started_s: float | None = None
        self.granted: asyncio.Future[errors.OverloadedError | None] | None = None
        self.timer: asyncio.TimerHandle | None = None

    async def wait(self) -> None:
        """Wait for the call's turn. The seat is released if this raises OverloadedError."""
        if self.granted is None:
            return
        try:
            refusal = await self.granted
        except BaseException:
            self.release(succeeded=False)
            raise
        if refusal is not None:
            raise refusal

    def release(self, *, succeeded: bool = True) -> None:
        """Leave the queue or the service. Further calls of this method have no effect.

        Only a call that has succeeded shows how long its kind of work takes.
        """
        queue = self._queue
        if queue is not None:
            self._queue = None
            queue._release(self, succeeded)

    async def __aenter__(self) -> Seat:
        await self.wait()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.release(succeeded=error is None)


class FairQueue:
    """Grants seats to calls. `now` is a monotonic clock in seconds."""

    def __init__(
        self, *, now: Callable[[], float] = time.monotonic, usage: UsageLedger = process_usage
    ) -> None:
        self._usage = usage
        self._now = now
        self._callers: dict[str, _Caller] = {}
        self._turns: OrderedDict[_Caller, None] = OrderedDict()  # These have waiting calls.
        self._bulkheads: dict[Hashable, _Bulkhead] = {}
        self._rivals = _Rivals()
        self._probe_timer: asyncio.TimerHandle | None = None

    def admit(
        self,
        caller: str,
        account: str,
        kind: str,
        budget_s: float,
        resource: Hashable = None,
        *,
        is_relay: bool = False,
        size_bytes: int = 0,
    ) -> Seat:
        """Take a seat or a place in the queue, to be used at once in `async with`.

        `account` is "" for work that belongs to no account. Calls of one `kind` take a similar
        time. `budget_s` is the time for which the caller waits; with infinity, the call is never
        refused. Each `resource` on which calls can wait has a bulkhead, with seats of its own.
        A relay passes on the calls of others from a fair queue of its own, so it keeps its seats
        beside a quiet caller. `size_bytes` is the size of the request.

        Raises OverloadedError if the caller's own queue is too long.
        """
        now_s = self._now()
        owner = self._callers.get(caller) or self._add_caller(caller)
        owner.is_relay = is_relay
        flow = owner.accounts.get(account)
        if flow is None:
            flow = owner.accounts[account] = _Flow(account)
        bulkhead = self._bulkheads.get(resource) or self._add_bulkhead(resource, now_s)
        width = min(1 + size_bytes // SEAT_BYTES, BUSY_SEATS_MIN)
        seat = Seat(self, owner, flow, bulkhead, kind, budget_s, width, now_s)
        for each in (owner, flow):
            each.demand += 1
            each.wanted_seats += width
        bulkhead.demand += 1
        # Polling belongs to no account, and nobody waits for it.
        is_quiet_account = bool(account) and owner.rivals.is_quiet(flow)
        if is_quiet_account:
            owner.rivals.protect(flow, now_s)
        seat.is_quiet = self._is_quiet(owner, flow, now_s)
        backlog = owner.backlogs.get(bulkhead)
        if backlog is not None and now_s < backlog.overloaded_until_s and _is_late(seat, now_s):
            raise self._refuse(seat, backlog, bulkhead.duration_s)
        has_extra_seats = is_quiet_account and owner.is_dominated_by(owner.rivals.busiest)
        extra_seats = QUIET_ACCOUNT_SEATS if has_extra_seats else 0
        if seat.is_quiet or self._may_start_at_once(seat, now_s, extra_seats):
            self._start(seat, now_s)
        else:
            self._enqueue(seat, now_s)
        return seat

    async def acquire(
        self,
        caller: str,
        account: str,
        kind: str,
        budget_s: float,
        resource: Hashable = None,
        *,
        size_bytes: int = 0,
    ) -> Seat:
        """Wait for a seat, which the caller must release. See `admit`."""
        seat = self.admit(caller, account, kind, budget_s, resource, size_bytes=size_bytes)
        await seat.wait()
        return seat

    def record_read_wait(
        self, caller: str, wait_s: float, budget_s: float, *, unread_before: int, unread: int
    ) -> None:
        """Record how long a call has waited to be read, and its caller's unread calls then and now.

        A saturated event loop reads slowly, so the calls queue there instead of here.
        """
        owner = self._callers.get(caller) or self._add_caller(caller)
        length = unread + owner.demand
        owner.read_trend.record_wait(wait_s, budget_s, length)
        next_wait_s = wait_s * unread / max(unread_before, 1)
        is_too_long = next_wait_s > OVERLOADED_WAIT_FRACTION * budget_s
        if is_too_long and owner.read_trend.is_growing(length):
            owner.prolong_overload(self._now())

    def record_unread_refusal(self, caller: str) -> None:
        """Count a call that was refused only because its caller `is_overloaded`."""
        owner = self._callers[caller]
        now_s = self._now()
        owner.prolong_overload(now_s)
        self._usage.record_refusal(owner.totals, "", now_s)

    def record_refusal(self, caller: str, account: str = "") -> None:
        """Count a call that another limit than this queue has refused."""
        self._usage.record_refusal(self._usage.find_totals(caller), account, self._now())

    def is_overloaded(self, caller: str) -> bool:
        """Return whether calls of a caller have recently been refused or missed their deadlines."""
        owner = self._callers.get(caller)
        return owner is not None and self._now() < owner.overloaded_until_s

    def get_seat_limit(self, caller: str) -> float:
        """Return the seats that a caller has beside a quiet one, or infinity if there is none."""
        owner = self._callers.get(caller)
        is_protecting = self._now() < self._rivals.protect_until_s
        if owner is None or owner.limit is None or not is_protecting:
            return math.inf
        return owner.limit.seats

    def has_backlog(self, caller: str) -> bool:
        """Return whether any call of a caller is waiting."""
        owner = self._callers.get(caller)
        return owner is not None and bool(owner.turns)

    def count_calls(self) -> dict[tuple[str, str], tuple[int, int]]:
        """Return the running and the waiting calls by caller and account."""
        return {
            (caller.name, each.name): (each.running, each.demand - each.running)
            for caller in list(self._callers.values())
            for each in list(caller.accounts.values())
        }

    # ---- who may start ---------------------------------------------------------------------------

    def _is_quiet(self, caller: _Caller, account: _Flow, now_s: float) -> bool:
        """Protect a quiet caller, and return whether it is quiet."""
        if not self._rivals.is_quiet(caller):
            return False
        if account.name:
            self._rivals.protect(caller, now_s)
        return not caller.turns

    def _may_start_at_once(self, seat: Seat, now_s: float, extra_seats: int) -> bool:
        backlog = seat.caller.turns.get(seat.bulkhead)
        return (
            (backlog is None or seat.account not in backlog.by_account)
            and seat.bulkhead.limit.has_capacity(seat.bulkhead.running, now_s)
            and self._has_caller_capacity(seat.caller, seat.width, now_s, extra_seats)
            and self._has_account_capacity(seat, now_s)
        )

    def _has_caller_capacity(
        self, caller: _Caller, width: int, now_s: float, extra_seats: int = 0
    ) -> bool:
        if now_s < self._rivals.protect_until_s and not caller.is_relay:
            return caller.has_capacity(width, now_s, extra_seats)
        caller.limit = None
        return True

    def _has_account_capacity(self, seat: Seat, now_s: float) -> bool:
        caller = seat.caller
        account = seat.account
        is_protecting = now_s < caller.rivals.protect_until_s
        if is_protecting and account.name and caller.is_dominated_by(account):
            return account.has_capacity(seat.width, now_s)
        account.limit = None
        return True

    def _start(self, seat: Seat, now_s: float) -> None:
        seat.started_s = now_s
        seat.caller.totals.running += 1
        if backlog := seat.caller.backlogs.get(seat.bulkhead):
            backlog.starts.add(1.0, now_s)
            backlog.last_wait_s = now_s - seat.arrival_s
        seat.bulkhead.limit.record_start(seat.bulkhead.running, now_s)
        seat.bulkhead.running += 1
        for each in (seat.caller, seat.account):
            if each.limit is not None:
                each.limit.record_start(each.count_used_seats(seat.width), now_s)
            each.running += 1
            each.held_seats += seat.width

    # ---- waiting ---------------------------------------------------------------------------------

    def _enqueue(self, seat: Seat, now_s: float) -> None:
        caller = seat.caller
        backlog = caller.find_backlog(seat.bulkhead)
        is_overloaded = now_s < backlog.overloaded_until_s
        if is_overloaded or _is_standing(seat, backlog):
            wait_s = backlog.estimate_wait_s(seat.account, now_s)
            fraction = OVERLOADED_WAIT_FRACTION if is_overloaded else WAIT_FRACTION
            if wait_s > fraction * seat.budget_s:
                raise self._refuse(seat, backlog, wait_s)
        loop = asyncio.get_running_loop()
        seat.granted = loop.create_future()
        if seat.budget_s < math.inf:
            seat.timer = loop.call_later(WAIT_FRACTION * seat.budget_s, self._expire, seat, backlog)
        backlog.by_account.setdefault(seat.account, OrderedDict())[seat] = None
        backlog.count += 1
        caller.totals.waiting += 1
        caller.turns.setdefault(seat.bulkhead, backlog)
        self._turns.setdefault(caller)
        if self._probe_timer is None:
            self._probe_timer = loop.call_later(PROBE_MIN_S, self._probe)

    def _expire(self, seat: Seat, backlog: _Backlog) -> None:
        assert seat.granted is not None
        if not seat.granted.done():
            seat.granted.set_result(self._refuse(seat, backlog, self._now() - seat.arrival_s))

    def _refuse(self, seat: Seat, backlog: _Backlog, wait_s: float) -> errors.OverloadedError:
        now_s = self._now()
        seat.caller.record_miss(seat.bulkhead, now_s)
        self._usage.record_refusal(seat.caller.totals, seat.account.name, now_s)
        seat.release(succeeded=False)
        return errors.OverloadedError(
            "the server is overloaded, so this call would miss its deadline "
            f"(waiting calls of this caller: {backlog.count})",
            retry_after_ms=compute_retry_delay_ms(wait_s),
        )

    def _dequeue(self, seat: Seat) -> None:
        if seat.timer is not None:
            seat.timer.cancel()
            seat.timer = None
        caller = seat.caller
        backlog = caller.turns[seat.bulkhead]
        waiting = backlog.by_account[seat.account]
        del waiting[seat]
        backlog.count -= 1
        caller.totals.waiting -= 1
        if not waiting:
            del backlog.by_account[seat.account]
        if not backlog.count:
            del caller.turns[seat.bulkhead]
        if not caller.turns:
            del self._turns[caller]

    def _probe(self) -> None:
        """Use the seats that limits add when no call ends, for the accounts that have fewest."""
        self._probe_timer = None
        for caller in self._turns:
            for backlog in caller.turns.values():
                account = min(backlog.by_account, key=attrgetter("running"))
                backlog.by_account.move_to_end(account, last=False)
        self._grant(self._now())
        if self._turns:
            self._probe_timer = asyncio.get_running_loop().call_later(PROBE_MIN_S, self._probe)

    def _grant(self, now_s: float) -> None:
        """Start waiting calls, one caller after the other, until no seat is free."""
        while (seat := self._take_turn(now_s)) is not None:
            assert seat.granted is not None
            backlog = seat.caller.turns[seat.bulkhead]
            if seat.granted.cancelled():
                seat.release(succeeded=False)
            elif now_s < backlog.overloaded_until_s and _is_late(seat, now_s):
                self._expire(seat, backlog)
            else:
                self._dequeue(seat)
                self._start(seat, now_s)
                seat.granted.set_result(None)

    def _take_turn(self, now_s: float) -> Seat | None:
        """Return the next call that has a seat, and end the turn of its caller and account."""
        for caller in self._turns:
            if not self._has_caller_capacity(caller, 1, now_s):
                continue
            for bulkhead, backlog in caller.turns.items():
                if not bulkhead.limit.has_capacity(bulkhead.running, now_s):
                    continue
                for account, waiting in backlog.by_account.items():
                    seat = next(iter(waiting))
                    if not self._has_caller_capacity(caller, seat.width, now_s):
                        continue
                    if self._has_account_capacity(seat, now_s):
                        self._turns.move_to_end(caller)
                        caller.turns.move_to_end(bulkhead)
                        backlog.by_account.move_to_end(account)
                        return seat
        return None

    # ---- leaving ---------------------------------------------------------------------------------

    def _release(self, seat: Seat, succeeded: bool) -> None:
        caller = seat.caller
        now_s = self._now()
        if seat.started_s is not None:
            self._finish(seat, seat.started_s, now_s, succeeded)
        elif seat.granted is not None:
            self._dequeue(seat)
        if now_s - seat.arrival_s > MISSED_FRACTION * seat.budget_s:
            caller.record_miss(seat.bulkhead, now_s)
        seat.bulkhead.demand -= 1
        for each in (caller, seat.account):
            each.demand -= 1
            each.wanted_seats -= seat.width
        if not seat.account.demand:
            del caller.accounts[seat.account.name]
        if not caller.demand and caller.backlogs:
            caller.backlogs.clear()
        if self._turns and seat.started_s is not None:
            self._grant(now_s)

    def _finish(self, seat: Seat, started_s: float, now_s: float, succeeded: bool) -> None:
        duration_s = now_s - started_s
        totals = seat.caller.totals
        totals.running -= 1
        totals.calls += 1
        totals.wait_s += started_s - seat.arrival_s
        totals.service_s += duration_s
        baseline = seat.bulkhead.find_baseline(seat.kind)
        if succeeded:
            baseline.record(duration_s, now_s)
            seat.bulkhead.duration_s += (
                min(duration_s, BULKHEAD_DELAY_MAX_S) - seat.bulkhead.duration_s
            ) / 16
        bulkhead_target_s = min(BULKHEAD_DELAY_FRACTION * seat.budget_s, BULKHEAD_DELAY_MAX_S)
        delay_s = duration_s - baseline.duration_s
        # A quick failure did less work than a success, so it does not show that there is capacity.
        is_sample = succeeded or delay_s > bulkhead_target_s
        bulkhead = seat.bulkhead
        if is_sample:
            bulkhead.limit.record_end(
                bulkhead.running, started_s, now_s, delay_s, bulkhead_target_s
            )
        bulkhead.running -= 1
        for each in (seat.caller, seat.account):
            if is_sample and each.limit is not None:
                each.limit.record_end(each.held_seats, started_s, now_s, delay_s, BUSY_DELAY_S)
            each.running -= 1
            each.held_seats -= seat.width

    def _add_caller(self, name: str) -> _Caller:
        if len(self._callers) >= TRACKED_MAX and not len(self._callers) % TRACKED_MAX:
            self._callers = {key: each for key, each in self._callers.items() if each.demand}
        caller = self._callers[name] = _Caller(name, self._usage.find_totals(name))
        return caller

    def _add_bulkhead(self, key: Hashable, now_s: float) -> _Bulkhead:
        if len(self._bulkheads) >= TRACKED_MAX and not len(self._bulkheads) % TRACKED_MAX:
            self._bulkheads = {name: each for name, each in self._bulkheads.items() if each.demand}
        bulkhead = self._bulkheads[key] = _Bulkhead(now_s)
        return bulkhead


def _is_standing(seat: Seat, backlog: _Backlog) -> bool:
    """Return whether calls wait for long, and not merely because the service has paused."""
    if backlog.last_wait_s <= STANDING_WAIT_FRACTION * seat.budget_s:
        return False
    # Few calls start during a failover, so their rate says nothing about the time after it.
    baseline = seat.bulkhead.find_baseline(seat.kind)
    drain_s = backlog.count * baseline.duration_s / max(seat.bulkhead.running, 1)
    return drain_s > WAIT_FRACTION * seat.budget_s


def _is_late(seat: Seat, now_s: float) -> bool:
    """Return whether a call would probably end in the last quarter of its time, or after it.

    Serving such calls would keep all of an overloaded caller's calls near their deadline.
    """
    # Only calls in service can show that the average duration has fallen again.
    duration_s = seat.bulkhead.duration_s if seat.bulkhead.running else 0.0
    expected_s = now_s - seat.arrival_s + duration_s
    return expected_s > OVERLOADED_END_FRACTION * seat.budget_s


def compute_retry_delay_ms(wait_s: float) -> int:
    """Return a retry delay for a given wait, with jitter so that callers do not retry together."""
    minimum_ms = min(max(wait_s * 1000, RETRY_AFTER_MIN_MS), RETRY_AFTER_MAX_MS)
    return round(minimum_ms * random.uniform(1.0, 2.0))
