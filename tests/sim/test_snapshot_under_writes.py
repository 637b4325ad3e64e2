"""A leader keeps its log for the receiver of a snapshot until that replica has caught up."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.sim.scene import GROUP, SETTINGS, Scene
from tests.sim.snapshot_scenarios import base_index

from mailraft.node.consensus import snapshots
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.messages import SnapshotSent

LIMITS = CompactionLimits(entries_max=6, follower_bytes_max=1_000)


def write_without_n3(scene: Scene) -> None:
    """Commit twice as many bytes as the leader keeps for an ordinary follower."""
    for _ in range(10):
        scene.propose(1, b"x" * 200)
        scene.settle(1, 2)
    scene.drop(3)


@pytest.fixture
def scene() -> Scene:
    """Return a scene in which n3 has missed many writes both during and after its snapshot."""
    scene = Scene(3, settings=replace(SETTINGS, compaction=LIMITS))
    scene.elect(1)
    scene.run_for(0.2)
    write_without_n3(scene)
    scene.run_for(1.0)
    assert len(scene.snapshot_requests) == 1
    snapshot = scene.snapshot(1)
    write_without_n3(scene)
    scene.deliver_snapshot(3, snapshot)
    scene.step(1, SnapshotSent(GROUP, scene.replica(3)))
    write_without_n3(scene)
    return scene


def test_one_snapshot_suffices_under_steady_writes(scene: Scene) -> None:
    """The receiver catches up from the log, and is an ordinary follower afterwards."""
    scene.run_for(1.0)
    assert len(scene.snapshot_requests) == 1
    assert scene.disks[3].applied(GROUP) == scene.disks[1].applied(GROUP)
    write_without_n3(scene)
    assert base_index(scene, 1) > scene.status(3).last_index


def test_the_log_is_not_kept_for_a_receiver_that_has_stopped(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader compacts its log once the receiver has made no progress for some time."""
    assert base_index(scene, 1) <= scene.status(3).last_index
    monkeypatch.setattr(snapshots, "CATCH_UP_STALL_S_MAX", 0.5)
    scene.run_for(1.0, 1, 2)
    write_without_n3(scene)
    assert base_index(scene, 1) > scene.status(3).last_index
