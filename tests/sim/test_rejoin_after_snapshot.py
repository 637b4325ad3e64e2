"""A replica that was rebuilt from a snapshot votes again, even if its shard is idle."""

from __future__ import annotations

from tests.sim.scene import GROUP, Scene
from tests.sim.snapshot_scenarios import SMALL

from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.messages import FrameReceived, SnapshotSent


def test_the_acknowledgement_of_a_snapshot_does_not_cancel_the_probe() -> None:
    """The end of the transfer and the acknowledgement reach the leader in one step."""
    scene = Scene(3, settings=SMALL)
    scene.elect(1)
    scene.run_for(0.2)
    for number in range(8):
        scene.propose(1, b"v%d" % number)
        scene.settle()
    scene.run_for(0.2)
    scene.recreate_empty(3)
    scene.run_for(1.0)
    assert (1, scene.replica(3)) in scene.snapshot_requests
    scene.deliver_snapshot(3, scene.snapshot(1))
    frames = map(raft_pb2.ExchangeRequest.FromString, scene.take(3, 1))
    replies = [FrameReceived(3, 1, frame) for frame in frames]
    assert replies
    scene.step(1, SnapshotSent(GROUP, scene.replica(3)), *replies)
    scene.run_for(2.0)
    assert not scene.disks[3].load(GROUP).rejoining
