"""The retry rules of the router and both clients.

This module uses no clock and performs no I/O.

A retry is always safe if the request was not sent, or if the node rejected it without any effect
(NOT_LEADER, NO_LEADER, STALE_ROUTE and similar errors). After COMMIT_UNKNOWN, a lost connection or
an attempt timeout, only idempotent requests are retried: reads, and mutations that have a
request_id. Once the outcome of a mutation is unknown, the call ends with COMMIT_UNKNOWN unless a
later attempt gets a definite result.

A round tries each replica once without waiting, and the pause between rounds grows exponentially. A
retry after an attempt that may have caused work on a server is charged to the retry budget.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import NamedTuple

from mailraft.router.core.failures import LostError, NoAnswerError, UnreachableError
from mailraft.router.core.methods import Duration
from mailraft.router.core.retries import TRY_TIMEOUT_S, Retries
from mailraft.router.core.table import CLUSTER, Place
from mailraft.v1 import error_pb2
from mailraft.wire import errors

LONG_TRY_TIMEOUT_S = 5.0
PAUSE_FIRST_S = 0.02
PAUSE_MAX_S = 0.5
TRIES_MAX = 200
# When the retry budget is exhausted, callers get a random retry delay in this range of
# milliseconds, so that they do not all return at once.
SPENT_RETRY_MS = (200, 1_000)


class Target(enum.Enum):
    LEADER = "the leader of the shard"
    ANY = "any replica, preferably a nearby one with little load"
    EXACT = "the replica that the request names"


class Goal(NamedTuple):
    """The shard and replica that must serve a request, and the properties that govern its
    retries.
    """

    shard: int
    target: Target
    duration: Duration = Duration.SHORT
    mutation: bool = False
    repeatable: bool = True
    replica_id: int = 0
    # If set, one attempt may use the entire deadline, because the write waits for replicas.
    whole_time: bool = False


# After these errors the request had no effect, and another attempt may succeed.
_NOTHING_DONE = (
    errors.NotLeaderError,
    errors.NoLeaderError,
    errors.StaleRouteError,
    errors.ShuttingDownError,
    errors.ReplicaLaggingError,
    errors.DeadlineExceededError,
    errors.ReplyFullError,
    UnreachableError,
)
_FATE_UNKNOWN = (errors.CommitUnknownError, LostError)
# These errors mean that the server did not respond within the timeout of the attempt.
_TOO_LITTLE_TIME = (NoAnswerError, errors.CommitUnknownError, errors.DeadlineExceededError)
# An attempt that had too little time ends with these errors. An earlier rejection is more useful to
# the caller.
_SAY_LESS = (LostError, UnreachableError, errors.DeadlineExceededError)
# These are the labels in the retry metrics for errors that have no reason in the API.
_UNSAID: Mapping[type[errors.MailraftError], str] = {
    UnreachableError: "UNREACHABLE",
    LostError: "LOST",
    NoAnswerError: "NO_ANSWER",
}
# After these errors the server may have done the work, or was too busy to do it.
_COSTLY = (*_FATE_UNKNOWN, errors.DeadlineExceededError, errors.OverloadedError)


def try_timeout_s(goal: Goal, retries: Retries, remaining_s: float, timeouts: int = 0) -> float:
    """Return the timeout of one attempt, which doubles after each attempt with an unknown outcome.

    An attempt at the leader gets a long timeout. It ends early anyway if the connection breaks or
    another node becomes leader, and repeating a request to a leader that is only busy would double
    its work.
    """
    first_s = TRY_TIMEOUT_S
    if goal.target is Target.LEADER or goal.duration is Duration.LONG:
        first_s = max(LONG_TRY_TIMEOUT_S, remaining_s / 2)
    learnt = retries.write_timeout if goal.mutation else retries.read_timeout
    return max(first_s * (1 << timeouts), learnt.timeout_s)


def try_took(goal: Goal, retries: Retries, took_s: float) -> None:
    """Update the adaptive timeout with the latency of a successful attempt.

    Writes that wait for replicas are ignored, because their latency is not typical.
    """
    if not goal.whole_time:
        (retries.write_timeout if goal.mutation else retries.read_timeout).took(took_s)


class Attempts:
    """The history of one request's attempts, which decides whether and where to retry."""

    # These class attributes are the initial values, so a call without retries never sets them.
    count = rounds = 0
    fresher = 0  # This is the id of a replica that is known to be more up to date.
    sent_to_leader = False  # This is set after a replica has responded NOT_LEADER.
    _timeouts = 0
    _timeout_s = TRY_TIMEOUT_S  # This is the timeout of the last attempt.
    _fate_unknown = False
    _refusal: errors.MailraftError | None = None  # This is the last quorum or lag error.

    def __init__(self, goal: Goal, retries: Retries) -> None:
        self.goal = goal
        self.tried: set[str] = set()  # These addresses have been tried in the current round.
        self.chance = retries.chance
        self._retries = retries
        self._timeout = retries.write_timeout if goal.mutation else retries.read_timeout
        retries.budget.earn()

    def timeout_s(self, remaining_s: float) -> float:
        """Return the timeout of the next attempt, given the time that remains until the
        deadline.
        """
        if self.goal.whole_time:
            return remaining_s
        self._timeout_s = try_timeout_s(self.goal, self._retries, remaining_s, self._timeouts)
        return min(remaining_s, self._timeout_s)

    def given(self, timeout_s: float) -> None:
        """Record the timeout of a first attempt that the fast path has already started."""
        self._timeout_s = timeout_s

    def failed(
        self,
        address: str,
        error: errors.MailraftError,
        remaining_s: float,
        others: Callable[[], bool],
    ) -> None:
        """Record a failed attempt.

        Return if a retry is allowed, or raise the call's final error.

        `has_untried` returns whether the current round has another replica to try after `address`.
        """
        self.count += 1
        # The next batch to that node may have space.
        if not isinstance(error, errors.ReplyFullError):
            self.tried.add(address)
        if isinstance(error, _TOO_LITTLE_TIME) and remaining_s > 0 and not self.goal.whole_time:
            self._timeout.missed(self._timeout_s)
        if isinstance(error, _FATE_UNKNOWN):
            self._timeouts += 1
            self._fate_unknown |= self.goal.mutation
        self.sent_to_leader |= isinstance(error, errors.NotLeaderError)
        if isinstance(error.detail, error_pb2.ReplicaLagging):
            self.fresher = error.detail.fresher_replica_id
        if isinstance(error, errors.QuorumUnavailableError | errors.ReplicaLaggingError):
            self._refusal = error
        out_of_time = remaining_s <= 0 or self.count >= TRIES_MAX
        if out_of_time or not self._may_retry(error, others):
            raise self.last(error)
        if isinstance(error, _COSTLY) and not self._retries.budget.spend():
            raise self._spent(error)
        self._retries.reasons[_UNSAID.get(type(error), error.name)] += 1

    def spare(self, choose: Callable[[], Place | None], place: Place) -> Place | None:
        """Choose a second endpoint for a hedged read at `endpoint`, and mark the second one as
        tried.
        """
        self.tried.add(place.address)
        other = choose()
        self.tried.discard(place.address)
        if other is not None:
            self.tried.add(other.address)
        return other

    def next_round(self, error: errors.MailraftError) -> float:
        """Start a new round in which all replicas are tried again, and return the pause before
        it.
        """
        pause_s = min(PAUSE_MAX_S, PAUSE_FIRST_S * 2.0**self.rounds)
        self.rounds += 1
        self.tried.clear()
        if isinstance(error, errors.NotLeaderError) and self.rounds == 1:
            # The leader was tried before another replica named it, so no pause is needed.
            return 0.0
        return pause_s * self.chance.uniform(0.5, 1.0)

    def last(self, error: errors.MailraftError) -> errors.MailraftError:
        """Return the error that the caller gets when the last attempt has failed with `error`."""
        shard = max(0, self.goal.shard)
        # A temporary error does not reveal the outcome of an earlier attempt. A permanent error
        # such as OVER_QUOTA does, because the store remembers its response to each request_id.
        if self._fate_unknown and (error.retryable or isinstance(error, errors.UnavailableError)):
            if isinstance(error, errors.CommitUnknownError):
                return error
            detail = error_pb2.CommitUnknown(shard=shard)
            return errors.CommitUnknownError(
                f"the outcome is unknown; retry with the same request_id: {error.message}",
                detail=detail,
            )
        if self._refusal is not None and isinstance(error, _SAY_LESS):
            return self._refusal
        if isinstance(error, LostError):
            return errors.DeadlineExceededError(error.message)
        if isinstance(error, UnreachableError):
            detail_quorum = error_pb2.QuorumUnavailable(shard=shard, needed=1)
            return errors.QuorumUnavailableError(error.message, detail=detail_quorum)
        return error

    def nowhere(self) -> errors.MailraftError:
        """Return the error for a request for which the cluster map has no suitable replica."""
        goal = self.goal
        if goal.target is Target.EXACT:
            return errors.ReplicaNotFoundError(
                f"shard {goal.shard} has no replica {goal.replica_id} in the cluster map"
            )
        what = "the cluster" if goal.shard == CLUSTER else f"shard {goal.shard}"
        return errors.NoLeaderError(f"the cluster map lists no replica of {what}")

    # ---- internals -------------------------------------------------------------------------------

    def _may_retry(self, error: errors.MailraftError, others: Callable[[], bool]) -> bool:
        if isinstance(error, _FATE_UNKNOWN):
            return self.goal.repeatable
        if isinstance(error, errors.QuorumUnavailableError):
            # Another replica may already lead with a quorum. After one round, the error is final.
            return self.rounds == 0 and others()
        if isinstance(error, errors.OverloadedError):
            # An overloaded leader is not sent more requests, but another replica may have capacity
            # for a read.
            return self.goal.target is Target.ANY and not self.goal.mutation and others()
        return isinstance(error, _NOTHING_DONE)

    def _spent(self, error: errors.MailraftError) -> errors.MailraftError:
        """Return the final error of a call that is not retried because the retry budget is
        exhausted.
        """
        if self._fate_unknown:
            return self.last(error)
        return errors.OverloadedError(
            f"the retry budget is exhausted; the last attempt failed with: {error.message}",
            retry_after_ms=self.chance.randint(*SPENT_RETRY_MS),
        )
