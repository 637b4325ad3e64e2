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
