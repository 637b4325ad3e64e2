"""The immutable inputs and outputs of planning: an observation of the cluster, and actions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from mailraft.cluster.control.disk_budget import DiskBudget
from mailraft.cluster.control.topology import witnesses
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.internal.v1 import control_pb2, meta_pb2, split_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId
from mailraft.node.common.leader_zones import list_preferred_nodes
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2

# Nodes report twice a second, or every two seconds while the cluster is idle. A node whose last
# report is this old counts as unreachable.
UNREACHABLE_AFTER_S = 3.0
# The median flush time above which a disk counts as slow: about 100 times that of a healthy disk.
FLUSH_SLOW_MS = 250
# The cached properties that depend only on the map, the replicas and which nodes are reachable.
_SHARD_INDEXES = frozenset(
    {
        "groups",
        "paused_copies",
        "splitting_leaders",
        "write_rates",
        "_by_number",
        "_leaders",
        "_replicas",
    }
)


@dataclass(slots=True)
class ClusterTrends:
    """The conclusions from earlier observations, which TrendTracker fills in before planning."""

    # The parents whose committed split has been in the map for the whole grace period.
    past_grace: frozenset[GroupId] = frozenset()
    # The shards whose write rate, and the nodes whose leaders' write rate, has stayed too high.
    busy_shards: frozenset[GroupId] = frozenset()
    busy_nodes: frozenset[int] = frozenset()
    # The shards whose split was cancelled recently.
    paused_shards: frozenset[GroupId] = frozenset()
    is_rebalance_due: bool = False
    # The nodes that have recently been unfit to lead.
    recovering_nodes: frozenset[int] = frozenset()
    # The pairs of nodes between which a transfer of leadership is not worth its pause of writes.
    futile_transfers: frozenset[tuple[int, int]] = frozenset()
    # The voters that have stayed behind their leaders.
    lagging_replicas: frozenset[tuple[GroupId, ReplicaId]] = frozenset()
    # How far each zone is behind. It changes all the time, and no plan depends on it.
    zone_lags: Sequence[admin_pb2.ZoneLag] = field(default=(), compare=False)
    # The nodes whose disks have stayed nearly full although no replica was leaving them.
    crowded_nodes: frozenset[int] = frozenset()
    # The node and the shard of each copy that has lacked disk space for a while.
    starved_copies: frozenset[tuple[int, GroupId]] = frozenset()
    # The least disk space of the shards of which a copy has recently run out of space.
    proven_sizes: Mapping[GroupId, int] = field(default_factory=dict)


@dataclass(frozen=True)  # No slots, because cached_property needs a __dict__.
class ClusterObservation:
    """The controller's view of the cluster: the meta group's state and the nodes' reports.

    `reports` holds the latest report of each node that has ever responded. `report_age_s` holds the
    seconds since each node last responded.
    """

    map: cluster_pb2.ClusterMap
    settings: admin_pb2.Settings
    jobs: Sequence[meta_pb2.MetaJobRecord]  # Unfinished jobs, oldest first.
    reports: Mapping[int, control_pb2.ReportResponse]
    report_age_s: Mapping[int, float]
    trends: ClusterTrends = field(default_factory=ClusterTrends)

    @cached_property
    def replica_versions(self) -> dict[int, tuple[int, bool]]:
        """The version of each node's replica reports, and whether the node is reachable.

        It is empty if a node runs a release before 0.8.0, which has no such version.
        """
        if not all(each.replicas_version for each in self.reports.values()):
            return {}
        return {
            node: (report.replicas_version, self.is_reachable(node))
            for node, report in self.reports.items()
        }

    def has_same_shards(self, earlier: ClusterObservation) -> bool:
        """Return whether the map and all replicas are known to be those of another observation."""
        versions = self.replica_versions
        return self.map is earlier.map and bool(versions) and versions == earlier.replica_versions

    def reuse_indexes(self, earlier: ClusterObservation) -> None:
        """Take over what an observation with the same shards has already computed about them."""
        for name in _SHARD_INDEXES & vars(earlier).keys():
            vars(self)[name] = vars(earlier)[name]

    @cached_property
    def groups(self) -> list[cluster_pb2.Shard]:
        """All Raft groups: the meta group first, then the mail shards."""
        return [self.map.meta, *self.map.shards]

    @cached_property
    def preferred_nodes(self) -> frozenset[int]:
        """The nodes that `leader_zones` prefers as leaders, whether or not they are healthy."""
        return list_preferred_nodes(self.map)

    @cached_property
    def move_jobs(self) -> list[meta_pb2.MetaJobRecord]:
        """The unfinished jobs that move a replica."""
        return [each for each in self.jobs if each.job.spec.HasField("move")]

    @cached_property
    def budget(self) -> DiskBudget:
        """The disk space that remains for further copies."""
        return DiskBudget(self)

    @cached_property
    def running_moves(self) -> list[meta_pb2.MetaJobRecord]:
        """The unfinished moves, except those that cannot start for lack of disk space."""
        return [each for each in self.move_jobs if each.job.id not in self.budget.waiting]

    @cached_property
    def paused_copies(self) -> list[tuple[int, control_pb2.ReplicaReport]]:
        """The node and the report of each replica whose copy that node has paused or refused."""
        return [
            (node, each)
            for (node, _), each in self._replicas.items()
            if each.HasField("copy") and each.copy.missing_bytes and self.is_reachable(node)
        ]

    @cached_property
    def uncommitted_splits(self) -> dict[GroupId, GroupId]:
        """The child of each shard with a split job, as long as that child is not in the map."""
        specs = (each.job.spec.split for each in self.jobs if each.job.spec.HasField("split"))
        return {each.shard: each.child_shard for each in specs if not self.group(each.child_shard)}

    @cached_property
    def splitting_leaders(self) -> dict[GroupId, control_pb2.ReplicaReport]:
        """The report of the leader of each shard in the map that is in any phase of a split."""
        return {
            group: leader
            for group, leader in self._leaders.items()
            if leader.split.phase and group in self._by_number
        }

    @cached_property
    def unmapped_leaders(self) -> list[control_pb2.ReplicaReport]:
        """The reports of the leaders of groups that the map lacks, oldest group first."""
        return [self._leaders[each] for each in sorted(self._leaders.keys() - self._by_number)]

    @cached_property
    def slots(self) -> dict[GroupId, range]:
        """The range from the lowest to the highest slot of each shard that has slots."""
        ranges: dict[GroupId, range] = {}
        for part in self.map.slots:
            first = ranges[part.shard].start if part.shard in ranges else part.first_slot
            ranges[part.shard] = range(first, part.last_slot + 1)
        return ranges

    @cached_property
    def size_reports(self) -> dict[GroupId, control_pb2.ReplicaReport]:
        """The report with the size of each shard that a replica has counted since its last split.

        The largest size is used, because a new replica may have been counted while it was empty.
        """
        split_slots: dict[GroupId, int] = {}
        for shard in self.map.shards:  # A later child has lower slots.
            split_slots[shard.origin.parent_shard] = shard.origin.split_slot
        largest: dict[GroupId, control_pb2.ReplicaReport] = {}
        for (node, group), each in self._replicas.items():
            if not (each.size_bytes or each.HasField("sizes")) or group not in self.slots:
                continue
            if group in largest and each.size_bytes <= largest[group].size_bytes:
                continue
            if self.is_reachable(node) and (
                group not in split_slots
                or (each.HasField("split") and each.split.last_slot < split_slots[group])
            ):
                largest[group] = each
        return largest

    @cached_property
    def write_rates(self) -> dict[GroupId, float]:
        """The writes per second of each shard that has any, including those of earlier leaders."""
        rates: dict[GroupId, float] = {}
        for (node, group), each in self._replicas.items():
            if each.writes_per_s and self.is_reachable(node):
                rates[group] = rates.get(group, 0.0) + each.writes_per_s
        return rates

    @cached_property
    def links(self) -> dict[int, dict[int, control_pb2.LinkReport]]:
        """The links that the reachable nodes report, by peer and then by reporting node."""
        links: dict[int, dict[int, control_pb2.LinkReport]] = {}
        for number in filter(self.is_reachable, self.reports):
            for each in self.reports[number].voting.links:
                links.setdefault(each.node_id, {})[number] = each
        return links

    def get_size(self, group: GroupId) -> int:
        """Return the bytes of mail in a shard, or 0 if they have not been counted yet."""
        return self.size_reports[group].size_bytes if group in self.size_reports else 0

    def group(self, number: GroupId) -> cluster_pb2.Shard | None:
        return self._by_number.get(number)

    def node(self, number: int) -> cluster_pb2.Node | None:
        return self._nodes.get(number)

    def get_name(self, node: int) -> str:
        return self._nodes[node].name if node in self._nodes else f"node {node}"

    def is_reachable(self, number: int) -> bool:
        """Return whether the node has reported recently."""
        return number in self.reports and not self.is_unreachable(number)

    def is_unreachable(self, number: int) -> bool:
        """Return whether the node has failed to report for a while.

        Just after the controller starts, a node may be neither reachable nor unreachable.
        """
        return self.report_age_s.get(number, 0.0) >= UNREACHABLE_AFTER_S

    def has_slow_disk(self, number: int) -> bool:
        """Return whether the node's disk is so slow that it should not lead any shard."""
        report = self.reports.get(number)
        return report is not None and report.flush_ms > FLUSH_SLOW_MS

    def is_dead(self, number: int) -> bool:
        """Return whether the node has been unreachable for so long that its replicas are
        replaced.
        """
        after_s = self.settings.replace_after_ms / 1000
        return bool(after_s) and self.report_age_s.get(number, 0.0) > after_s

    def is_lost(self, number: int) -> bool:
        """Return whether the node is dead, or is unreachable and being removed by an operator."""
        node = self.node(number)
        is_leaving = node is not None and node.state == cluster_pb2.NODE_STATE_DECOMMISSIONING
        return self.is_dead(number) or (is_leaving and self.is_unreachable(number))

    def count_possible_replicas(self) -> int:
        """Return how many replicas of each mail shard the settings and the nodes allow."""
        nodes = map(PlacementNode.from_proto, self.map.nodes)
        return witnesses.count_possible_replicas(nodes, self.settings.replicas_per_shard)

    def find_leader(self, group: GroupId) -> control_pb2.ReplicaReport | None:
        """Return the report of a group's leader, or None if no reachable node reports leading
        it.
        """
        return self._leaders.get(group)

    def find_stable_leader(self, group: GroupId) -> control_pb2.ReplicaReport | None:
        """Return the report of a group's leader, or None if it has none or is changing its
        membership.
        """
        leader = self.find_leader(group)
        return leader if leader is not None and leader.configuration_committed else None

    def find_replica(self, node: int, group: GroupId) -> control_pb2.ReplicaReport | None:
        """Return a node's report about its replica of a group, if there is one."""
        return self._replicas.get((node, group))

    @cached_property
    def _replicas(self) -> dict[tuple[int, GroupId], control_pb2.ReplicaReport]:
        return {
            (number, each.group): each
            for number, report in self.reports.items()
            for each in report.replicas
        }

    @cached_property
    def _nodes(self) -> dict[int, cluster_pb2.Node]:
        return {each.id: each for each in self.map.nodes}

    @cached_property
    def _by_number(self) -> dict[GroupId, cluster_pb2.Shard]:
        return {each.id: each for each in self.groups}

    @cached_property
    def _leaders(self) -> dict[GroupId, control_pb2.ReplicaReport]:
        leaders: dict[GroupId, control_pb2.ReplicaReport] = {}
        for number, report in self.reports.items():
            for each in report.replicas if self.is_reachable(number) else ():
                current = leaders.get(each.group)
                if (
                    each.leading
                    and not each.stopped
                    and (current is None or each.term > current.term)
                ):
                    leaders[each.group] = each
        return leaders


# ---- actions ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecordShardAction:
    """The action of recording a group's current configuration in the cluster map."""

    shard: cluster_pb2.Shard


@dataclass(frozen=True, slots=True)
class RecordForcedAction:
    """The action of recording the meta group's configuration after a forced recovery, when the map
    may have lost recent changes.
    """

    shard: cluster_pb2.Shard


@dataclass(frozen=True, slots=True)
class RecordSplitAction:
    """The action of adding the child of a committed split to the cluster map."""

    shard: cluster_pb2.Shard


@dataclass(frozen=True, slots=True)
class ChangeSplitAction:
    """The action of asking a shard's leader to propose a step of a split."""

    node: int
    group: GroupId
    command: split_pb2.SplitCommand


@dataclass(frozen=True, slots=True)
class ChangeMembersAction:
    """The action of asking a group's leader to change its membership."""

    node: int
    group: GroupId
    expected_version: int
    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...]


@dataclass(frozen=True, slots=True)
class TransferLeaderAction:
    """The action of asking a group's leader to transfer its leadership to another replica."""

    node: int
    group: GroupId
    to: ReplicaId


@dataclass(frozen=True, slots=True)
class StartJobAction:
    spec: job_pb2.JobSpec
    parent: str = ""


@dataclass(frozen=True, slots=True)
class AdvanceJobAction:
    """The action of recording a job's progress or outcome."""

    job: job_pb2.Job  # The new state of the job.
    expected_version: int


@dataclass(frozen=True, slots=True)
class SetNodeStateAction:
    node: int
    state: cluster_pb2.NodeState.ValueType


@dataclass(frozen=True, slots=True)
class DescribeNodeAction:
    """The action of recording a node's reported version and address in the cluster map."""

    node: int
    version: str
    address: str


ControlAction = (
    RecordShardAction
    | RecordForcedAction
    | RecordSplitAction
    | ChangeSplitAction
    | ChangeMembersAction
    | TransferLeaderAction
    | StartJobAction
    | AdvanceJobAction
    | SetNodeStateAction
    | DescribeNodeAction
)


@dataclass(slots=True)
class ActionPlan:
    """The actions of one planning round, in the order found. They are independent of each other."""

    actions: list[ControlAction] = field(default_factory=list)

    def add(self, action: ControlAction | None) -> None:
        if action is not None:
            self.actions.append(action)
