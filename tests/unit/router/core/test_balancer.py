"""The balancer sends a request to the leader, to a nearby replica, or to one with little load."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest

from mailraft.router.core.attempts import Attempts, Goal, Target
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.hedging import RENEWED_AFTER, SAMPLES_MAX, SAMPLES_MIN, Hedging
from mailraft.router.core.loads import FORGIVEN_S, Loads
from mailraft.router.core.retries import Retries
from mailraft.router.core.table import CLUSTER
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS


class Clock:
    """A fake monotonic clock that the test advances."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def cluster_map(*, leader: int = 0, learner: int = 0) -> cluster_pb2.ClusterMap:
    """Return a map with one shard on nodes a, b and c, each in a zone named after the node."""
    names = ("a", "b", "c")
    nodes = [
        cluster_pb2.Node(id=number, address=name, zone=name)
        for number, name in enumerate(names, start=1)
    ]
    roles = {learner: cluster_pb2.REPLICA_ROLE_LEARNER}
    replicas = [
        cluster_pb2.Replica(
            replica_id=number,
            node_id=number,
            role=roles.get(number, cluster_pb2.REPLICA_ROLE_VOTER),
        )
        for number in (1, 2, 3)
    ]
    shard = cluster_pb2.Shard(id=1, replicas=replicas)
    if leader:
        shard.leader.CopyFrom(
            cluster_pb2.LeaderHint(shard=1, node_id=leader, replica_id=leader, term=1)
        )
    return cluster_pb2.ClusterMap(
        epoch=1,
        slot_count=SLOTS,
        slots=[cluster_pb2.SlotRange(first_slot=0, last_slot=SLOTS - 1, shard=1)],
        shards=[shard],
        nodes=nodes,
    )


class Scene:
    """A balancer with a fake clock, from which a test samples 200 choices."""

    def __init__(self, target: Target = Target.ANY, zone: str = "", **map_args: int) -> None:
        self.clock = Clock()
        self.loads = Loads(self.clock)
        self.balancer = Balancer(cluster_map(**map_args), self.loads, zone=zone, now=self.clock)
        retries = Retries(chance=random.Random(7))
        self.attempts = Attempts(Goal(1, target, replica_id=2), retries)

    def choice(self) -> str:
        place = self.balancer.choose(self.attempts)
        return place.address if place else ""

    def choices(self) -> Counter[str]:
        return Counter(self.choice() for _ in range(200))

    def takes(self, address: str, took_s: float, times: int = 10) -> None:
        """Record responses of the given latency, after a first response that counts as
        connecting.
        """
        for _ in range(times + 1):
            began_s = self.loads.began(address)
            self.clock.now_s += took_s
            self.loads.ended(address, began_s, sampled=True)


def test_reads_that_may_go_anywhere_are_spread() -> None:
    """Reads are spread over all replicas, so that the leader keeps capacity for writes."""
    found = Scene(leader=1).choices()
    assert set(found) == {"a", "b", "c"}
    assert min(found.values()) > 40


def test_a_slow_replica_is_avoided_and_later_tried_again() -> None:
    """A slow replica gets no reads until its latency estimate has decayed."""
    scene = Scene()
    for address, took_s in (("a", 0.005), ("b", 0.005), ("c", 0.5)):
        scene.takes(address, took_s)
    assert scene.choices()["c"] == 0
    scene.clock.now_s += 60 * FORGIVEN_S
    assert scene.choices()["c"] > 20


def test_a_busy_replica_is_avoided() -> None:
    """Among equally fast replicas, one with many calls in flight is not chosen."""
    scene = Scene()
    for _ in range(5):
        scene.loads.began("a")
    assert scene.choices()["a"] == 0


def test_an_abandoned_attempt_raises_the_cost_and_a_rejection_does_not_lower_it() -> None:
    """An abandoned attempt marks a node as slow, and a quick rejection does not make it look
    fast.
    """
    scene = Scene()
    for address in ("a", "b", "c"):
        scene.takes(address, 0.005)
    began_s = scene.loads.began("c")
    scene.clock.now_s += 1.0
    scene.loads.ended("c", began_s, sampled=True, answered=False)
    assert scene.choices()["c"] == 0
    slow = scene.loads.cost("c")
    began_s = scene.loads.began("c")
    scene.loads.ended("c", began_s, sampled=True, error=errors.NoLeaderError())
    assert scene.loads.cost("c") == slow


def test_an_overloaded_replica_is_avoided_for_its_retry_delay() -> None:
    """A replica that responds OVERLOADED gets no reads until its retry delay has passed."""
    scene = Scene()
    with (
        pytest.raises(errors.OverloadedError),
        scene.loads.measured("b", sampled=True),
    ):
        raise errors.OverloadedError(retry_after_ms=400)
    assert scene.loads.cost("b") == math.inf
    assert scene.choices()["b"] == 0
    scene.clock.now_s += 0.5
    assert scene.choices()["b"] > 20


def test_the_local_zone_is_preferred_unless_it_is_busy() -> None:
    """The replica in the local zone is chosen unless it costs three times as much as another."""
    scene = Scene(zone="b")
    for address in ("a", "b", "c"):
        scene.takes(address, 0.005)
    assert scene.choices() == {"b": 200}
    scene.takes("b", 0.1)
    found = scene.choices()
    assert found["b"] == 0
    assert set(found) == {"a", "c"}


def test_a_session_read_moves_to_the_fresher_replica() -> None:
    """The fresher replica that REPLICA_LAGGING names is chosen regardless of its cost."""
    scene = Scene()
    scene.takes("c", 0.5)
    detail = error_pb2.ReplicaLagging(fresher_replica_id=3)
    scene.attempts.failed("a", errors.ReplicaLaggingError(detail=detail), 5.0, lambda: True)
    assert scene.choices() == {"c": 200}


def test_a_redirected_read_goes_to_the_leader() -> None:
    """After a follower responds NOT_LEADER to a read, the next attempt goes to the leader."""
    scene = Scene(leader=2)
    scene.attempts.failed("a", errors.NotLeaderError(), 5.0, lambda: True)
    assert scene.choices() == {"b": 200}


def test_writes_go_to_the_leader_and_without_one_to_any_voter() -> None:
    """A write goes to the leader, unless the leader is suspect, in which case it is tried last."""
    scene = Scene(Target.LEADER, leader=3)
    assert scene.choices() == {"c": 200}
    scene.loads.lost("c")
    assert set(scene.choices()) == {"a", "b"}
    scene.attempts.tried |= {"a", "b"}
    assert scene.choice() == "c"
    scene.attempts.tried.add("c")
    assert not scene.choice()


def test_a_required_replica_is_the_only_candidate() -> None:
    """If a request requires one replica, no other replica is ever chosen."""
    scene = Scene(Target.EXACT, leader=1)
    assert scene.choices() == {"b": 200}
    scene.attempts.tried.add("b")
    assert not scene.choice()


def test_a_learner_is_never_chosen() -> None:
    """A learner gets no requests, because it may be empty or far behind."""
    assert set(Scene(learner=2).choices()) == {"a", "c"}


def test_cluster_wide_calls_go_to_the_meta_leader_once_it_is_known() -> None:
    """The leader of the meta group is learned from NOT_LEADER like the leader of a shard."""
    scene = Scene()
    scene.attempts = Attempts(Goal(CLUSTER, Target.ANY), Retries(chance=random.Random(7)))
    assert set(scene.choices()) == {"a", "b", "c"}
    detail = error_pb2.NotLeader(leader_node_id=3, leader_address="c", term=2)
    scene.balancer.failed(CLUSTER, "a", errors.NotLeaderError(detail=detail))
    assert scene.choices() == {"c": 200}


def test_the_connection_time_is_not_sampled() -> None:
    """The first response of a node does not affect its cost, because it includes connecting."""
    scene = Scene()
    scene.takes("a", 9.0, times=0)
    assert scene.loads.cost("a") == scene.loads.cost("b")


def test_p95_uses_the_newest_samples_of_each_kind() -> None:
    """The 95th percentile needs enough samples, ignores rare outliers, and forgets old samples."""
    hedging = Hedging()
    for number in range(SAMPLES_MIN - 1):
        hedging.took("list", 1.0 if number % 25 == 0 else 0.01)
        assert hedging.p95_s("list") is None
    hedging.took("list", 0.01)
    assert hedging.p95_s("list") == 0.01
    assert hedging.p95_s("get") is None
    for _ in range(SAMPLES_MAX + RENEWED_AFTER):
        hedging.took("list", 0.2)
    assert hedging.p95_s("list") == 0.2
