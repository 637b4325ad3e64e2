"""A RoutedCall prescribes the right steps, tested without nodes, real time or an event loop."""

from __future__ import annotations

import pytest
from tests.unit.router.aio.test_hedging import FAST_S, KIND, prime_latencies
from tests.unit.router.core.test_balancer import Clock, make_cluster_map

from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.balancer import MAP_DOUBTED_AFTER_S, Balancer
from mailraft.router.core.call import (
    LEADER_SILENT_S,
    AttemptPlan,
    Backoff,
    FetchMap,
    RoutedCall,
    plan_first_attempt,
)
from mailraft.router.core.failures import ConnectFailedError, LostError
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.methods import Duration
from mailraft.v1 import error_pb2
from mailraft.wire import errors

WRITE = Destination(1, ReplicaTarget.LEADER, mutation=True)
READ = Destination(1, ReplicaTarget.ANY)


class CallFixture:
    """A balancer for nodes a, b and c, with a as the leader, and a fake clock."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.balancer = Balancer(make_cluster_map(leader=1), NodeLoads(self.clock), now=self.clock)

    def make_call(
        self, destination: Destination, seconds: float = 5.0, **args: object
    ) -> RoutedCall:
        return RoutedCall(self.balancer, destination, self.clock.now_s + seconds, **args)  # type: ignore[arg-type]


def next_address(call: RoutedCall) -> str:
    """Take the call's next step, which must be an attempt, and return the attempt's address."""
    step = call.next_step()
    assert isinstance(step, AttemptPlan), step
    return step.endpoint.address


def test_a_write_follows_a_redirect_to_the_new_leader() -> None:
    """A write follows NOT_LEADER without a pause, and the next write goes directly to that
    leader.
    """
    fixture = CallFixture()
    call = fixture.make_call(WRITE)
    assert next_address(call) == "a"
    detail = error_pb2.NotLeader(shard=1, term=2, leader_node_id=3)
    call.record_failure(errors.NotLeaderError(detail=detail))
    assert next_address(call) == "c"
    call.record_success()
    assert next_address(fixture.make_call(WRITE)) == "c"


def test_a_call_follows_its_account_to_the_child_of_a_split() -> None:
    """The next attempt goes to the leader of the shard that the refreshed map names."""
    fixture, split = CallFixture(), make_cluster_map(leader=3)
    call = fixture.make_call(WRITE, get_account=lambda: "alice")
    assert next_address(call) == "a"
    call.record_failure(errors.StaleRouteError())
    assert isinstance(call.next_step(), FetchMap)
    split.epoch += 1
    split.shards[0].id = split.slots[0].shard = 2
    split.shards.extend(make_cluster_map(leader=1).shards)
    fixture.balancer.install(split)
    assert (next_address(call), call.destination.shard) == ("c", 2)


def test_an_election_is_awaited_in_rounds_until_the_deadline() -> None:
    """Each round tries every replica and then pauses. At the deadline, the last error is raised."""
    fixture = CallFixture()
    call, round_ = fixture.make_call(WRITE, 1.0), set()
    for _ in range(3):
        round_.add(next_address(call))
        call.record_failure(errors.NoLeaderError())
    assert round_ == {"a", "b", "c"}
    pause = call.next_step()
    assert isinstance(pause, Backoff)
    fixture.clock.now_s += pause.pause_s
    next_address(call)
    fixture.clock.now_s += 1.0
    with pytest.raises(errors.NoLeaderError):
        call.record_failure(errors.NoLeaderError())


def test_the_map_is_fetched_if_the_known_replicas_keep_refusing() -> None:
    """This holds across short calls, at a bounded rate, and not during a normal election."""
    fixture = CallFixture()

    def fail_one_round(after_s: float) -> type:
        fixture.clock.now_s += after_s
        call = fixture.make_call(WRITE, seconds=0.5)
        while isinstance(step := call.next_step(), AttemptPlan):
            call.record_failure(errors.NoLeaderError())
        return type(step)

    steps = [fail_one_round(each) for each in (0.0, 1.5, 0.6, 0.1, 1.5)]
    assert steps == [Backoff, Backoff, FetchMap, Backoff, Backoff]
    successful = fixture.make_call(WRITE)
    next_address(successful)
    successful.record_success()
    assert fail_one_round(60.0) is Backoff


def test_a_healthy_shard_does_not_postpone_the_map_fetch_for_a_failing_one() -> None:
    """A busy client always has successful calls to other shards, and must still find the leader."""
    fixture = CallFixture()
    two_shards = make_cluster_map(leader=1)
    two_shards.epoch += 1
    two_shards.shards.add(id=2, replicas=two_shards.shards[0].replicas)
    fixture.balancer.install(two_shards)

    def fail_one_round() -> type:
        call = fixture.make_call(WRITE)
        while isinstance(step := call.next_step(), AttemptPlan):
            call.record_failure(errors.NoLeaderError())
        return type(step)

    assert fail_one_round() is Backoff
    fixture.clock.now_s += 2 * MAP_DOUBTED_AFTER_S
    successful = fixture.make_call(WRITE._replace(shard=2))
    next_address(successful)
    successful.record_success()
    assert fail_one_round() is FetchMap


def test_a_stale_route_triggers_a_map_refresh() -> None:
    """STALE_ROUTE causes a refresh and a new round only if the node's epoch is newer."""
    fixture = CallFixture()
    call = fixture.make_call(WRITE)
    assert next_address(call) == "a"
    call.record_failure(errors.StaleRouteError(detail=error_pb2.StaleRoute(epoch=2)))
    assert isinstance(call.next_step(), FetchMap)
    newer = make_cluster_map(leader=1)
    newer.epoch, newer.shards[0].leader.term = 2, 2
    fixture.balancer.install(newer)
    assert next_address(call) == "a"
    call.record_failure(errors.StaleRouteError(detail=error_pb2.StaleRoute(epoch=2)))
    assert next_address(call) in {"b", "c"}
    assert fixture.balancer.stale_routes == 2


@pytest.mark.parametrize(
    ("first_error", "step"),
    [(ConnectFailedError(), FetchMap), (LostError(), FetchMap), (errors.NoLeaderError(), Backoff)],
)
def test_the_map_is_fetched_once_if_no_replica_responds(
    first_error: errors.MailraftError, step: type
) -> None:
    """A client that was idle while a shard moved finds it, even if its old nodes are gone."""
    call = CallFixture().make_call(READ)
    for expected in (step, Backoff):
        for error in (first_error, ConnectFailedError(), ConnectFailedError()):
            next_address(call)
            call.record_failure(error)
        assert isinstance(call.next_step(), expected)


def test_only_leader_calls_and_known_reads_have_a_slow_threshold() -> None:
    """Leader calls and first reads of known latency can count as slow; streams and retries
    cannot.
    """
    fixture = CallFixture()
    prime_latencies(fixture.balancer.hedging, KIND)

    def next_slow_after_s(call: RoutedCall) -> float | None:
        step = call.next_step()
        assert isinstance(step, AttemptPlan)
        return step.slow_after_s

    assert next_slow_after_s(fixture.make_call(WRITE)) == LEADER_SILENT_S
    assert next_slow_after_s(fixture.make_call(WRITE, stream=True)) is None
    assert next_slow_after_s(fixture.make_call(READ)) is None
    assert next_slow_after_s(fixture.make_call(READ, hedge_key="another kind")) is None
    call = fixture.make_call(READ, hedge_key=KIND)
    assert next_slow_after_s(call) == FAST_S
    second = call.plan_hedge()
    assert second is not None
    assert second.slow_after_s is None
    call.record_failure(errors.NoLeaderError())
    assert next_slow_after_s(call) is None


def test_an_extended_call_remembers_an_unknown_outcome() -> None:
    """A call that continues with an extended deadline still ends with COMMIT_UNKNOWN."""
    fixture = CallFixture()
    call = fixture.make_call(WRITE, 1.0)
    next_address(call)
    fixture.clock.now_s += 1.0
    with pytest.raises(errors.CommitUnknownError):
        call.record_failure(LostError("no answer"))
    call.end_s += 1.0
    next_address(call)
    fixture.clock.now_s += 1.0
    with pytest.raises(errors.CommitUnknownError):
        call.record_failure(errors.NoLeaderError())


def test_an_unknown_replica_fails_without_an_attempt() -> None:
    """A request for a replica that even a refreshed map lacks fails without any attempt."""
    call = CallFixture().make_call(Destination(1, ReplicaTarget.EXACT, replica_id=9))
    assert [type(call.next_step()) for _ in range(3)] == [FetchMap, Backoff, FetchMap]
    with pytest.raises(errors.ReplicaNotFoundError):
        call.next_step()


@pytest.mark.parametrize("remaining_s", [-1.0, 0.5, 60.0])
@pytest.mark.parametrize("waits_for_replicas", [False, True])
def test_the_fast_path_plans_the_same_first_attempt(
    remaining_s: float, waits_for_replicas: bool
) -> None:
    """plan_first_attempt returns exactly the first step of a new call."""
    clock = Clock()
    balancer = Balancer(make_cluster_map(leader=2), NodeLoads(clock), now=clock)
    destination = Destination(
        1, ReplicaTarget.LEADER, mutation=True, uses_full_deadline=waits_for_replicas
    )
    expected = RoutedCall(balancer, destination, clock() + remaining_s).next_step()
    assert plan_first_attempt(balancer, destination, remaining_s, None) == expected


def test_an_unknown_replica_refreshes_the_map() -> None:
    """A replica that has just moved is found, although the caller's map lacks it."""
    fixture = CallFixture()
    call = fixture.make_call(Destination(1, ReplicaTarget.EXACT, replica_id=77))
    assert isinstance(call.next_step(), FetchMap)
    newer = make_cluster_map()
    newer.epoch += 1
    newer.shards[0].replicas[2].replica_id = 77
    fixture.balancer.install(newer)
    assert next_address(call) == "c"


def test_a_watch_avoids_the_node_at_which_it_failed() -> None:
    """It returns to that node only if all others have failed too."""
    fixture = CallFixture()
    fixture.balancer.record_failed_watch(1, "a")
    for suspect, expected in (("b", "c"), ("c", "a")):
        fixture.balancer.loads.mark_suspect(suspect)
        call = fixture.make_call(Destination(1, ReplicaTarget.LEADER), stream=True)
        call.avoid_failed_watch()
        assert next_address(call) == expected


@pytest.mark.parametrize(
    ("idempotent", "stream", "is_probed"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
def test_only_a_repeatable_write_leaves_a_silent_node(idempotent, stream, is_probed) -> None:
    """Any other write would fail, although its node may still complete it."""
    forwarded = Destination(
        1, ReplicaTarget.ANY, Duration.LONG, mutation=True, idempotent=idempotent
    )
    call = CallFixture().make_call(forwarded, 60.0, stream=stream)
    assert call.needs_silence_probe(call.next_step()) == is_probed
