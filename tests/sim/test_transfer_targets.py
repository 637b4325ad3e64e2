"""A leader that chooses the target of a leadership transfer avoids an apply backlog."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.sim.scene import SETTINGS, Scene

from mailraft.node.consensus.messages import Event, Ready

BACKLOG_ENTRIES = 4


class SlowApplyScene(Scene):
    """A scene in which the nodes in `stalled` never report that they have applied an entry."""

    stalled: tuple[int, ...] = ()

    def _execute(self, number: int, ready: Ready) -> list[Event]:
        events = super()._execute(number, ready)
        return [] if number in self.stalled else events


@pytest.mark.parametrize(("stalled", "expected"), [((2,), {3}), ((3,), {2}), ((2, 3), {2, 3})])
def test_a_follower_with_a_backlog_is_the_last_choice(
    stalled: tuple[int, ...], expected: set[int]
) -> None:
    """A node that shuts down still transfers its leadership if every follower has a backlog."""
    scene = SlowApplyScene(3, settings=replace(SETTINGS, apply_backlog_entries=BACKLOG_ENTRIES))
    scene.elect(1)
    scene.settle()
    scene.stalled = stalled
    for number in range(3 * BACKLOG_ENTRIES):
        scene.propose(1, b"%d" % number)
        scene.settle()
        scene.run_for(SETTINGS.apply_batch_s)
    scene.prepare_shutdown(1)
    scene.settle()
    [leader] = scene.leaders()
    assert leader in expected
