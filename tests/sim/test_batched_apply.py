"""A follower applies in bounded batches, and stops doing so as soon as anything waits for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.sim.scene import GROUP, Scene

from mailraft.node.consensus.messages import WatchersChanged
from mailraft.node.consensus.settings import RaftSettings

SETTINGS = RaftSettings(election_timeout_max_s=1e6, apply_promptly_s=0.3)


def start_batching(settings: RaftSettings = SETTINGS) -> Scene:
    """Return a scene led by node 1, whose followers have one deferred and one uncommitted entry."""
    scene = Scene(3, settings=settings)
    scene.elect(1)
    scene.run_for(2 * settings.apply_promptly_s)
    write(scene, 3)
    assert scene.status(2).deferred_entries == scene.status(3).deferred_entries == 1
    return scene


def write(scene: Scene, entries: int, value: bytes = b"x") -> None:
    """Commit entries on node 1, one after another, while time stands still."""
    for _ in range(entries):
        scene.propose(1, value)
        scene.settle()


def count_unapplied(scene: Scene, number: int) -> int:
    """Return how many of the entries that node 1 has committed are not applied on a node."""
    return scene.status(1).commit_index - scene.applied[number][-1].index


def wait(scene: Scene, seconds: float) -> None:
    """Let time pass, run a step on every node, and deliver all frames."""
    scene.advance_time(seconds)
    for number in scene.hosts:
        scene.step(number)
    scene.settle()


def test_only_followers_defer_entries_and_only_for_the_batch_interval() -> None:
    """The leader applies at once, and sends the last commit index only with the next batch."""
    scene = start_batching()
    assert [count_unapplied(scene, each) for each in (1, 2, 3)] == [0, 2, 2]
    scene.transcript.clear()
    wait(scene, SETTINGS.commit_notice_s)
    assert not scene.transcript
    wait(scene, SETTINGS.apply_batch_s)
    wait(scene, SETTINGS.apply_batch_s)
    assert [count_unapplied(scene, each) for each in (1, 2, 3)] == [0, 0, 0]


def test_a_deferred_entry_is_applied_without_a_further_message() -> None:
    """The batch has a timer, so it is applied even if the leader is never heard from again."""
    scene = start_batching()
    scene.advance_time(SETTINGS.apply_batch_s)
    scene.step(2)
    assert scene.applied[2][-1].index == scene.status(2).commit_index


@pytest.mark.parametrize(
    ("value_bytes", "deferred_max"),
    [(1, SETTINGS.apply_batch_entries - 1), (SETTINGS.apply_batch_bytes // 4 + 1, 3)],
)
def test_a_batch_is_bounded_in_entries_and_bytes(value_bytes: int, deferred_max: int) -> None:
    """A batch is applied when it reaches either limit, although no time has passed."""
    scene = start_batching()
    backlogs = []
    for _ in range(3 * deferred_max + 6):
        write(scene, 1, bytes(value_bytes))
        backlogs.append(scene.status(2).commit_index - scene.applied[2][-1].index)
    assert max(backlogs[-deferred_max - 1 :]) == deferred_max


def test_a_read_gets_all_entries_without_any_delay() -> None:
    """A read index ends batching on its follower alone, until reads have stopped for a while."""
    scene = start_batching()
    token = scene.read(2)
    scene.settle()
    assert token in scene.outcomes
    assert [count_unapplied(scene, each) for each in (2, 3)] == [0, 2]
    write(scene, 3)
    assert scene.status(2).deferred_entries == 0
    scene.run_for(2 * SETTINGS.apply_promptly_s)
    write(scene, 3)
    assert scene.status(2).deferred_entries == 1


def test_a_watched_follower_is_as_current_as_without_batching() -> None:
    """A watched follower applies at once, and is sent each commit index after the short delay."""
    scene = start_batching()
    scene.step(3, WatchersChanged(GROUP, is_watched=True))
    assert scene.status(3).deferred_entries == 0
    write(scene, 1)
    wait(scene, SETTINGS.commit_notice_s)
    assert [count_unapplied(scene, each) for each in (2, 3)] == [3, 0]
    scene.step(3, WatchersChanged(GROUP, is_watched=False))
    write(scene, 3)
    assert scene.status(3).deferred_entries == 2


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda scene: scene.transfer(1, 2), id="it becomes the leader"),
        pytest.param(lambda scene: scene.transfer(1, 3), id="another becomes the leader"),
        pytest.param(lambda scene: scene.change(1, [1, 2]), id="the configuration changes"),
        pytest.param(lambda scene: scene.prepare_shutdown(2), id="it shuts down"),
    ],
)
def test_an_event_ends_the_delay(event: Callable[[Scene], object]) -> None:
    """After a change of leader or members, or before a shutdown, nothing remains deferred."""
    scene = start_batching(replace(SETTINGS, apply_batch_entries=1_000))
    event(scene)
    scene.settle()
    assert scene.applied[2][-1].index == scene.status(2).commit_index


def test_the_position_for_a_quorum_read_includes_deferred_entries() -> None:
    """A QUORUM read does not return an older state because a follower has deferred entries."""
    scene = start_batching()
    position = scene.hosts[2].position(GROUP, scene.applied[2][-1].index)
    assert position is not None
    assert position.applied_index == scene.status(2).commit_index
