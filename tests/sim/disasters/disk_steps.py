"""The step in which a replica is copied to disks that may be too small.

The production controller decides each move in a FiniteDiskWorld that mirrors the history's cluster,
and whose copies have the sizes of a real snapshot. The history's cluster then repeats the move.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Final
from unittest import mock

from tests.sim.control_disks import DiskFilledError, FiniteDiskWorld
from tests.sim.disasters import fault_steps
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.nodes import GROUP
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.cluster.control import trends
from mailraft.node.engine import snapshot
from mailraft.v1 import job_pb2

TIGHT_STEPS = 45  # The operator enlarges the disks after this many steps of the controller.
SOURCE = 2  # The number of the node that gives up its replica, in the controller's world.


class _MirroredWorld(FiniteDiskWorld):
    """The control plane of a history's cluster."""

    def __init__(self, cluster, rng):
        has_witness = len(cluster.list_full_members()) < 3
        super().__init__(rng.getrandbits(32), ("",) * 3, 1, [3] if has_witness else [])
        store = cluster.leader.store
        with mock.patch.object(snapshot, "PACK_ROWS", len(list(store.rows(GROUP))) // 6 + 1):
            self._pack_sizes = [each.size_bytes for each in store.snapshot(GROUP).packs()]
        self._packs_received = {}
        self.size_bytes = sum(self._pack_sizes)
        self.set_accounts({0: (self.size_bytes, 0)})
        self.change_settings(replace_after_ms=4_000)

    def write_copy(self, node, key):
        disk = self.disks[node]
        number = self._packs_received.get(key, 0)
        if self.has_guards:
            disk.space.admit(GROUP, self._pack_sizes[number], received_bytes=disk.copies[key])
        self._packs_received[key] = number + 1
        disk.copies[key] += self._pack_sizes[number]
        if number + 1 == len(self._pack_sizes):
            disk.complete.add(key)

    def has_moved(self):
        return all(each.node_id != SOURCE for each in self.shard_replicas(GROUP))


async def move_to_small_disks(history: DisasterHistory, rng: Random) -> bool:
    """Let the controller take the replica off a node that is lost, leaving or nearly full."""
    cluster = history.cluster
    if not await fault_steps.make_intact(history):
        return False
    source = rng.choice(cluster.list_followers())
    world = _MirroredWorld(cluster, rng)
    # Nodes of an earlier release accept every copy. Only the others survive a wrong estimate.
    world.has_guards = rng.random() < 0.6
    if world.has_guards:
        world.compression[GROUP] = rng.choice((1, 0.5))
    spares = [world.disks[world.add_node()] for _ in range(rng.choice((1, 2)))]
    for disk in spares:
        disk.total_bytes = int(world.size_bytes * rng.uniform(0.5, 1.8))
    world.step()
    alarms = set(world.list_alarms())
    cause = rng.choice(("lost", "lost", "decommissioned", "nearly full"))
    history.log(f"n{source.number} is {cause}, and the spare nodes have small disks")
    if cause == "lost":
        cluster.lose([source])
        world.crash(SOURCE)
    elif cause == "decommissioned":
        world.begin(job_pb2.JobSpec(decommission={"node_id": SOURCE}))
    else:
        world.disks[SOURCE].total_bytes = int(world.disks[SOURCE].live_bytes / 0.85)
    try:
        with mock.patch.object(trends, "SHORTAGE_S", 2.0):
            _run_with_tight_disks(world, rng)
            alarms.update(world.list_alarms())
            for disk in spares:
                disk.total_bytes *= 100
            world.run_until(world.has_moved, 300, "moved")
    except DiskFilledError as error:
        raise GuaranteeViolation(ViolationKind.DISK_FILLED, str(error)) from None
    history.counts.details.update(world.counts)
    history.counts.details.update(f"alarms {each}" for each in alarms)
    await cluster.replace(source.number, witness=False)
    history.log(f"the controller has replaced the replica of n{source.number}")
    if source.up:
        await cluster.wait_until(lambda: not source.has_replica, "the removal of a moved replica")
        cluster.lose([source])
        cluster.remove_lost_nodes()
    return True


def _run_with_tight_disks(world, rng):
    for _ in range(TIGHT_STEPS):
        if world.has_moved():
            return
        world.step()
        receivers = [each for each in world.disks.values() if each.copies]
        if receivers and world.has_guards and rng.random() < 0.03:
            receivers[0].fill(rng.uniform(0.8, 0.95))


MOVE: Final = "small disks"
EVENTS: Final[Mapping[str, StepFunction]] = {MOVE: move_to_small_disks}
