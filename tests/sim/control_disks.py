"""A ControlWorld whose nodes have finite disks, which the production CopySpace guards."""

from __future__ import annotations

from collections import Counter

from tests.sim.control_splits import SplittingWorld
from tests.sim.control_world import STEP_S, ControlWorld
from tests.sim.watch import PropertyError

from mailraft.cluster.control.disk_alarms import iter_space_alarms
from mailraft.cluster.control.observed import AdvanceJobAction, StartJobAction
from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COPYING
from mailraft.node.common.interfaces import META_GROUP, is_witness
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import DiskReserve
from mailraft.node.runtime.copy_space import CopySpace, CopySpaceError
from mailraft.v1 import job_pb2

RESERVE = DiskReserve()
STEPS_PER_COPY = 8
RECLAIM_STEPS = 20  # Deleted data keeps its disk space for this long.


class DiskFilledError(PropertyError):
    """A copy has taken a disk below its reserve."""


class FiniteDisk:
    """The disk of one node. It also stands in for the store of that node's CopySpace."""

    def __init__(self, now_s):
        self.total_bytes = 1 << 50
        self.foreign_bytes = 0  # The files of other programs.
        self.replicas = {}  # The bytes of each voter, by shard.
        self.copies = {}  # The bytes of each learner or fork, by shard and replica ID or child.
        self.complete = set()  # The keys of the complete copies.
        self.garbage = Counter()  # The bytes that are reclaimed at each step.
        self.space = CopySpace(self, RESERVE, now_s)

    @property
    def live_bytes(self):
        return sum(self.replicas.values()) + sum(self.copies.values())

    @property
    def free_bytes(self):
        return max(
            0, self.total_bytes - self.live_bytes - self.garbage.total() - self.foreign_bytes
        )

    @property
    def is_full(self):
        return self.free_bytes < RESERVE.bytes_for(self.total_bytes)

    def fill(self, used_ratio):
        """Let another program fill the disk up to a fraction of its size."""
        self.foreign_bytes += max(0, self.free_bytes - int((1 - used_ratio) * self.total_bytes))

    def disk_usage(self):
        return DiskUsage(self.total_bytes, self.free_bytes)

    def statistics(self, _names):
        return {}


class FiniteDiskWorld(SplittingWorld):
    """A simulated cluster in which copies take time and disk space.

    Without `has_guards`, nodes accept every copy, so that only the controller protects their disks.
    """

    def __init__(self, seed, hosts, shards, witnesses=()):
        super().__init__(seed, hosts, shards, witnesses)
        self.has_guards = True
        self.compression = {}  # The stored fraction of each shard's mail, which no node reports.
        self.counts = Counter()
        self.disks = {number: FiniteDisk(self._now_s) for number in self.nodes}
        self.after_delivery = self._count_action

    def add_node(self, *, witness=False):
        number = super().add_node(witness=witness)
        self.disks[number] = FiniteDisk(self._now_s)
        return number

    def get_stored_size(self, shard):
        return int(self.groups[shard].usage.size_bytes * self.compression.get(shard, 1))

    def list_alarms(self):
        """Return the message of each alarm of the disk budget, by ID."""
        self.run_until(lambda: self.controller in self._controllers, 100, "led")
        observed = self.observations()
        self._controllers[self.controller].trends.update(observed, self._now_s())
        return {each.id: each.message for each in iter_space_alarms(observed)}

    def write_copy(self, node, key):
        """Write the next part of a copy. Raises CopySpaceError."""
        disk = self.disks[node]
        size_bytes = self.get_stored_size(key[0])
        step_bytes = min(size_bytes // STEPS_PER_COPY + 1, max(0, size_bytes - disk.copies[key]))
        if self.has_guards:
            disk.space.admit(key[0], step_bytes, received_bytes=disk.copies[key])
        disk.copies[key] += step_bytes
        if disk.copies[key] >= size_bytes:
            disk.complete.add(key)

    def _now_s(self):
        return self.step_number * STEP_S

    def _listen(self):
        for number, disk in self.disks.items():
            self._follow_replicas(number, disk)
            for key in sorted(disk.copies.keys() - disk.complete):
                self._advance_copy(number, key)
        super()._listen()

    def _follow_replicas(self, number, disk):
        """Update a disk for new mail, and for the replicas and forks that have come or gone."""
        before_bytes = disk.live_bytes
        copies = []
        disk.replicas = {}
        for shard, replica in self.nodes[number].rows.items():
            group = self.groups[shard]
            if shard == META_GROUP or is_witness(replica):
                continue
            if replica not in group.ever_voted:
                copies.append((shard, replica))
                continue
            disk.replicas[shard] = self.get_stored_size(shard)
            if group.split.phase == SPLIT_PHASE_COPYING:
                copies.append((shard, group.split.child))
        for shard, _ in disk.copies.keys() - copies:
            disk.space.release(shard)
        disk.copies = {key: disk.copies.get(key, 0) for key in copies}
        disk.complete.intersection_update(copies)
        disk.garbage[self.step_number + RECLAIM_STEPS] += max(0, before_bytes - disk.live_bytes)
        del disk.garbage[self.step_number]

    def _advance_copy(self, number, key):
        disk = self.disks[number]
        group = self.groups[key[0]]
        replica = self.nodes[number].rows[group.id]
        # The group must not count the copy as complete yet.
        if key[1] == replica:
            group.match[replica] = 0
        else:
            group.tokens.pop(replica, None)
        if not (self.nodes[number].serving and group.leader and replica in group.members):
            return
        try:
            self.write_copy(number, key)
        except CopySpaceError:
            self.counts["steps of copies refused by a node"] += 1
            return
        if disk.is_full:
            raise DiskFilledError(f"a copy of shard {group.id} has filled the disk of n{number}")
        if key in disk.complete:
            self.counts["copies completed"] += 1
            group.match[replica] = group.last_index
            disk.space.release(group.id)

    def _observed(self, known):
        for number, report in known.reports.items():
            if known.heard[number] == self.step_number:
                self._report_disk(self.disks[number], report)
        return ControlWorld._observed(self, known)

    def _report_disk(self, disk, report):
        report.disk_total_bytes = disk.total_bytes
        report.disk_free_bytes = disk.free_bytes
        report.disk_live_bytes = disk.live_bytes
        report.disk_full = disk.is_full
        report.disk_reclaiming = disk.garbage.total() > 0
        for each in report.replicas:
            each.fork_copied_bytes = disk.copies.get((each.group, each.split.child), 0)
            if (learner_bytes := disk.copies.get((each.group, each.replica_id))) is not None:
                each.size_bytes = int(learner_bytes / self.compression.get(each.group, 1))
                each.sizes.SetInParent()
            if progress := disk.space.get_progress(each.group):
                each.copy.CopyFrom(progress)

    def _count_action(self, _controller):
        match self.delivered[-1]:
            case AdvanceJobAction(job) if job.activity.startswith("waiting for disk space"):
                self.counts["waits of jobs for disk space"] += 1
            case AdvanceJobAction(job) if job.state == job_pb2.JOB_STATE_CANCELLED:
                self.counts["copies abandoned"] += "abandoned" in job.activity
            case StartJobAction(spec, "") if spec.move.shard and spec.move.to_node_id:
                is_alive = self.nodes[spec.move.from_node_id].reachable
                self.counts["moves off crowded disks" if is_alive else "replacements"] += 1
