"""Directed scenarios for log compaction and snapshots."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.scenarios import Scenario, expect
from tests.sim.scene import GROUP, SETTINGS, Scene

from mailraft.node.common.interfaces import replica_id
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.messages import SnapshotSent

# No entries are retained for a lagging follower, so a partitioned one needs a snapshot.
SMALL = replace(SETTINGS, compaction=CompactionLimits(entries_max=6, follower_bytes_max=0))


def base_index(scene: Scene, number: int) -> int:
    """Return the base index of a node's log."""
    return scene.disks[number].load(GROUP).base.index


def follower_behind_the_log() -> Scene:
    """A follower that rejects an append at the base of its leader's log receives a snapshot.

    After the snapshot it receives entries as before.
    """
    scene = Scene(3, settings=SMALL)
    scene.elect(1)
    scene.run_for(0.2)
    for number in range(8):
        scene.propose(1, b"v%d" % number)
        scene.settle(1, 2)
    expect(base_index(scene, 1) > 2, "progress: the leader's log is compacted")
    scene.drop(3)
    scene.run_for(1.0)
    expect((1, replica_id(3, 1)) in scene.snapshot_requests, "progress: a snapshot is requested")
    scene.deliver_snapshot(3, scene.snapshot(1))
    scene.step(1, SnapshotSent(GROUP, replica_id(3, 1)))
    scene.propose(1, b"after")
    scene.run_for(0.3)
    expect(
        scene.values(3) == [b"after"] and scene.status(3) == _expected_follower_status(scene, 3),
        "progress: n3 continues after the snapshot",
    )
    expect(scene.disks[3].applied(GROUP) == scene.disks[1].applied(GROUP), "digests: n3 is equal")
    return scene


def snapshot_for_an_earlier_incarnation() -> Scene:
    """A snapshot is neither installed nor acknowledged if its receiver was recreated meanwhile.

    The next snapshot is installed normally.
    """
    scene = Scene(3, settings=SMALL)
    scene.elect(1)
    scene.run_for(0.2)
    for number in range(8):
        scene.propose(1, b"v%d" % number)
        scene.settle(1, 2)
    scene.drop(3)
    arrived = scene.receive(3, scene.snapshot(1))
    scene.recreate_empty(3)
    scene.step(3, arrived)
    expect(
        scene.disks[3].applied(GROUP)[0] == 1,
        "unique incarnations: the snapshot for the earlier replica is installed",
    )
    scene.drop(3)
    scene.run_for(0.2)
    scene.deliver_snapshot(3, scene.snapshot(1))
    scene.step(1, SnapshotSent(GROUP, replica_id(3, 1)))
    scene.run_for(0.5)
    expect(scene.disks[3].applied(GROUP) == scene.disks[1].applied(GROUP), "digests: n3 is equal")
    expect(not scene.disks[3].load(GROUP).rejoining, "progress: n3 votes again")
    return scene


def _expected_follower_status(scene: Scene, number: int) -> object:
    leads = scene.status(1)
    return replace(leads, replica=replica_id(number, 1), leading=False)


def late_snapshot() -> Scene:
    """A delayed snapshot does not remove the later entries that its receiver has acknowledged."""
    scene = Scene(3)
    scene.elect(1)
    scene.settle()
    scene.propose(1, b"in the snapshot")
    scene.deliver(1, 2)
    scene.propose(1, b"acknowledged")
    scene.deliver(1, 3)  # n3 has both entries, but does not know that they are committed.
    scene.deliver(2, 1)
    snapshot = scene.snapshot(1)
    scene.deliver(3, 1)
    expect(b"acknowledged" in scene.values(1), "progress: it is committed by n1 and n3")
    scene.drop(3)
    scene.deliver_snapshot(3, snapshot)
    scene.drop(1)
    scene.elect(3, 2)
    scene.settle(2, 3)
    expect(
        b"acknowledged" in scene.values(3) + scene.values(2),
        "nothing acknowledged lost: n2 and n3 know nothing of it",
    )
    return scene


def power_cut_while_compacting() -> Scene:
    """A power failure after compaction loses no acknowledged entry.

    Compaction only moves the start of the log, and does not rewrite the retained entries.
    """
    scene = Scene(3, settings=SMALL)
    scene.elect(1)
    scene.settle()
    for number in range(8):
        scene.propose(1, b"v%d" % number)
    scene.deliver(1, 3)
    scene.deliver(1, 2)
    scene.drop_between(1, 3)
    scene.deliver(2, 1)
    scene.drop_between(1, 2)  # n2 learns the commit index with the next entry.
    scene.flushing.discard(2)
    scene.propose(1, b"acknowledged")
    scene.drop_between(1, 3)
    # The earlier entries are now committed, so n2 applies them and compacts its log.
    scene.deliver(1, 2)
    expect(base_index(scene, 2) > 2, "progress: n2 compacts its log")
    scene.flush(2)
    scene.deliver(2, 1)
    expect(b"acknowledged" in scene.values(1), "progress: it is committed by n1 and n2")
    scene.power_cut(2)
    scene.flushing.add(2)
    scene.drop(1)
    scene.elect(2, 3)
    scene.settle(2, 3)
    expect(
        b"acknowledged" in scene.values(2),
        "nothing acknowledged lost: n2 has lost what it had acknowledged",
    )
    return scene


def lost_disk() -> Scene:
    """A voter with an empty disk does not elect a candidate that lacks what it had acknowledged.

    It votes again once it has the leader's log.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.settle()
    scene.propose(1, b"acknowledged")
    scene.deliver(1, 2)
    scene.deliver(2, 1)
    expect(scene.values(1) == [b"acknowledged"], "progress: it is committed by n1 and n2")
    scene.drop(3)
    scene.lose_disk(2)
    scene.drop(1)
    scene.campaign(3)
    scene.settle(2, 3)
    expect(not scene.status(3).leading, "leader completeness: n3 leads without the entry")
    scene.step(1)  # n1 has had no contact with a quorum, so it steps down.
    scene.elect(1, 3)
    scene.run_for(1.0)
    expect(not scene.disks[2].load(GROUP).rejoining, "progress: n2 has finished rejoining")
    expect(b"acknowledged" in scene.values(2), "nothing acknowledged lost: n2 does not get it")
    for number in (1, 3):
        scene.drop(number)
    scene.elect(2, 3)
    return scene


SNAPSHOT_SCENARIOS: tuple[Scenario, ...] = (
    lost_disk,
    follower_behind_the_log,
    snapshot_for_an_earlier_incarnation,
    late_snapshot,
    power_cut_while_compacting,
)
