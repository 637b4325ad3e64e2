"""The steps of a history in which replicas are copied to disks that may be too small.

The production controller decides each move in a FiniteDiskWorld that mirrors the history's cluster.
Its copies are real snapshots, and the store that completes one becomes a member of that cluster.
The disks are enlarged before a step ends, so the other steps never lack space.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from random import Random
from typing import Final
from unittest import mock

from tests.sim.control_disks import DiskFilledError, FiniteDiskWorld
from tests.sim.disasters import steps
from tests.sim.disasters.history import DisasterHistory, GuaranteeViolation, ViolationKind
from tests.sim.disasters.nodes import GROUP, SimulatedNode

from mailraft.cluster.control import trends
from mailraft.node.common.interfaces import InstallSnapshot, LogBase, replica_id
from mailraft.node.engine import snapshot
from mailraft.node.engine.store import NodeStore
from mailraft.v1 import job_pb2

TIGHT_STEPS = 45  # The operator enlarges the disks after this many steps of the controller.
SOURCE = 2  # The number of the node that gives up its replica, in the controller's world.


class _SnapshotCopy:
    """A snapshot of the leader that is being written to the store of a new node."""

    def __init__(self, cluster, number):
        self.replica = replica_id(number, 1)
        self.directory = cluster.get_directory(number)
        self.store = NodeStore.open(self.directory, cluster_id=cluster.id, node=number)
        self.store.create_group(GROUP, self.replica, cluster.configuration)
        self._configuration = cluster.configuration
        self._source = cluster.leader.store.snapshot(GROUP)
        rows = len(list(cluster.leader.store.rows(GROUP)))
        with mock.patch.object(snapshot, "PACK_ROWS", rows // 6 + 1):
            self.packs = list(self._source.packs())
        self._generation = self.store.reserve_generation(GROUP)
        self.sink = self.store.receive(GROUP, self._generation)

    def install(self):
        applied = self._source.applied
        self.sink.finish(self._source.totals, applied)
        base = LogBase(applied.index, applied.term, self._configuration)
        self.store.write([InstallSnapshot(GROUP, self._generation, base, applied.digest)])


class _MirroredWorld(FiniteDiskWorld):
    """The control plane of a history's cluster."""

    def __init__(self, cluster, rng):
        has_witness = len(cluster.list_full_members()) < 3
        super().__init__(rng.getrandbits(32), ("",) * 3, 1, [3] if has_witness else [])
        self._cluster = cluster
        self.snapshots = {}
        self.size_bytes = sum(p.size_bytes for p in cluster.leader.store.snapshot(GROUP).packs())
        self.set_accounts({0: (self.size_bytes, 0)})
        self.change_settings(replace_after_ms=4_000)

    def write_copy(self, node, key):
        if key not in self.snapshots:
            self.snapshots[key] = _SnapshotCopy(self._cluster, self._cluster.reserve_number())
        copy = self.snapshots[key]
        disk = self.disks[node]
        pack = copy.packs[copy.sink.packs_received]
        if self.has_guards:
            disk.space.admit(GROUP, pack.size_bytes, received_bytes=disk.copies[key])
        copy.sink.add(pack)
        disk.copies[key] += pack.size_bytes
        if pack is copy.packs[-1]:
            copy.install()
            disk.complete.add(key)

    def has_moved(self):
        return all(each.node_id != SOURCE for each in self.shard_replicas(GROUP))


async def move_to_small_disks(history: DisasterHistory, rng: Random) -> bool:
    """Let the controller take the replica off a node that is lost, leaving or nearly full."""
    cluster = history.cluster
    source = await _choose_follower(history, rng)
    if source is None:
        return False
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
            await _run_with_tight_disks(history, world, rng)
            alarms.update(world.list_alarms())
            for disk in spares:
                disk.total_bytes *= 100
            world.run_until(world.has_moved, 300, "moved")
    except DiskFilledError as error:
        raise GuaranteeViolation(ViolationKind.DISK_FILLED, str(error)) from None
    finally:
        for copy in world.snapshots.values():
            copy.store.close()
    _adopt_new_replica(history, world, source)
    history.counts.disks.update(world.counts)
    history.counts.disks.update(f"alarms {each}" for each in alarms)
    return True


async def _run_with_tight_disks(history, world, rng):
    for _ in range(TIGHT_STEPS):
        if world.has_moved():
            return
        world.step()
        receivers = [each for each in world.disks.values() if each.copies]
        if receivers and rng.random() < 0.1:
            await steps.run_step(history, "delivery", rng)
        if receivers and world.has_guards and rng.random() < 0.03:
            receivers[0].fill(rng.uniform(0.8, 0.95))


def _adopt_new_replica(history, world, source):
    """Repeat the controller's change of members in the history's cluster."""
    cluster = history.cluster
    [new] = [
        c for (_, r), c in world.snapshots.items() if r in world.groups[GROUP].committed.voters
    ]
    for copy in world.snapshots.values():
        if copy is not new:
            shutil.rmtree(copy.directory)
    if source.up:
        cluster.lose([source])
    cluster._change_voters([new.replica], source.number)
    history.log(f"the controller has replaced the replica of n{source.number}")


async def _choose_follower(history: DisasterHistory, rng: Random) -> SimulatedNode | None:
    """Choose a full follower, or return None unless the cluster could do without it."""
    cluster = history.cluster
    if cluster.unreachable or not await steps.is_intact(history):
        return None
    cluster.replicate_to_all()
    return rng.choice([each for each in cluster.list_full_members() if each is not cluster.leader])


MOVE: Final = "small disks"
EVENTS: Final[Mapping[str, steps.StepFunction]] = {MOVE: move_to_small_disks}
