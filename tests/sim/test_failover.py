"""Measures, in simulated time, how long a failover takes and how many elections it needs."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from tests.sim.world import KEEPALIVE_S, World

SEEDS = 15
GROUPS = 4
# These limits count from the moment that the streams break. Half of all failovers take only the
# short timeout and one flush per vote. The others need up to one more election timeout, after a
# split vote.
NOTICED_P50_S, NOTICED_MAX_S = 0.45, 1.3
TERMS_MAX = 2


@dataclass(frozen=True, slots=True)
class Failover:
    """The longest failover time and the most elections among the groups that a dead node led."""

    duration_s: float
    terms: int


def fail_over(seed: int, nodes: int, *, unnoticed: bool) -> Failover:
    """Cut the power of the leader of group 1, and measure the failover of all its groups."""
    world = World(seed, nodes=nodes, groups=GROUPS)
    world.run_until(lambda: all(map(world.leader, world.groups)), 5.0, "all groups have leaders")
    world.run(1.0)
    dead = world.leader(1)
    assert dead is not None
    led = [group for group in world.groups if world.leader(group) == dead]
    before = {group: _term(world, group) for group in led}
    world.crash(dead, unnoticed=unnoticed)
    start_s = world.now
    world.run_until(lambda: all(map(world.leader, led)), 5.0, "other nodes take over its groups")
    duration_s = world.now - start_s
    return Failover(duration_s, max(_term(world, group) - before[group] for group in led))


def _term(world: World, group: int) -> int:
    return max(term for led_group, term in world.watch.leaders if led_group == group)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_killed_leader_is_replaced_at_once(nodes: int) -> None:
    """Followers react to broken streams without an election timeout, and rarely split the vote."""
    results = [fail_over(seed, nodes, unnoticed=False) for seed in range(SEEDS)]
    slowest_s = sorted(each.duration_s for each in results)
    terms = [each.terms for each in results]
    print(f"{nodes} nodes: p50 {slowest_s[SEEDS // 2]:.3f} s, max {slowest_s[-1]:.3f} s, {terms}")
    assert slowest_s[SEEDS // 2] <= NOTICED_P50_S
    assert slowest_s[-1] <= NOTICED_MAX_S
    assert max(terms) <= TERMS_MAX


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_silent_failure_is_detected_by_the_election_timeout(nodes: int) -> None:
    """If no stream breaks, the election timeout detects a dead leader before keepalive does."""
    results = [fail_over(seed, nodes, unnoticed=True) for seed in range(SEEDS)]
    slowest_s = sorted(each.duration_s for each in results)
    terms = [each.terms for each in results]
    print(f"{nodes} nodes: p50 {slowest_s[SEEDS // 2]:.3f} s, max {slowest_s[-1]:.3f} s, {terms}")
    assert slowest_s[SEEDS // 2] < KEEPALIVE_S
    assert max(terms) <= TERMS_MAX


def test_a_leader_whose_streams_break_stays() -> None:
    """A live leader whose streams break makes contact again before any follower campaigns."""
    for seed in range(SEEDS):
        world = World(seed, groups=GROUPS)
        world.run_until(lambda: all(map(world.leader, world.groups)), 5.0, "leaders")  # noqa: B023
        world.run(1.0)
        elections = dict(world.watch.leaders)
        for number in world.nodes:
            world.break_streams(number)
            world.run(0.7)
        world.run(2.0)
        assert world.watch.leaders == elections, seed
