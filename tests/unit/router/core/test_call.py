"""A RoutedCall prescribes the right steps, tested without nodes, real time or an event loop."""

from __future__ import annotations

import pytest
from tests.unit.router.aio.test_hedging import FAST_S, KIND, experienced
from tests.unit.router.core.test_balancer import Clock, cluster_map

from mailraft.router.core.attempts import Goal, Target
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import SILENT_S, Ask, Call, FetchMap, Wait, plan_first_attempt
from mailraft.router.core.failures import LostError
from mailraft.router.core.loads import Loads
from mailraft.v1 import error_pb2
from mailraft.wire import errors

WRITE = Goal(1, Target.LEADER, mutation=True)
READ = Goal(1, Target.ANY)


class Scene:
    """A balancer for nodes a, b and c, with a as the leader, and a fake clock."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.balancer = Balancer(cluster_map(leader=1), Loads(self.clock), now=self.clock)

    def call(self, goal: Goal, seconds: float = 5.0, **args: object) -> Call:
        return Call(self.balancer, goal, self.clock.now_s + seconds, **args)  # type: ignore[arg-type]


def asked(call: Call) -> str:
    """Take the call's next step, which must be an attempt, and return the attempt's address."""
    step = call.next()
    assert isinstance(step, Ask), step
    return step.place.address


def test_a_write_follows_a_redirect_to_the_new_leader() -> None:
    """A write follows NOT_LEADER without a pause, and the next write goes directly to that
    leader.
    """
    scene = Scene()
    call = scene.call(WRITE)
    assert asked(call) == "a"
    detail = error_pb2.NotLeader(shard=1, term=2, leader_node_id=3)
    call.failed(errors.NotLeaderError(detail=detail))
    assert asked(call) == "c"
    call.answered()
    assert asked(scene.call(WRITE)) == "c"


def test_an_election_is_awaited_in_rounds_until_the_deadline() -> None:
    """Each round tries every replica and then pauses. At the deadline, the last error is raised."""
    scene = Scene()
    call, round_ = scene.call(WRITE, 1.0), set()
    for _ in range(3):
        round_.add(asked(call))
        call.failed(errors.NoLeaderError())
    assert round_ == {"a", "b", "c"}
    pause = call.next()
    assert isinstance(pause, Wait)
    scene.clock.now_s += pause.pause_s
    asked(call)
    scene.clock.now_s += 1.0
    with pytest.raises(errors.NoLeaderError):
        call.failed(errors.NoLeaderError())


def test_a_stale_route_triggers_a_map_refresh() -> None:
    """STALE_ROUTE causes a refresh and a new round only if the node's epoch is newer."""
    scene = Scene()
    call = scene.call(WRITE)
    assert asked(call) == "a"
    call.failed(errors.StaleRouteError(detail=error_pb2.StaleRoute(epoch=2)))
    assert isinstance(call.next(), FetchMap)
    newer = cluster_map(leader=1)
    newer.epoch, newer.shards[0].leader.term = 2, 2
    scene.balancer.install(newer)
    assert asked(call) == "a"
    call.failed(errors.StaleRouteError(detail=error_pb2.StaleRoute(epoch=2)))
    assert asked(call) in {"b", "c"}
    assert scene.balancer.stale_routes == 2


def test_only_leader_calls_and_known_reads_have_a_slow_threshold() -> None:
    """Leader calls and first reads of known latency can count as slow; streams and retries
    cannot.
    """
    scene = Scene()
    experienced(scene.balancer.hedging, KIND)

    def patience_s(call: Call) -> float | None:
        step = call.next()
        assert isinstance(step, Ask)
        return step.patience_s

    assert patience_s(scene.call(WRITE)) == SILENT_S
    assert patience_s(scene.call(WRITE, stream=True)) is None
    assert patience_s(scene.call(READ)) is None
    assert patience_s(scene.call(READ, hedged="another kind")) is None
    call = scene.call(READ, hedged=KIND)
    assert patience_s(call) == FAST_S
    second = call.second()
    assert second is not None
    assert second.patience_s is None
    call.failed(errors.NoLeaderError())
    assert patience_s(call) is None


def test_an_extended_call_remembers_an_unknown_outcome() -> None:
    """A call that continues with an extended deadline still ends with COMMIT_UNKNOWN."""
    scene = Scene()
    call = scene.call(WRITE, 1.0)
    asked(call)
    scene.clock.now_s += 1.0
    with pytest.raises(errors.CommitUnknownError):
        call.failed(LostError("no answer"))
    call.end_s += 1.0
    asked(call)
    scene.clock.now_s += 1.0
    with pytest.raises(errors.CommitUnknownError):
        call.failed(errors.NoLeaderError())


def test_an_unknown_replica_fails_without_an_attempt() -> None:
    """A request for a replica that is not in the map fails without any attempt or pause."""
    with pytest.raises(errors.ReplicaNotFoundError):
        Scene().call(Goal(1, Target.EXACT, replica_id=9)).next()


@pytest.mark.parametrize("remaining_s", [-1.0, 0.5, 60.0])
@pytest.mark.parametrize("waits_for_replicas", [False, True])
def test_the_fast_path_plans_the_same_first_attempt(
    remaining_s: float, waits_for_replicas: bool
) -> None:
    """plan_first_attempt returns exactly the first step of a new call."""
    clock = Clock()
    balancer = Balancer(cluster_map(leader=2), Loads(clock), now=clock)
    destination = Goal(1, Target.LEADER, mutation=True, whole_time=waits_for_replicas)
    expected = Call(balancer, destination, clock() + remaining_s).next()
    assert plan_first_attempt(balancer, destination, remaining_s, None) == expected
