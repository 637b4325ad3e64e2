"""Preferred nodes succeed a leader that fails or stops, and other nodes lead if they cannot."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.sim.scene import SETTINGS, Scene

TIMED = replace(SETTINGS, election_timeout_max_s=1.0)


def start_scene(preferred: set[int], seed: int = 0, voters: int = 3) -> Scene:
    """Return a group that n1 leads, and whose election timers expire by themselves."""
    scene = Scene(voters, settings=TIMED)
    scene.seeds = {number: 10 * seed + number for number in scene.hosts}
    scene.power_cut(*scene.hosts)
    scene.elect(1)
    scene.run_for(0.2)
    for host in scene.hosts.values():
        host.prefer_leaders(frozenset(preferred))
    scene.run_for(0.2)
    return scene


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("near", [2, 3])
def test_the_preferred_follower_wins_the_first_election(near: int, *, is_killed: bool) -> None:
    """This holds both if the streams to the leader break and if it only falls silent."""
    for seed in range(8):
        scene = start_scene({1, near}, seed)
        if is_killed:
            scene.break_streams(1, 2, 3)
        timeout_s = TIMED.leader_lost_max_s if is_killed else TIMED.election_timeout_max_s
        scene.run_for(timeout_s + TIMED.heartbeat_s, 2, 3)
        assert scene.status(near).leading, seed
        assert scene.status(near).term == 2


def test_no_follower_waits_for_the_failed_leader() -> None:
    """The election is not delayed if the leader was the only preferred voter."""
    scene = start_scene({1})
    scene.break_streams(1, 2, 3)
    scene.run_for(TIMED.leader_lost_max_s + TIMED.heartbeat_s, 2, 3)
    assert {2, 3} & set(scene.leaders())


def test_a_longer_log_ends_the_wait() -> None:
    """A follower campaigns as soon as it has rejected a preferred candidate that lacks entries."""
    scene = start_scene({1, 2})
    scene.propose(1, b"acknowledged")
    scene.settle(1, 3)
    scene.break_streams(1, 2, 3)
    scene.run_for(TIMED.leader_lost_max_s + TIMED.heartbeat_s, 2, 3)
    assert scene.status(3).leading
    assert scene.values(3) == [b"acknowledged"]


def test_the_others_elect_a_leader_without_the_preferred_nodes() -> None:
    """Preferred nodes that fall silent together only delay the election."""
    scene = start_scene({1, 2}, voters=5)
    scene.run_for(2 * TIMED.election_timeout_max_s, 3, 4, 5)
    assert {3, 4, 5} & set(scene.leaders())


@pytest.mark.parametrize("near", [2, 3])
def test_a_stopping_leader_chooses_the_preferred_follower(near: int) -> None:
    """Both followers have the whole log, so only the preference decides."""
    scene = start_scene({1, near})
    scene.prepare_shutdown(1)
    scene.settle()
    assert scene.leaders() == [near]


def test_a_preferred_follower_that_declines_is_passed_over() -> None:
    """If both preferred nodes stop together, the remaining node receives the leadership."""
    scene = start_scene({1, 2})
    scene.prepare_shutdown(2)
    scene.prepare_shutdown(1)
    scene.run_for(2 * TIMED.election_timeout_min_s)
    assert scene.leaders() == [3]


def test_heartbeats_measure_the_round_trip() -> None:
    """The result follows a link that has become slower, and is 0 for an unknown peer."""
    scene = start_scene(set())
    for _ in range(10):
        scene.advance_time(0.11)
        scene.step(1)
        scene.advance_time(0.001)
        scene.settle(1, 2)
        scene.advance_time(0.079)
        scene.deliver(1, 3)
        scene.deliver(3, 1)
        scene.drop(1)
    assert scene.hosts[1].get_round_trip_s(2) == pytest.approx(0.001)
    assert scene.hosts[1].get_round_trip_s(3) == pytest.approx(0.08)
    assert scene.hosts[1].get_round_trip_s(4) == 0
