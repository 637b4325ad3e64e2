"""The balancer sends a request to the leader, to a nearby replica, or to one with little load."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest

from mailraft.router.core.attempts import AttemptHistory, Destination, ReplicaTarget
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.hedging import (
    RECOMPUTE_AFTER_SAMPLES,
    SAMPLES_MAX,
    SAMPLES_MIN,
    HedgingPolicy,
)
from mailraft.router.core.loads import DECAY_S, NodeLoads
from mailraft.router.core.retries import RetryState
from mailraft.router.core.table import CLUSTER
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import errors
from mailraft.wire.deadlines import RESUME_AT_KEY
from mailraft.wire.slots import SLOTS


class Clock:
    """A fake monotonic clock that the test advances."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def make_cluster_map(*, leader: int = 0, learner: int = 0) -> cluster_pb2.ClusterMap:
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


class BalancerFixture:
    """A balancer with a fake clock, from which a test samples 200 choices."""

    def __init__(
        self, target: ReplicaTarget = ReplicaTarget.ANY, zone: str = "", **map_args: int
    ) -> None:
        self.clock = Clock()
        self.loads = NodeLoads(self.clock)
        self.balancer = Balancer(
            make_cluster_map(**map_args), self.loads, zone=zone, now=self.clock
        )
        retries = RetryState(rng=random.Random(7))
        self.attempts = AttemptHistory(Destination(1, target, replica_id=2), retries)

    def choose(self) -> str:
        endpoint = self.balancer.choose(self.attempts)
        return endpoint.address if endpoint else ""

    def sample_choices(self) -> Counter[str]:
        return Counter(self.choose() for _ in range(200))

    def record_latency(self, address: str, latency_s: float, times: int = 10) -> None:
        """Record responses of the given latency, after a first response that counts as
        connecting.
        """
        for _ in range(times + 1):
            started_s = self.loads.start_attempt(address)
            self.clock.now_s += latency_s
            self.loads.finish_attempt(address, started_s, sampled=True)


def test_reads_that_may_go_anywhere_are_spread() -> None:
    """Reads are spread over all replicas, so that the leader keeps capacity for writes."""
    counts = BalancerFixture(leader=1).sample_choices()
    assert set(counts) == {"a", "b", "c"}
    assert min(counts.values()) > 40


def test_a_slow_replica_is_avoided_and_later_tried_again() -> None:
    """A slow replica gets no reads until its latency estimate has decayed."""
    fixture = BalancerFixture()
    for address, latency_s in (("a", 0.005), ("b", 0.005), ("c", 0.5)):
        fixture.record_latency(address, latency_s)
    assert fixture.sample_choices()["c"] == 0
    fixture.clock.now_s += 60 * DECAY_S
    assert fixture.sample_choices()["c"] > 20


def test_a_busy_replica_is_avoided() -> None:
    """Among equally fast replicas, one with many calls in flight is not chosen."""
    fixture = BalancerFixture()
    for _ in range(5):
        fixture.loads.start_attempt("a")
    assert fixture.sample_choices()["a"] == 0


def test_an_abandoned_attempt_raises_the_cost_and_a_rejection_does_not_lower_it() -> None:
    """An abandoned attempt marks a node as slow, and a quick rejection does not make it look
    fast.
    """
    fixture = BalancerFixture()
    for address in ("a", "b", "c"):
        fixture.record_latency(address, 0.005)
    started_s = fixture.loads.start_attempt("c")
    fixture.clock.now_s += 1.0
    fixture.loads.finish_attempt("c", started_s, sampled=True, succeeded=False)
    assert fixture.sample_choices()["c"] == 0
    slow = fixture.loads.estimate_cost("c")
    started_s = fixture.loads.start_attempt("c")
    fixture.loads.finish_attempt("c", started_s, sampled=True, error=errors.NoLeaderError())
    assert fixture.loads.estimate_cost("c") == slow


def test_an_overloaded_replica_is_avoided_for_its_retry_delay() -> None:
    """A replica that responds OVERLOADED gets no reads until its retry delay has passed."""
    fixture = BalancerFixture()
    with (
        pytest.raises(errors.OverloadedError),
        fixture.loads.measure_attempt("b", sampled=True),
    ):
        raise errors.OverloadedError(retry_after_ms=400)
    assert fixture.loads.estimate_cost("b") == math.inf
    assert fixture.sample_choices()["b"] == 0
    fixture.clock.now_s += 0.5
    assert fixture.sample_choices()["b"] > 20


def test_the_local_zone_is_preferred_unless_it_is_busy() -> None:
    """The replica in the local zone is chosen unless it costs three times as much as another."""
    fixture = BalancerFixture(zone="b")
    for address in ("a", "b", "c"):
        fixture.record_latency(address, 0.005)
    assert fixture.sample_choices() == {"b": 200}
    fixture.record_latency("b", 0.1)
    counts = fixture.sample_choices()
    assert counts["b"] == 0
    assert set(counts) == {"a", "c"}


def test_a_session_read_moves_to_the_fresher_replica() -> None:
    """The fresher replica that REPLICA_LAGGING names is chosen regardless of its cost."""
    fixture = BalancerFixture()
    fixture.record_latency("c", 0.5)
    detail = error_pb2.ReplicaLagging(fresher_replica_id=3)
    fixture.attempts.record_failure(
        "a", errors.ReplicaLaggingError(detail=detail), 5.0, lambda: True
    )
    assert fixture.sample_choices() == {"c": 200}


def test_an_unfinished_query_returns_to_its_replica() -> None:
    """A replica that has built part of a list gets the next attempt, until the time is up."""
    fixture = BalancerFixture()
    fixture.record_latency("c", 0.5)
    error = errors.DeadlineExceededError("not finished", metadata={RESUME_AT_KEY: "3"})
    fixture.attempts.record_failure("c", error, 5.0, lambda: True)
    assert fixture.sample_choices() == {"c": 200}
    with pytest.raises(errors.DeadlineExceededError, match="not finished"):
        fixture.attempts.record_failure("c", error, 0.1, lambda: True)


def test_a_redirected_read_goes_to_the_leader() -> None:
    """After a follower responds NOT_LEADER to a read, the next attempt goes to the leader."""
    fixture = BalancerFixture(leader=2)
    fixture.attempts.record_failure("a", errors.NotLeaderError(), 5.0, lambda: True)
    assert fixture.sample_choices() == {"b": 200}


def test_writes_go_to_the_leader_and_without_one_to_any_voter() -> None:
    """A write goes to the leader, unless the leader is suspect, in which case it is tried last."""
    fixture = BalancerFixture(ReplicaTarget.LEADER, leader=3)
    assert fixture.sample_choices() == {"c": 200}
    fixture.loads.mark_suspect("c")
    assert set(fixture.sample_choices()) == {"a", "b"}
    fixture.attempts.tried |= {"a", "b"}
    assert fixture.choose() == "c"
    fixture.attempts.tried.add("c")
    assert not fixture.choose()


def test_a_required_replica_is_the_only_candidate() -> None:
    """If a request requires one replica, no other replica is ever chosen."""
    fixture = BalancerFixture(ReplicaTarget.EXACT, leader=1)
    assert fixture.sample_choices() == {"b": 200}
    fixture.attempts.tried.add("b")
    assert not fixture.choose()


def test_a_learner_is_never_chosen() -> None:
    """A learner gets no requests, because it may be empty or far behind."""
    assert set(BalancerFixture(learner=2).sample_choices()) == {"a", "c"}


def test_cluster_wide_calls_go_to_the_meta_leader_once_it_is_known() -> None:
    """The leader of the meta group is learned from NOT_LEADER like the leader of a shard."""
    fixture = BalancerFixture()
    fixture.attempts = AttemptHistory(
        Destination(CLUSTER, ReplicaTarget.ANY), RetryState(rng=random.Random(7))
    )
    assert set(fixture.sample_choices()) == {"a", "b", "c"}
    detail = error_pb2.NotLeader(leader_node_id=3, leader_address="c", term=2)
    fixture.balancer.record_failure(CLUSTER, "a", errors.NotLeaderError(detail=detail))
    assert fixture.sample_choices() == {"c": 200}


def test_the_connection_time_is_not_sampled() -> None:
    """The first response of a node does not affect its cost, because it includes connecting."""
    fixture = BalancerFixture()
    fixture.record_latency("a", 9.0, times=0)
    assert fixture.loads.estimate_cost("a") == fixture.loads.estimate_cost("b")


def test_p95_uses_the_newest_samples_of_each_kind() -> None:
    """The 95th percentile needs enough samples, ignores rare outliers, and forgets old samples."""
    hedging = HedgingPolicy()
    for number in range(SAMPLES_MIN - 1):
        hedging.record_latency("list", 1.0 if number % 25 == 0 else 0.01)
        assert hedging.get_p95_s("list") is None
    hedging.record_latency("list", 0.01)
    assert hedging.get_p95_s("list") == 0.01
    assert hedging.get_p95_s("get") is None
    for _ in range(SAMPLES_MAX + RECOMPUTE_AFTER_SAMPLES):
        hedging.record_latency("list", 0.2)
    assert hedging.get_p95_s("list") == 0.2
