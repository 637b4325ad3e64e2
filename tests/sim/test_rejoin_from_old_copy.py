"""A replica that starts from an old copy of its disk rejoins with the data that it has."""

from __future__ import annotations

from tests.sim.scene import GROUP, Scene


def test_the_vote_of_the_current_term_is_kept() -> None:
    """No election has taken place since the copy was made, and a term allows only one vote."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    disk = scene.disks[2]
    before = disk.load(GROUP).hard_state
    assert before.voted_for == scene.replica(1)
    disk.mark_lost(GROUP)
    disk.flush()
    scene.power_cut(2)
    assert disk.load(GROUP).rejoining
    scene.run_for(2.0)
    assert not disk.load(GROUP).rejoining
    assert disk.load(GROUP).hard_state == before


def test_an_outdated_configuration_does_not_hide_the_leader() -> None:
    """The replica is created with the first members, of which the leader is not one."""
    scene = Scene(3, spares=1)
    scene.elect(1)
    scene.run_for(0.2)
    for voters, learners in (((1, 2, 3), (4,)), ((1, 2, 3, 4), ()), ((1, 2, 4), ())):
        scene.change(1, voters, learners)
        scene.run_for(0.5)
    scene.transfer(1, 4)
    scene.run_for(1.0)
    assert scene.leaders() == [4]
    scene.lose_disk(2)
    scene.run_for(3.0)
    assert scene.leaders() == [4]
    assert scene.log(2) == scene.log(4)
    assert not scene.disks[2].load(GROUP).rejoining
