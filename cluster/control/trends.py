"""Remembers for how long conditions have held, so that planning can remain a pure function.

A new controller starts all periods again. It uses its monotonic clock, so that clock skew cannot
shorten the grace period of a split.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from mailraft.cluster.control import disk_budget, leader_load, leader_preference, split_policy
from mailraft.cluster.control.observed import FLUSH_SLOW_MS, ClusterObservation
from mailraft.cluster.control.replication_lag import ReplicationLagTracker
from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COMMITTED
from mailraft.node.common.interfaces import GroupId
from mailraft.node.runtime.copy_space import UNFINISHED_FACTOR
from mailraft.v1 import cluster_pb2, job_pb2

GRACE_S = 60.0  # Calls that began before a split have ended after this time.
SUSTAINED_S = 600.0  # A shorter burst of writes changes nothing.
REBALANCE_CHECK_S = 30.0
PAUSE_AFTER_CANCEL_S = 3_600.0
# A compaction or a flush needs disk space briefly, so a shorter shortage changes nothing.
SHORTAGE_S = 30.0
# A node that is reclaiming the space of one replica gets this long before it sheds another.
RECLAIM_S = 1_800.0
PROVEN_SIZE_KEPT_S = 3_600.0
# A disk is clearly faster than another if it has been this many times as fast for this long.
FASTER_FACTOR = 2
FASTER_S = 3.0


class _ConditionTimer[Key: Hashable]:
    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._since_s: dict[Key, float] = {}

    def update(self, keys: Iterable[Key], now_s: float) -> frozenset[Key]:
        """Return those keys that were passed in every call for the whole period."""
        self._since_s = {each: self._since_s.get(each, now_s) for each in keys}
        return frozenset(
            k for k, since_s in self._since_s.items() if now_s - since_s >= self._period_s
        )


class _DiskComparison:
    """Keeps leaders from following the noise in the flush times of disks that are about as slow.

    A leader leaves a slow disk only for a clearly faster one. It returns only after that disk has
    been well below the limit, or about as fast as the others, for RECOVERY_S.
    """

    def __init__(self) -> None:
        self._faster = _ConditionTimer[tuple[int, int]](FASTER_S)
        self._avoided_until_s: dict[int, float] = {}

    def update(self, observed: ClusterObservation, now_s: float) -> frozenset[tuple[int, int]]:
        """Return the source and the target of each transfer that must not be made."""
        # A leader that must leave its node for another reason cannot wait for a better disk.
        active = [
            each.id
            for each in observed.map.nodes
            if each.state == cluster_pb2.NODE_STATE_ACTIVE
            and not each.witness
            and leader_preference.accepts_writes(observed, each.id)
        ]
        flush_ms = {node: observed.reports[node].flush_ms for node in active}
        slow = set(filter(observed.has_slow_disk, active))
        self._update_avoided(flush_ms, slow, now_s)
        escapes = {(source, target) for source in slow for target in active}
        faster = (
            (source, target)
            for source, target in escapes
            if FASTER_FACTOR * flush_ms[target] <= flush_ms[source]
        )
        returns = {(source, target) for target in self._avoided_until_s for source in active}
        return frozenset((escapes | returns) - self._faster.update(faster, now_s))

    def _update_avoided(self, flush_ms: dict[int, int], slow: set[int], now_s: float) -> None:
        until_s = {node: end_s for node, end_s in self._avoided_until_s.items() if end_s > now_s}
        fastest_ms = min(flush_ms.values(), default=0)
        recovered_ms = max(FLUSH_SLOW_MS / FASTER_FACTOR, FASTER_FACTOR * fastest_ms)
        lingering = {node for node in until_s if flush_ms.get(node, 0) > recovered_ms}
        for node in slow | lingering:
            until_s[node] = now_s + leader_preference.RECOVERY_S
        self._avoided_until_s = until_s


class TrendTracker:
    """The memory of one controller during one term."""

    def __init__(self) -> None:
        self._commits = _ConditionTimer[tuple[GroupId, int]](GRACE_S)
        self._busy_shards = _ConditionTimer[GroupId](SUSTAINED_S)
        self._busy_nodes = _ConditionTimer[int](SUSTAINED_S)
        self._paused_until_s: dict[GroupId, float] = {}
        self._next_rebalance_s = 0.0
        self._recovering_until_s: dict[int, float] = {}
        self._disks = _DiskComparison()
        self._lag = ReplicationLagTracker()
        self._starved_copies = _ConditionTimer[tuple[int, GroupId]](SHORTAGE_S)
        self._crowded_nodes = _ConditionTimer[int](SHORTAGE_S)
        self._reclaiming_nodes = _ConditionTimer[int](RECLAIM_S)
        self._proven_sizes: dict[GroupId, tuple[int, float]] = {}  # Each size, and its expiry.

    def update(self, observed: ClusterObservation, now_s: float) -> None:
        """Take note of a new observation, and fill in its `trends`."""
        trends, rate_limit = observed.trends, split_policy.get_rate_limit(observed)
        commits = (
            (parent, leader.split.split_index)
            for parent, leader in observed.splitting_leaders.items()
            if leader.split.phase == SPLIT_PHASE_COMMITTED and observed.group(leader.split.child)
        )
        trends.past_grace = frozenset(each for each, _ in self._commits.update(commits, now_s))
        busy = (shard for shard, rate in observed.write_rates.items() if rate > rate_limit)
        trends.busy_shards = self._busy_shards.update(busy, now_s)
        trends.busy_nodes = self._busy_nodes.update(leader_load.list_busy_nodes(observed), now_s)
        for job in (each.job for each in observed.jobs):
            if job.state == job_pb2.JOB_STATE_CANCELLING and job.spec.HasField("split"):
                self._paused_until_s[job.spec.split.shard] = now_s + PAUSE_AFTER_CANCEL_S
            elif job.state == job_pb2.JOB_STATE_CANCELLING and job.spec.HasField("rebalance"):
                self._next_rebalance_s = now_s + PAUSE_AFTER_CANCEL_S
        self._paused_until_s = {
            s: end_s for s, end_s in self._paused_until_s.items() if end_s > now_s
        }
        trends.lagging_replicas = self._lag.update(observed, now_s)
        trends.futile_transfers = self._disks.update(observed, now_s)
        trends.paused_shards = frozenset(self._paused_until_s)
        trends.is_rebalance_due = observed.settings.auto_split and now_s >= self._next_rebalance_s
        if trends.is_rebalance_due:
            self._next_rebalance_s = now_s + REBALANCE_CHECK_S
        # The budget is computed once, so the proven sizes must be known before its first use.
        self._update_copies(observed, now_s)
        self._update_disks(observed, now_s)
        self._update_recoveries(observed, now_s)

    def _update_recoveries(self, observed: ClusterObservation, now_s: float) -> None:
        until_s = {node: end_s for node, end_s in self._recovering_until_s.items() if end_s > now_s}
        for node in observed.map.nodes:
            if not leader_preference.is_fit_to_lead(observed, node.id):
                until_s[node.id] = now_s + leader_preference.RECOVERY_S
        self._recovering_until_s = until_s
        observed.trends.recovering_nodes = frozenset(until_s)

    def _update_copies(self, observed: ClusterObservation, now_s: float) -> None:
        paused = ((node, each.group) for node, each in observed.paused_copies)
        observed.trends.starved_copies = self._starved_copies.update(paused, now_s)
        proven = {shard: each for shard, each in self._proven_sizes.items() if each[1] > now_s}
        for move in (each.job.spec.move for each in observed.move_jobs):
            replica = observed.find_replica(move.to_node_id, move.shard)
            if replica is not None and disk_budget.must_abandon(
                observed, move.to_node_id, move.shard
            ):
                copy = replica.copy
                size_bytes = max(copy.size_bytes, int(UNFINISHED_FACTOR * copy.received_bytes))
                earlier_bytes, _ = proven.get(move.shard, (0, 0.0))
                proven[move.shard] = max(size_bytes, earlier_bytes), now_s + PROVEN_SIZE_KEPT_S
        self._proven_sizes = proven
        observed.trends.proven_sizes = {shard: size for shard, (size, _) in proven.items()}

    def _update_disks(self, observed: ClusterObservation, now_s: float) -> None:
        crowded = {
            node
            for node, report in observed.reports.items()
            if observed.is_reachable(node)
            and (report.disk_full or report.disk_free_bytes < disk_budget.get_warning_floor(report))
        }
        sources = {each.job.spec.move.from_node_id for each in observed.running_moves}
        reclaiming = {node for node in crowded - sources if observed.reports[node].disk_reclaiming}
        reclaiming -= self._reclaiming_nodes.update(reclaiming, now_s)
        if crowded:
            get_disk = observed.budget.get_disk
            recovering = set(map(get_disk, sources | reclaiming))
            crowded = {node for node in crowded if get_disk(node) not in recovering}
        observed.trends.crowded_nodes = self._crowded_nodes.update(crowded, now_s)
