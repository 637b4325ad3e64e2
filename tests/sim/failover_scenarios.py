"""Directed scenarios in which a leader fails or appears to fail (see scenarios.py)."""

from __future__ import annotations

from tests.sim.scenarios import Scenario, expect
from tests.sim.scene import GROUP, SETTINGS, Scene


def leader_is_killed() -> Scene:
    """A leader whose node was killed is replaced well before an election timeout has passed.

    The followers react to their broken streams, and a random delay decides which one campaigns
    first.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.drop(1)
    scene.break_streams(1, 2, 3)
    scene.run_for(SETTINGS.leader_lost_max_s + SETTINGS.heartbeat_s, 2, 3)
    expect(len(scene.leaders()) == 2, "progress: n2 or n3 replaces n1")
    terms = {scene.status(number).term for number in (2, 3)}
    expect(terms == {2}, "no needless election: one of them is elected, in the next term")
    return scene


def streams_to_a_live_leader_break() -> Scene:
    """A live leader keeps its followers when their streams to it break (thesis section 9.6).

    Followers that receive its next heartbeat do not campaign, and the others reject the pre-vote of
    one that does not receive it.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.break_streams(1, 2, 3)
    scene.reconnect(1, 2, 3)
    scene.run_for(0.6)
    expect(
        not any("pre-vote" in line for line in scene.transcript[-10:]),
        "no needless election: a follower that hears its leader campaigns",
    )
    scene.break_streams(1, 3)
    for _ in range(6):
        scene.run_for(0.1, 1, 2)
        scene.drop_between(1, 3)
        scene.step(3)
        scene.settle(2, 3)
    expect(
        any("rejects the pre-vote" in line for line in scene.transcript), "progress: n3 campaigns"
    )
    expect(
        scene.leaders() == [1] and scene.status(1).term == scene.status(3).term == 1,
        "no needless election: a leader that is heard by the others is deposed",
    )
    return scene


def leader_shuts_down() -> Scene:
    """A stopping node transfers its leadership, never becomes leader again, and still votes."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.propose(1, b"before")
    scene.prepare_shutdown(1)
    scene.settle()
    (leader,) = scene.leaders()
    expect(leader != 1 and scene.values(leader) == [b"before"], "progress: another node leads")
    scene.transfer(leader, 1)
    scene.run_for(0.7)
    expect(
        scene.leaders() == [leader] and scene.status(leader).term == 2,
        "transfer: a node that stops is made leader again",
    )
    other = 5 - leader
    scene.drop(leader)
    scene.elect(other, 1)
    expect(scene.status(other).leading, "progress: its vote still counts")
    return scene


def no_transfer_to_a_rejoining_voter() -> Scene:
    """Leadership is never transferred to a rejoining voter, however complete its log is.

    Such a voter may not campaign, so the leader would stop without a successor.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.lose_disk(2)
    scene.recall(2, 1)
    scene.drop(3)  # n3 has not answered the recall request yet.
    scene.run_for(0.2, 1, 2)
    expect(scene.disks[2].load(GROUP).rejoining, "progress: n2 waits for n3")
    expect(scene.log(2) == scene.log(1), "progress: n2 has caught up")
    scene.prepare_shutdown(1)
    scene.settle(1, 3)
    scene.settle(1, 3)
    expect(scene.leaders() == [3], "transfer: no node takes over")
    return scene


FAILOVER_SCENARIOS: tuple[Scenario, ...] = (
    leader_is_killed,
    streams_to_a_live_leader_break,
    leader_shuts_down,
    no_transfer_to_a_rejoining_voter,
)
