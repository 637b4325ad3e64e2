"""One request on its way to the node that answers it: what to do next.

A Call does no I/O. A driver does what it says and reports the outcome. There are two: for asyncio
(mailraft.router.aio.dispatch), and for threads and greenlets (mailraft.router.blocking.dispatch).

    call = Call(balancer, goal, end_s)
    while True:
        match call.next():            # raises what the caller shall see
            case Ask():               # send it there, then call.answered() or call.failed(error)
            case Wait():              # sleep
            case FetchMap():          # have a newer cluster map, if there is one
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from mailraft.router.core.attempts import Attempts, Goal, Target, try_timeout_s
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.table import Place
from mailraft.v1 import error_pb2
from mailraft.wire import errors

# A leader is silent after this: longer than a commit takes, not than an election. Followers hold
# one after 0.4 s without a beat, so it is over long before a call's time is.
SILENT_S = 0.4


class Ask(NamedTuple):
    """Send the request to this node, and give it so long.

    patience_s: without an answer by then something is done meanwhile. The peers of a silent leader
    are asked who leads, and the try ends once another does (`peers` and `replaced` of the routing
    table). A slow read is asked of a `second` replica as well. None: just wait.
    """

    place: Place
    timeout_s: float
    patience_s: float | None


class Wait(NamedTuple):
    """All replicas have been asked: let some time pass before the next round."""

    pause_s: float


class FetchMap(NamedTuple):
    """The cluster map is old: take a newer one, if it comes in time."""

    timeout_s: float


Step = Ask | Wait | FetchMap


class Call:
    """One request, from its first try to its answer.

    end_s: its deadline, on the clock of the balancer. hedged: its kind, if it is a read that may be
    asked of a second replica. stream: the answer to a try is the beginning of a stream, and nothing
    is done while that is waited for.
    """

    def __init__(
        self,
        balancer: Balancer,
        goal: Goal,
        end_s: float,
        *,
        hedged: Hashable = None,
        stream: bool = False,
    ) -> None:
        self.goal, self.end_s, self.hedged = goal, end_s, hedged
        self._balancer, self._stream = balancer, stream
        self._attempts = Attempts(goal, balancer.retries)
        self._place: Place | None = None  # of the last try
        self._began_s = 0.0
        self._error: errors.MailraftError | None = None
        self._epoch = balancer.table.epoch  # of the map by which replicas were tried
        self._map_is_old = False  # says a node

    def next(self) -> Step:
        """What to do now. Raises the error of the last try when the time is over, and when the
        cluster map has no place for the request.
        """
        attempts, balancer = self._attempts, self._balancer
        now_s = balancer.now()
        if self._error is not None:
            if now_s >= self.end_s:
                raise attempts.last(self._error)
            if self._map_is_old:
                self._map_is_old = False
                return FetchMap(self.end_s - now_s)
            if self._epoch != balancer.table.epoch:
                self._epoch = balancer.table.epoch
                attempts.tried.clear()
        place = balancer.choose(attempts)
        if place is None:
            if self._error is None or not attempts.tried:
                raise attempts.nowhere()
            pause_s = attempts.next_round(self._error)
            if pause_s:
                return Wait(min(pause_s, self.end_s - now_s))
            return self.next()
        self._place, self._began_s = place, now_s
        return Ask(place, attempts.timeout_s(max(0.0, self.end_s - now_s)), self._patience_s())

    def adopt(self, ask: Ask, began_s: float, epoch: int) -> Ask:
        """In place of the first `next`: a try that is under way, at a place that was chosen by the
        map of that epoch. The same, with the patience that is left.
        """
        self._place, self._began_s, self._epoch = ask.place, began_s, epoch
        self._attempts.given(ask.timeout_s)
        if ask.patience_s is None:
            return ask
        return ask._replace(patience_s=max(0.0, began_s + ask.patience_s - self._balancer.now()))

    def answered(self) -> None:
        """The last try was."""
        assert self._place is not None
        took_s = self._balancer.now() - self._began_s
        self._balancer.answered(self.goal, self._place, took_s, self._hedged_now())

    def failed(self, error: errors.MailraftError) -> None:
        """The last try did. Raises what the caller shall see if there may not be another."""
        attempts, balancer = self._attempts, self._balancer
        assert self._place is not None
        self._error = error
        address, left_s = self._place.address, self.end_s - balancer.now()
        attempts.failed(address, error, left_s, lambda: balancer.choose(attempts) is not None)
        balancer.failed(self.goal.shard, address, error)
        if isinstance(error, errors.StaleRouteError):
            balancer.stale_routes += 1
            epoch = error.detail.epoch if isinstance(error.detail, error_pb2.StaleRoute) else 0
            self._map_is_old = not epoch or epoch > balancer.table.epoch

    def second(self) -> Ask | None:
        """Another replica to ask, since the one of the last try takes long; None if there is none,
        or if too many reads are asked twice.
        """
        balancer, attempts = self._balancer, self._attempts
        assert self._place is not None
        place = attempts.spare(lambda: balancer.choose(attempts), self._place)
        if place is None or not balancer.hedging.budget.spend():
            return None
        return Ask(place, attempts.timeout_s(max(0.0, self.end_s - balancer.now())), None)

    def _patience_s(self) -> float | None:
        return None if self._stream else patience_s(self._balancer, self.goal, self._hedged_now())

    def _hedged_now(self) -> Hashable:
        """Only a first try is."""
        return self.hedged if self._error is None else None


def patience_s(balancer: Balancer, goal: Goal, hedged: Hashable) -> float | None:
    """Of a try that begins now, as Ask has it."""
    if goal.target is Target.LEADER:
        return SILENT_S
    return None if hedged is None else balancer.hedging.after_s(hedged)


def plan_first_attempt(
    balancer: Balancer, goal: Goal, remaining_s: float, hedged: Hashable
) -> Ask | None:
    """Return the first step that a new RoutedCall would take, without creating the call.

    Return None if the choice is not trivial: the leader is unknown, or a node has failed recently.
    """
    place = balancer.first(goal)
    if place is None:
        return None
    timeout_s = remaining_s if remaining_s > 0 else 0.0
    if not goal.whole_time:
        timeout_s = min(timeout_s, try_timeout_s(goal, balancer.retries, timeout_s))
    # The generated constructor of a NamedTuple is a Python function, and this runs for every call.
    return tuple.__new__(Ask, (place, timeout_s, patience_s(balancer, goal, hedged)))
