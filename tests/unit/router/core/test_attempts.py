"""The retry rules that the router and both clients share decide when and how a request ends."""

from __future__ import annotations

import random
from collections.abc import Callable

import grpc
import pytest

from mailraft.router.core.attempts import (
    LONG_TRY_TIMEOUT_S,
    PAUSE_MAX_S,
    TRIES_MAX,
    Attempts,
    Goal,
    Target,
    try_took,
)
from mailraft.router.core.failures import LostError, NoAnswerError, UnreachableError, failure
from mailraft.router.core.methods import Duration
from mailraft.router.core.retries import TRY_TIMEOUT_S, Budget, Retries
from mailraft.v1 import error_pb2
from mailraft.wire import errors
from mailraft.wire.deadlines import MARGIN_S, passed_on

READ = Goal(1, Target.ANY)
WRITE = Goal(1, Target.LEADER, mutation=True)
BY_ROUTER = Goal(1, Target.ANY, mutation=True)


def extra(reserve: float = 100, ratio: float = 0.1) -> Retries:
    """Return retry state with the given budget and a seeded random number generator."""
    return Retries(Budget(ratio, reserve), chance=random.Random(1))


def fails(
    attempts: Attempts,
    error: errors.MailraftError,
    *,
    left_s: float = 5.0,
    others: Callable[[], bool] = lambda: True,
) -> errors.MailraftError | None:
    """Record one failed attempt, and return the final error, or None if a retry is allowed."""
    try:
        attempts.failed("a", error, left_s, others)
    except errors.MailraftError as told:
        return told
    return None


@pytest.mark.parametrize(
    "error",
    [
        errors.NotLeaderError(),
        errors.NoLeaderError(),
        errors.StaleRouteError(),
        errors.ShuttingDownError(),
        UnreachableError("not sent"),
        errors.ReplyFullError(),
    ],
)
def test_an_attempt_without_effect_is_retried_for_free(error: errors.MailraftError) -> None:
    """An attempt without effect is retried even with an empty budget and without a request_id."""
    attempts = Attempts(Goal(1, Target.LEADER, mutation=True, repeatable=False), extra(reserve=0))
    assert fails(attempts, error) is None


@pytest.mark.parametrize("error", [LostError("?"), NoAnswerError("?"), errors.CommitUnknownError()])
def test_an_unknown_outcome_is_retried_only_if_idempotent(
    error: errors.MailraftError,
) -> None:
    """After an unknown outcome, a mutation is retried only if it has a request_id."""
    once = Attempts(Goal(1, Target.LEADER, mutation=True, repeatable=False), extra())
    assert isinstance(fails(once, error), errors.CommitUnknownError)
    assert fails(Attempts(WRITE, extra()), error) is None


def test_a_mutation_with_an_unknown_outcome_ends_as_commit_unknown() -> None:
    """An unknown outcome survives later temporary errors, but a definite error replaces it."""
    for later in (errors.NoLeaderError(), errors.OverloadedError(), NoAnswerError("?")):
        attempts = Attempts(WRITE, extra(reserve=1))
        assert fails(attempts, LostError("broke")) is None
        assert isinstance(fails(attempts, later, left_s=0), errors.CommitUnknownError)
    spent = Attempts(WRITE, extra(reserve=0))
    assert isinstance(fails(spent, LostError("broke")), errors.CommitUnknownError)
    settled = Attempts(WRITE, extra())
    assert fails(settled, LostError("broke")) is None
    assert isinstance(fails(settled, errors.OverQuotaError()), errors.OverQuotaError)


def test_the_budget_limits_retries_when_many_calls_fail() -> None:
    """At most ratio * calls + reserve calls are retried; the others get a random retry delay."""
    shared, again, refusals = extra(reserve=10, ratio=0.2), 0, []
    for _ in range(500):
        told = fails(Attempts(READ, shared), NoAnswerError("slow"))
        again += told is None
        if told is not None:
            refusals.append(told)
    assert 100 <= again <= 0.2 * 500 + 10
    assert all(isinstance(each, errors.OverloadedError) for each in refusals)
    assert len({each.retry_after_ms for each in refusals}) > 50
    assert shared.reasons == {"NO_ANSWER": again}
    assert shared.budget.refused == len(refusals)


def test_calls_that_succeed_fill_the_budget_again() -> None:
    """Each call adds tokens to the retry budget, up to the reserve."""
    budget = Budget(0.5, 2)
    assert [budget.spend() for _ in range(3)] == [True, True, False]
    budget.earn()
    assert not budget.spend()
    budget.earn()
    assert budget.spend()
    for _ in range(100):
        budget.earn()
    assert [budget.spend() for _ in range(3)] == [True, True, False]


def test_overloaded_is_retried_only_for_reads_at_another_replica() -> None:
    """OVERLOADED is retried only for a read that another replica of the current round may serve."""
    full = errors.OverloadedError(retry_after_ms=321)
    assert fails(Attempts(READ, extra()), full) is None
    for goal in (WRITE, Goal(1, Target.LEADER), Goal(1, Target.EXACT, replica_id=3)):
        assert fails(Attempts(goal, extra()), full) is full
    assert fails(Attempts(READ, extra()), full, others=lambda: False) is full


def test_rounds_try_each_replica_once_with_backoff() -> None:
    """Pauses between rounds grow with jitter up to a limit, and the first NOT_LEADER needs none."""
    attempts = Attempts(READ, extra())
    assert fails(attempts, errors.NoLeaderError()) is None
    assert attempts.tried == {"a"}
    pauses_s = [attempts.next_round(errors.NoLeaderError()) for _ in range(9)]
    assert not attempts.tried
    assert pauses_s[0] < 0.03
    assert pauses_s[2] > pauses_s[0]
    assert all(0 < each <= PAUSE_MAX_S for each in pauses_s)
    assert Attempts(READ, extra()).next_round(errors.NotLeaderError()) == 0.0


def test_attempts_are_bounded() -> None:
    """A request ends when its deadline expires or when it reaches the maximum number of
    attempts.
    """
    no_leader = errors.NoLeaderError()
    assert fails(Attempts(READ, extra()), no_leader, left_s=0.0) is no_leader
    attempts = Attempts(READ, extra())
    told = [fails(attempts, no_leader) for _ in range(TRIES_MAX)]
    assert told[:-1] == [None] * (TRIES_MAX - 1)
    assert told[-1] is no_leader


def test_quorum_unavailable_is_retried_for_one_round() -> None:
    """QUORUM_UNAVAILABLE is retried at each other replica once, and is then the final error."""
    attempts, refused = Attempts(WRITE, extra()), errors.QuorumUnavailableError()
    assert fails(attempts, refused) is None
    assert fails(attempts, refused, others=lambda: False) is refused
    attempts.next_round(refused)
    assert fails(attempts, refused) is refused


@pytest.mark.parametrize("late", [NoAnswerError("?"), errors.DeadlineExceededError("late")])
def test_a_last_timeout_does_not_hide_an_earlier_rejection(late: errors.MailraftError) -> None:
    """If the last attempt runs out of time, the caller gets the earlier, more informative error."""
    attempts = Attempts(READ, extra())
    refusal = errors.QuorumUnavailableError("2 of 5 voters answer")
    assert fails(attempts, refusal) is None
    assert fails(attempts, late, left_s=0.0) is refusal


def test_the_attempt_timeout_grows() -> None:
    """The timeout doubles after a timeout, is longer at the leader, and never exceeds the
    deadline.
    """
    attempts = Attempts(READ, extra())
    assert attempts.timeout_s(9.0) == TRY_TIMEOUT_S
    assert attempts.timeout_s(0.5) == 0.5
    fails(attempts, NoAnswerError("slow"))
    assert attempts.timeout_s(9.0) == 2 * TRY_TIMEOUT_S
    patient = Attempts(Goal(1, Target.LEADER, Duration.LONG), extra())
    assert patient.timeout_s(8.0) == LONG_TRY_TIMEOUT_S
    assert patient.timeout_s(60.0) == 30.0
    assert Attempts(WRITE, extra()).timeout_s(60.0) == 30.0
    whole = Attempts(Goal(1, Target.LEADER, mutation=True, whole_time=True), extra())
    assert whole.timeout_s(9.0) == 9.0


def test_the_timeout_adapts_to_a_slow_cluster() -> None:
    """The attempt timeout follows the observed latency up and down, separately for reads and
    writes.
    """
    shared = extra()
    slow = Attempts(BY_ROUTER, shared)
    assert slow.timeout_s(30.0) == TRY_TIMEOUT_S
    assert fails(slow, NoAnswerError("slow")) is None
    assert Attempts(BY_ROUTER, shared).timeout_s(30.0) == 2 * TRY_TIMEOUT_S
    for _ in range(100):
        try_took(BY_ROUTER, shared, 3.0)
    assert 3.0 < Attempts(BY_ROUTER, shared).timeout_s(30.0) < 4.0
    assert Attempts(READ, shared).timeout_s(30.0) == TRY_TIMEOUT_S
    for _ in range(100):
        try_took(BY_ROUTER, shared, 0.01)
    assert Attempts(BY_ROUTER, shared).timeout_s(30.0) == TRY_TIMEOUT_S


def test_an_expired_deadline_does_not_change_the_adaptive_timeout() -> None:
    """An attempt that ends at the caller's own deadline does not raise the timeout of later
    calls.
    """
    shared = extra()
    hasty = Attempts(BY_ROUTER, shared)
    hasty.timeout_s(0.1)
    assert fails(hasty, NoAnswerError("late"), left_s=0.0) is not None
    assert Attempts(BY_ROUTER, shared).timeout_s(30.0) == TRY_TIMEOUT_S


def test_writes_that_wait_for_replicas_do_not_change_the_adaptive_timeout() -> None:
    """The long latency of a write that waits for replicas does not raise the timeout of other
    calls.
    """
    shared = extra()
    waits = Attempts(Goal(1, Target.LEADER, mutation=True, whole_time=True), shared)
    try_took(waits.goal, shared, 20.0)
    assert fails(waits, errors.CommitUnknownError()) is None
    assert Attempts(BY_ROUTER, shared).timeout_s(30.0) == TRY_TIMEOUT_S


def test_lagging_and_not_leader_errors_guide_the_next_attempt() -> None:
    """The fresher replica from REPLICA_LAGGING and the need for the leader are both remembered."""
    attempts = Attempts(READ, extra())
    detail = error_pb2.ReplicaLagging(fresher_replica_id=7)
    assert fails(attempts, errors.ReplicaLaggingError(detail=detail)) is None
    assert (attempts.fresher, attempts.sent_to_leader) == (7, False)
    assert fails(attempts, errors.NotLeaderError()) is None
    assert attempts.sent_to_leader


@pytest.mark.parametrize(
    ("code", "message", "kind"),
    [
        (grpc.StatusCode.UNAVAILABLE, "failed to connect to all", UnreachableError),
        (grpc.StatusCode.UNAVAILABLE, "Socket closed", LostError),
        (grpc.StatusCode.CANCELLED, "", LostError),
        (grpc.StatusCode.UNKNOWN, "Stream removed", LostError),
        (grpc.StatusCode.INTERNAL, "Received RST_STREAM", LostError),
        (grpc.StatusCode.DEADLINE_EXCEEDED, "", NoAnswerError),
        (grpc.StatusCode.INTERNAL, "a bug", errors.InternalError),
    ],
)
def test_grpc_errors_are_classified(
    code: grpc.StatusCode, message: str, kind: type[errors.MailraftError]
) -> None:
    """Each gRPC transport error is classified by whether the request may have reached the
    server.
    """
    told = errors.MailraftError(message)
    if kind is errors.InternalError:
        told = errors.InternalError(message)
    told.code, told.reason = code, error_pb2.ERROR_REASON_UNSPECIFIED
    assert type(failure("host:1", told)) is kind


def test_a_deadline_is_passed_on_with_a_margin() -> None:
    """A forwarded deadline is shorter than the caller's by a margin and never exceeds the API
    limit.
    """
    assert passed_on(1.0) == pytest.approx(0.95)
    assert passed_on(10.0) == pytest.approx(10.0 - MARGIN_S)
    assert passed_on(None) == pytest.approx(9.9)
    assert passed_on(1_000.0) == 60.0
