"""The state machine of one request, which prescribes each step until the request ends.

A RoutedCall performs no I/O. A driver executes each step and reports the outcome. There is one
driver for asyncio (mailraft.router.aio.dispatch) and one for threads and greenlets
(mailraft.router.blocking.dispatch).

    call = RoutedCall(balancer, destination, end_s)
    while True:
        match call.next_step():  # This raises the final error of a failed call.
            case AttemptPlan():  # Send, then call record_success() or record_failure(error).
            case Backoff():      # Sleep.
            case FetchMap():     # Refresh the cluster map.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from mailraft.router.core.attempts import Attempts, Goal, Target, try_timeout_s
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.table import Place
from mailraft.v1 import error_pb2
from mailraft.wire import errors

# A leader counts as silent after this time, which is longer than a commit takes. Followers start an
# election after 0.4 s without a heartbeat, so a new leader is known long before a call's deadline.
SILENT_S = 0.4


class Ask(NamedTuple):
    """The step that instructs a driver to send the request to `endpoint` with the given timeout.

    If no response has arrived after `slow_after_s`, the driver acts while it keeps waiting. For a
    leader, it probes the other voters and abandons the attempt once another node leads. For a read,
    it sends a hedged attempt to a second replica. With None, the driver only waits.
    """

    place: Place
    timeout_s: float
    patience_s: float | None


class Wait(NamedTuple):
    """The step that instructs a driver to sleep, because all replicas were tried in this round."""

    pause_s: float


class FetchMap(NamedTuple):
    """The step that instructs a driver to refresh the stale cluster map, within `timeout_s`."""

    timeout_s: float


Step = Ask | Wait | FetchMap


class Call:
    """The routing and retry state of one request, from its first attempt to its result.

    Args:
        balancer: The routing state that all calls share.
        destination: The shard and replica that must serve the request.
        end_s: The deadline, on the balancer's clock.
        hedge_key: The kind of read, if it may also be sent to a second replica; otherwise None.
        stream: True if an attempt opens a stream. Such attempts cause no hedging or probing.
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
        self._place: Place | None = None  # The last attempt went to this endpoint.
        self._began_s = 0.0
        self._error: errors.MailraftError | None = None
        self._epoch = balancer.table.epoch  # The current round uses the map of this epoch.
        self._map_is_old = False  # This is set when a node reports a newer map.

    def next(self) -> Step:
        """Return the next step for the driver.

        Raise the call's final error if the deadline has expired, or if the cluster map has no
        replica for the request.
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
        """Adopt a first attempt that is already in flight, instead of calling `next_step`.

        `epoch` is that of the cluster map with which the endpoint was chosen. Return the same plan,
        with `slow_after_s` reduced by the time that has passed.
        """
        self._place, self._began_s, self._epoch = ask.place, began_s, epoch
        self._attempts.given(ask.timeout_s)
        if ask.patience_s is None:
            return ask
        return ask._replace(patience_s=max(0.0, began_s + ask.patience_s - self._balancer.now()))

    def answered(self) -> None:
        """Record that the last attempt succeeded."""
        assert self._place is not None
        took_s = self._balancer.now() - self._began_s
        self._balancer.answered(self.goal, self._place, took_s, self._hedged_now())

    def failed(self, error: errors.MailraftError) -> None:
        """Record that the last attempt failed, and raise the final error if no retry is allowed."""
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
        """Return a plan for sending a slow read to a second replica.

        Return None if no other replica is available or the hedging budget is exhausted.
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
        """Return the hedge key during the first attempt, and None afterwards: retries are not
        hedged.
        """
        return self.hedged if self._error is None else None


def patience_s(balancer: Balancer, goal: Goal, hedged: Hashable) -> float | None:
    """Return the time after which a new attempt counts as slow, or None if it never does."""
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
