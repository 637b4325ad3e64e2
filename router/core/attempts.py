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

from mailraft.router.core.failures import (
    AttemptTimeoutError,
    ConnectFailedError,
    LostError,
    SilentNodeError,
)
from mailraft.router.core.methods import Duration
from mailraft.router.core.retries import ATTEMPT_TIMEOUT_S, AdaptiveTimeout, RetryState
from mailraft.router.core.table import CLUSTER, Endpoint
from mailraft.v1 import error_pb2
from mailraft.wire import errors
from mailraft.wire.deadlines import RESUME_AT_KEY

LONG_ATTEMPT_TIMEOUT_S = 5.0
# Once a replica has reported that the majority is down, a default read waits only this long for
# each of the others.
OUTAGE_ATTEMPT_TIMEOUT_S = 0.25
PAUSE_FIRST_S = 0.02
PAUSE_MAX_S = 0.5
# The map follows the commit of a split within moments, so the first rounds after STALE_ROUTE have
# shorter pauses.
STALE_ROUTE_PAUSE_MAX_S, STALE_ROUTE_ROUNDS = 0.1, 16
ATTEMPTS_MAX = 200
RESUME_MIN_S = 0.3  # With less time than this, unfinished work is not resumed.
# When the retry budget is exhausted, callers get a random retry delay in this range of
# milliseconds, so that they do not all return at once.
BUDGET_EXHAUSTED_RETRY_MS = (200, 1_000)


class ReplicaTarget(enum.Enum):
    LEADER = "the leader of the shard"
    ANY = "any replica, preferably a nearby one with little load"
    EXACT = "the replica that the request names"


class Destination(NamedTuple):
    """The shard and replica that must serve a request, and the properties that govern its
    retries.
    """

    shard: int
    target: ReplicaTarget
    duration: Duration = Duration.SHORT
    mutation: bool = False
    idempotent: bool = True
    replica_id: int = 0
    # If set, one attempt may use the entire deadline: a write waits for replicas, or a login for
    # the throttle.
    uses_full_deadline: bool = False
    # Any replica can serve a default read, but only the leader does so without a round trip.
    is_default_read: bool = False


# After these errors the request had no effect, and another attempt may succeed.
_NO_EFFECT = (
    errors.NotLeaderError,
    errors.NoLeaderError,
    errors.StaleRouteError,
    errors.ShuttingDownError,
    errors.ReplicaLaggingError,
    errors.DeadlineExceededError,
    errors.ReplyFullError,
    ConnectFailedError,
)
_LEADER_EXPECTED = (errors.NotLeaderError, errors.NoLeaderError, errors.ReplicaLaggingError)
_OUTCOME_UNKNOWN = (errors.CommitUnknownError, LostError)
# These errors mean that the server did not respond within the timeout of the attempt.
_TIMED_OUT = (AttemptTimeoutError, errors.CommitUnknownError, errors.DeadlineExceededError)
# An attempt that had too little time ends with these errors. An earlier rejection is more useful to
# the caller.
_UNINFORMATIVE = (LostError, ConnectFailedError, errors.DeadlineExceededError)
_INFORMATIVE = (
    errors.QuorumUnavailableError,
    errors.ReplicaLaggingError,
    errors.ColdStorageUnavailableError,
    errors.BlobCorruptError,
    errors.GatewayUnavailableError,
)
# These are the labels in the retry metrics for errors that have no reason in the API.
_TRANSPORT_ERROR_LABELS: Mapping[type[errors.MailraftError], str] = {
    ConnectFailedError: "UNREACHABLE",
    LostError: "LOST",
    AttemptTimeoutError: "NO_ANSWER",
    SilentNodeError: "NO_ANSWER",
}
# After these errors the server may have done the work, or was too busy to do it.
_COSTLY_ERRORS = (*_OUTCOME_UNKNOWN, errors.DeadlineExceededError, errors.OverloadedError)


def _get_adaptive_timeout(destination: Destination, retries: RetryState) -> AdaptiveTimeout:
    if destination.mutation:
        return retries.write_timeout
    # A slow search must not make the short reads wait longer for a frozen node.
    is_long = destination.duration is Duration.LONG
    return retries.long_read_timeout if is_long else retries.read_timeout


def compute_attempt_timeout_s(
    destination: Destination, retries: RetryState, remaining_s: float, timeouts: int = 0
) -> float:
    """Return the timeout of one attempt, which doubles after each attempt with an unknown outcome.

    An attempt at the leader gets a long timeout. It ends early anyway if the connection breaks or
    another node becomes leader, and repeating a request to a leader that is only busy would double
    its work.
    """
    first_s = ATTEMPT_TIMEOUT_S
    if destination.target is ReplicaTarget.LEADER or destination.duration is Duration.LONG:
        first_s = max(LONG_ATTEMPT_TIMEOUT_S, remaining_s / 2)
    adaptive = _get_adaptive_timeout(destination, retries)
    return max(first_s * (1 << timeouts), adaptive.timeout_s)


def record_attempt_latency(destination: Destination, retries: RetryState, latency_s: float) -> None:
    """Update the adaptive timeout with the latency of a successful attempt.

    Writes that wait for replicas are ignored, because their latency is not typical.
    """
    if not destination.uses_full_deadline:
        _get_adaptive_timeout(destination, retries).record_latency(latency_s)


class AttemptHistory:
    """The history of one request's attempts, which decides whether and where to retry."""

    # These class attributes are the initial values, so a call without retries never sets them.
    count = rounds = 0
    fresher_replica_id = 0  # This is the id of a replica that is known to be more up to date.
    needs_leader = False  # This is set after a replica has responded NOT_LEADER.
    # These record what the replicas have reported to a default read in the current round.
    _lacks_quorum = _expects_leader = False
    _timeouts = 0
    _timeout_s = ATTEMPT_TIMEOUT_S  # This is the timeout of the last attempt.
    _outcome_unknown = False
    _last_rejection: errors.MailraftError | None = None  # This is the last informative error.

    def __init__(self, destination: Destination, retries: RetryState) -> None:
        self.destination = destination
        self.tried: set[str] = set()  # These addresses have been tried in the current round.
        self.rng = retries.rng
        self._retries = retries
        self._timeout = _get_adaptive_timeout(destination, retries)
        retries.budget.add_tokens()

    @property
    def is_outage(self) -> bool:
        """Whether all replicas that responded to a default read consider the majority down."""
        return self._lacks_quorum and not self._expects_leader

    def next_timeout_s(self, remaining_s: float) -> float:
        """Return the timeout of the next attempt, given the time that remains until the
        deadline.
        """
        if self.destination.uses_full_deadline:
            return remaining_s
        if self.is_outage:
            return min(remaining_s, OUTAGE_ATTEMPT_TIMEOUT_S)
        self._timeout_s = compute_attempt_timeout_s(
            self.destination, self._retries, remaining_s, self._timeouts
        )
        return min(remaining_s, self._timeout_s)

    def adopt_timeout(self, timeout_s: float) -> None:
        """Record the timeout of a first attempt that the fast path has already started."""
        self._timeout_s = timeout_s

    def record_failure(
        self,
        address: str,
        error: errors.MailraftError,
        remaining_s: float,
        has_untried: Callable[[], bool],
    ) -> None:
        """Record a failed attempt.

        Return if a retry is allowed, or raise the call's final error.

        `has_untried` returns whether the current round has another replica to try after `address`.
        """
        self.count += 1
        if replica_id := error.metadata.get(RESUME_AT_KEY):
            # The node is healthy and has kept its progress, whereas another would start over.
            self.fresher_replica_id, self._last_rejection = int(replica_id), error
            if remaining_s < RESUME_MIN_S or self.count >= ATTEMPTS_MAX:
                raise error
            return
        # The next batch to that node may have space.
        if not isinstance(error, errors.ReplyFullError):
            self.tried.add(address)
        if (
            isinstance(error, _TIMED_OUT)
            and not isinstance(error, SilentNodeError)
            and remaining_s > 0
            and not (self.destination.uses_full_deadline or self.is_outage)
        ):
            self._timeout.record_timeout(self._timeout_s)
        if isinstance(error, _OUTCOME_UNKNOWN):
            self._timeouts += 1
            self._outcome_unknown |= self.destination.mutation
        self.needs_leader |= isinstance(error, errors.NotLeaderError)
        if self.destination.is_default_read:
            self._lacks_quorum |= isinstance(error, errors.QuorumUnavailableError)
            self._expects_leader |= isinstance(error, _LEADER_EXPECTED)
        if isinstance(error.detail, error_pb2.ReplicaLagging):
            self.fresher_replica_id = error.detail.fresher_replica_id
        if isinstance(error, _INFORMATIVE):
            self._last_rejection = error
        out_of_time = remaining_s <= 0 or self.count >= ATTEMPTS_MAX
        if out_of_time or not self._may_retry(error, has_untried):
            raise self.make_final_error(error)
        if isinstance(error, _COSTLY_ERRORS) and not self._retries.budget.spend():
            raise self._make_budget_error(error)
        self._retries.reasons[_TRANSPORT_ERROR_LABELS.get(type(error), error.name)] += 1

    def choose_hedge_endpoint(
        self, choose: Callable[[], Endpoint | None], endpoint: Endpoint
    ) -> Endpoint | None:
        """Choose a second endpoint for a hedged read at `endpoint`, and mark the second one as
        tried.
        """
        self.tried.add(endpoint.address)
        other = choose()
        self.tried.discard(endpoint.address)
        if other is not None:
            self.tried.add(other.address)
        return other

    def start_next_round(self, error: errors.MailraftError) -> float:
        """Start a new round in which all replicas are tried again, and return the pause before
        it.
        """
        pause_s = min(PAUSE_MAX_S, PAUSE_FIRST_S * 2.0**self.rounds)
        if isinstance(error, errors.StaleRouteError) and self.rounds < STALE_ROUTE_ROUNDS:
            pause_s = min(pause_s, STALE_ROUTE_PAUSE_MAX_S)
        self.rounds += 1
        self.tried.clear()
        self._lacks_quorum = self._expects_leader = False
        if isinstance(error, errors.NotLeaderError) and self.rounds == 1:
            # The leader was tried before another replica named it, so no pause is needed.
            return 0.0
        return pause_s * self.rng.uniform(0.5, 1.0)

    def make_final_error(self, error: errors.MailraftError) -> errors.MailraftError:
        """Return the error that the caller gets when the last attempt has failed with `error`."""
        shard = max(0, self.destination.shard)
        # A temporary error does not reveal the outcome of an earlier attempt. A permanent error
        # such as OVER_QUOTA does, because the store remembers its response to each request_id.
        if self._outcome_unknown and (
            error.retryable or isinstance(error, errors.UnavailableError)
        ):
            if isinstance(error, errors.CommitUnknownError):
                return error
            detail = error_pb2.CommitUnknown(shard=shard)
            return errors.CommitUnknownError(
                f"the outcome is unknown; retry with the same request_id: {error.message}",
                detail=detail,
            )
        if self._last_rejection is not None and isinstance(error, _UNINFORMATIVE):
            return self._last_rejection
        if isinstance(error, LostError):
            return errors.DeadlineExceededError(error.message)
        if isinstance(error, ConnectFailedError):
            detail_quorum = error_pb2.QuorumUnavailable(shard=shard, needed=1)
            return errors.QuorumUnavailableError(error.message, detail=detail_quorum)
        return error

    def make_no_replica_error(self) -> errors.MailraftError:
        """Return the error for a request for which the cluster map has no suitable replica."""
        destination = self.destination
        if destination.target is ReplicaTarget.EXACT:
            return errors.ReplicaNotFoundError(
                f"shard {destination.shard} has no replica {destination.replica_id} in the "
                "cluster map"
            )
        subject = "the cluster" if destination.shard == CLUSTER else f"shard {destination.shard}"
        return errors.NoLeaderError(f"the cluster map lists no replica of {subject}")

    # ---- internals -------------------------------------------------------------------------------

    def _may_retry(self, error: errors.MailraftError, has_untried: Callable[[], bool]) -> bool:
        if self.is_outage and isinstance(error, errors.UnavailableError):
            return has_untried()
        if isinstance(error, _OUTCOME_UNKNOWN):
            return self.destination.idempotent
        if isinstance(error, errors.QuorumUnavailableError):
            # Another replica may already lead with a quorum. After one round, the error is final.
            return self._expects_leader or (self.rounds == 0 and has_untried())
        if isinstance(error, errors.ColdStorageUnavailableError | errors.BlobCorruptError):
            # Another node may reach the bucket, or have the key or the copy that this one lacks.
            is_any = self.destination.target is ReplicaTarget.ANY
            return is_any and self.rounds == 0 and has_untried()
        if isinstance(error, errors.GatewayUnavailableError):
            # Another node may reach a gateway.
            return self.rounds == 0 and has_untried()
        if isinstance(error, errors.DeadlineExceededError) and self.destination.uses_full_deadline:
            return self.destination.mutation  # A login must not be counted twice.
        if isinstance(error, errors.OverloadedError):
            # An overloaded leader is not sent more requests, but another replica may have capacity
            # for a read.
            return (
                self.destination.target is ReplicaTarget.ANY
                and not self.destination.mutation
                and has_untried()
            )
        return isinstance(error, _NO_EFFECT)

    def _make_budget_error(self, error: errors.MailraftError) -> errors.MailraftError:
        """Return the final error of a call that is not retried because the retry budget is
        exhausted.
        """
        if self._outcome_unknown:
            return self.make_final_error(error)
        return errors.OverloadedError(
            f"the retry budget is exhausted; the last attempt failed with: {error.message}",
            retry_after_ms=self.rng.randint(*BUDGET_EXHAUSTED_RETRY_MS),
        )
