"""The controller's account of disk space: what is free, and what running copies will still use.

The budget keeps these rules:

- A copy starts only if it fits beside the rest of all running copies to the same file system.
  Failure prevented: Two moves each fit, and fill the disk together.
- Jobs that have not started are admitted in order, and each is charged at once. Failure prevented:
  Two callers are promised the same space.
- A copy that only improves the balance must leave the disk clearly above the warning level. Failure
  prevented: A rebalance undoes what was moved off a nearly full disk, again and again.
- A copy that ran out of space raises the estimate of its shard. Failure prevented: The same copy is
  started and abandoned forever.

Sizes are estimates, so each node also checks every step itself (node/runtime/copy_space.py).

Replicas share their files, so a shard's size is estimated as its share of a node's live data. The
estimate is too low if its mail compresses worse than that of the other shards.

These alternatives were rejected:

- Reservations in the meta group would outlive failed copies, and would not work until an upgrade is
  finalized.
- Exact sizes need a scan of all bodies, or a counter that every delivery updates.
- Placement by free space alone would move replicas whenever a compaction changes it.
"""

from __future__ import annotations

import copy
import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from mailraft.common.sizes import format_size
from mailraft.internal.v1.control_pb2 import ReplicaReport, ReportResponse
from mailraft.internal.v1.meta_pb2 import MetaJobRecord
from mailraft.node.admin.replica_sizes import estimate_replica_sizes
from mailraft.node.common.interfaces import META_GROUP, GroupId, get_node_number, is_witness
from mailraft.node.engine.disk_space import LOW_SPACE_BYTES, LOW_SPACE_RATIO, DiskReserve
from mailraft.node.runtime.copy_space import STOP_FACTOR, count_promised_bytes
from mailraft.v1 import cluster_pb2

if TYPE_CHECKING:
    from mailraft.cluster.control.observed import ClusterObservation

# A copy starts only if this multiple of the reserve stays free. It is above STOP_FACTOR, so that
# the mail that arrives meanwhile does not stop the copy.
START_FACTOR = 1.5
SIZE_MARGIN = 1.1  # A copy is charged this multiple of the estimated size of its shard.

# A floor returns the free space that a kind of copy must leave on a node's disk.
Floor = Callable[[ReportResponse], float]
DiskKey = tuple[str | int, int]


def get_reserve(report: ReportResponse) -> int:
    """Return a node's disk reserve, or the default if its release does not report it."""
    if report.HasField("disk_reserve_bytes"):
        return report.disk_reserve_bytes
    return DiskReserve().bytes_for(report.disk_total_bytes)


def get_repair_floor(report: ReportResponse) -> float:
    """Return the free space that must remain after a copy that is needed or was requested."""
    return START_FACTOR * get_reserve(report)


def get_warning_floor(report: ReportResponse) -> float:
    """Return the free space that a split must leave, and below which a node sheds replicas."""
    warning_bytes = min(LOW_SPACE_RATIO * report.disk_total_bytes, LOW_SPACE_BYTES)
    return max(warning_bytes, get_repair_floor(report))


def get_balance_floor(report: ReportResponse) -> float:
    """Return the free space that must remain after a copy that only improves the balance."""
    return get_warning_floor(report) + get_reserve(report) / 2


def must_abandon(observed: ClusterObservation, node: int, shard: GroupId) -> bool:
    """Return whether an unfinished copy of a shard must give its disk space back to a node."""
    report = observed.reports.get(node)
    if report is None or shard == META_GROUP:
        return False
    is_exhausted = report.disk_full or report.disk_free_bytes < STOP_FACTOR * get_reserve(report)
    return is_exhausted or (node, shard) in observed.trends.starved_copies


@dataclass(frozen=True, slots=True)
class SpaceShortage:
    """A copy of a shard that does not fit on a node."""

    shard: GroupId
    node_name: str
    needed_bytes: int
    available_bytes: int  # This is negative if the disk is already below the floor.

    def __str__(self) -> str:
        needed = _format_rounded(self.needed_bytes)
        missing = _format_rounded(self.needed_bytes - self.available_bytes)
        return f"s{self.shard} needs about {needed}, for which {self.node_name} lacks {missing}"

    @property
    def activity(self) -> str:
        """The activity of a job that waits for this copy."""
        return f"waiting for disk space: {self}"


class DiskBudget:
    """The disk space of one observation, less what the unfinished copies still need.

    `waiting` has the move and split jobs that must not start, by job ID. A planner charges its own
    copies to a `draft`.
    """

    def __init__(self, observed: ClusterObservation) -> None:
        self._observed = observed
        self._replica_sizes: dict[int, dict[GroupId, int]] = {}
        self._shard_sizes: dict[GroupId, int] = {}
        self._charged = Counter[DiskKey]()
        self.waiting: dict[str, SpaceShortage] = {}
        jobs = [(each, *self._find_destinations(each)) for each in observed.jobs]
        self._charge_repairs({(node, shard) for _, shard, nodes in jobs for node in nodes})
        unstarted = []
        for record, shard, nodes in jobs:
            if self._has_started(record, shard):
                for node in nodes:
                    self._charged[self.get_disk(node)] += self._count_remaining(record, shard, node)
            else:
                unstarted.append((record, shard, nodes))
        for record, shard, nodes in unstarted:
            self._admit(record, shard, nodes)

    def draft(self) -> Self:
        """Return a copy of the budget that can be charged without changing this one."""
        draft = copy.copy(self)
        draft._charged = self._charged.copy()
        return draft

    def get_disk(self, node: int) -> DiskKey:
        """Return a key that is equal for the nodes that share a file system."""
        member = self._observed.node(node)
        report = self._observed.reports.get(node)
        host = member.host if member else ""
        return host or node, report.disk_device if report else 0

    def estimate_copy(self, shard: GroupId) -> int:
        """Return the disk space that a new full replica of a shard is charged."""
        if shard not in self._shard_sizes:
            sizes = [self._estimate_replica(node, shard) for node in self._list_sources(shard)]
            # One node's estimate is too high while it has yet to reclaim a removed replica.
            size_bytes = statistics.median_high(sizes or [0])
            proven_bytes = self._observed.trends.proven_sizes.get(shard, 0)
            self._shard_sizes[shard] = int(SIZE_MARGIN * max(size_bytes, proven_bytes))
        return self._shard_sizes[shard]

    def get_available(self, node: int, floor: Floor = get_repair_floor) -> float:
        """Return the space for further copies on a node.

        A node that has never reported has no limit, but a copy to it waits for its first report.
        """
        report = self._observed.reports.get(node)
        if report is None or not report.disk_total_bytes:
            return math.inf
        free_bytes = report.disk_free_bytes
        if report.disk_full:  # An older node may have a larger reserve than is assumed.
            free_bytes = min(free_bytes, get_reserve(report))
        return free_bytes - floor(report) - self._charged[self.get_disk(node)]

    def find_shortage(
        self, shard: GroupId, nodes: Iterable[int], floor: Floor = get_repair_floor
    ) -> SpaceShortage | None:
        """Return the shortage of the first node that has no space for a copy of a shard."""
        for node in nodes:
            needed_bytes = self.estimate_copy(shard)
            available_bytes = self.get_available(node, floor)
            if self._stores_mail(shard, node) and needed_bytes > available_bytes:
                name = self._observed.get_name(node)
                return SpaceShortage(shard, name, needed_bytes, int(available_bytes))
        return None

    def charge(self, shard: GroupId, node: int) -> None:
        """Set aside the space for a copy of a shard on a node."""
        if self._stores_mail(shard, node):
            self._charged[self.get_disk(node)] += self.estimate_copy(shard)

    def _stores_mail(self, shard: GroupId, node: int) -> bool:
        member = self._observed.node(node)
        return shard != META_GROUP and member is not None and not member.witness

    def _list_sources(self, shard: GroupId) -> list[int]:
        """Return the nodes that have all of a shard's data, preferring the reachable ones."""
        mapped = self._observed.group(shard)
        nodes = []
        for each in mapped.replicas if mapped else ():
            report = self._observed.find_replica(each.node_id, shard)
            is_full_voter = each.role == cluster_pb2.REPLICA_ROLE_VOTER and not each.witness
            if is_full_voter and report is not None and not _is_rebuilding(report):
                nodes.append(each.node_id)
        return list(filter(self._observed.is_reachable, nodes)) or nodes

    def _estimate_replica(self, node: int, shard: GroupId) -> int:
        if node not in self._replica_sizes:
            self._replica_sizes[node] = estimate_replica_sizes(self._observed.reports[node])
        return self._replica_sizes[node][shard]

    def _find_destinations(self, record: MetaJobRecord) -> tuple[GroupId, list[int]]:
        """Return the shard that a job has yet to copy, and the nodes that receive its mail."""
        spec = record.job.spec
        if spec.HasField("split") and self._observed.group(spec.split.child_shard) is None:
            shard = spec.split.shard
            replicas = list(record.child_voters)
        else:
            shard = spec.move.shard
            replicas = [record.new_replica_id]
        return shard, [get_node_number(each) for each in replicas if each and not is_witness(each)]

    def _has_started(self, record: MetaJobRecord, shard: GroupId) -> bool:
        leader = self._observed.find_leader(shard)
        if leader is None:
            return record.job.progress.steps_done > 0
        if record.job.spec.HasField("split"):
            return leader.split.child >= record.job.spec.split.child_shard
        members = leader.configuration
        return record.new_replica_id in (*members.voters, *members.learners)

    def _count_remaining(self, record: MetaJobRecord, shard: GroupId, node: int) -> int:
        """Return the disk space that a started job still needs on a node."""
        replica = self._observed.find_replica(node, shard) or ReplicaReport()
        if record.job.spec.HasField("split"):
            remaining_bytes = max(0, self.estimate_copy(shard) - replica.fork_copied_bytes)
            return 0 if replica.fork_token else remaining_bytes
        if replica.replica_id != record.new_replica_id:
            return self.estimate_copy(shard)
        if replica.replica_id in replica.configuration.voters:
            return 0
        return self._count_missing_data(node, replica)

    def _count_missing_data(self, node: int, replica: ReplicaReport) -> int:
        stored_bytes = self._estimate_replica(node, replica.group) if replica.size_bytes else 0
        size_bytes = max(self.estimate_copy(replica.group), replica.copy.size_bytes)
        return max(0, size_bytes - max(stored_bytes, replica.copy.received_bytes))

    def _charge_repairs(self, job_copies: set[tuple[int, GroupId]]) -> None:
        """Charge the rebuilds and snapshots that the shards have started without a job."""
        for node, report in self._observed.reports.items():
            disk = self.get_disk(node)
            for each in report.replicas if self._observed.is_reachable(node) else ():
                if (node, each.group) in job_copies or is_witness(each.replica_id):
                    continue
                if _is_rebuilding(each):
                    self._charged[disk] += self._count_missing_data(node, each)
                elif each.HasField("copy"):
                    self._charged[disk] += count_promised_bytes(each.copy)

    def _admit(self, record: MetaJobRecord, shard: GroupId, nodes: list[int]) -> None:
        floor = get_warning_floor if record.job.spec.HasField("split") else get_repair_floor
        if shortage := self.find_shortage(shard, nodes, floor):
            self.waiting[record.job.id] = shortage
            return
        for node in nodes:
            self.charge(shard, node)


def _is_rebuilding(replica: ReplicaReport) -> bool:
    return replica.amnesic or replica.fetching


def _format_rounded(size_bytes: int) -> str:
    """Format a size rounded up by at most 6 %, because each new activity of a job is a write."""
    unit_bytes = 1 << max(0, size_bytes.bit_length() - 5)
    return format_size(math.ceil(size_bytes / unit_bytes) * unit_bytes)
