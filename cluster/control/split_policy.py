"""Decides which shard should be split, at which slot, and whether its nodes allow that now."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from mailraft.cluster.control.disk_budget import get_warning_floor
from mailraft.cluster.control.observed import ClusterObservation, StartJobAction
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.internal.v1.control_pb2 import UsageDistribution
from mailraft.node.common.interfaces import (
    META_GROUP,
    GroupId,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import is_nearly_full
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2
from mailraft.wire.limits import DEFAULT_SPLIT_BYTES, DEFAULT_SPLIT_WRITES_PER_S

# Disks can be balanced only with several shards per node. Until there are this many, shards are
# split at a fraction of the usual size, while that is still cheap.
EARLY_SHARDS_PER_NODE, EARLY_SIZE_DIVISOR = 4, 64
# A split is not worth its copy if one account has more than this fraction of the bytes or writes.
DOMINANT_RATIO = 0.75
# With more shards, planning and saving the map block an event loop for over 100 ms.
AUTOMATIC_SHARDS_MAX = 1_024


def get_size_limit(observed: ClusterObservation) -> int:
    return observed.settings.split_bytes or DEFAULT_SPLIT_BYTES


def get_rate_limit(observed: ClusterObservation) -> int:
    return observed.settings.split_writes_per_s or DEFAULT_SPLIT_WRITES_PER_S


def plan_automatic_split(observed: ClusterObservation) -> StartJobAction | None:
    """Return the action that starts the most urgent split, unless another job is copying data."""
    if (
        not observed.settings.auto_split
        or observed.uncommitted_splits
        or len(observed.map.shards) >= AUTOMATIC_SHARDS_MAX
        or any(each.job.spec.WhichOneof("spec") in ("move", "rebalance") for each in observed.jobs)
    ):
        return None
    replicas = observed.count_possible_replicas()
    for number, slot in _iter_candidates(observed):
        shard, slots = observed.group(number), observed.slots.get(number, range(0))
        if (
            shard is not None
            and len(shard.replicas) >= replicas  # A split would delay the missing replicas.
            and slot in slots[1:]
            and number not in observed.splitting_leaders
            and number not in observed.trends.paused_shards
            and not explain_obstacle(observed, number)
        ):
            spec = job_pb2.SplitSpec(shard=number, split_slot=slot)
            return StartJobAction(job_pb2.JobSpec(split=spec))
    return None


def choose_slot(observed: ClusterObservation, shard: GroupId) -> int:
    """Return the slot that halves a shard's mail, or its middle slot if that is unknown."""
    slots, report = observed.slots[shard], observed.size_reports.get(shard)
    if report is not None and report.sizes.median_slot in slots[1:]:
        return report.sizes.median_slot
    return slots[len(slots) // 2]


def explain_obstacle(observed: ClusterObservation, shard: GroupId) -> str:
    """Return the reason why a split of a shard cannot start now, or "" if it can."""
    # The meta group may assign an ID only after it has recorded its own forced recovery.
    for number, subject in ((META_GROUP, "the meta group"), (shard, "it")):
        leader, mapped = observed.find_stable_leader(number), observed.group(number)
        if not leader or not mapped or leader.configuration.version != mapped.configuration_version:
            return f"{subject} has no leader, or its members are changing"
    leader = observed.find_stable_leader(shard)
    assert leader is not None
    for node in (get_node_number(v) for v in leader.configuration.voters if not is_witness(v)):
        replica = observed.find_replica(node, shard)
        if not observed.is_reachable(node) or not replica or replica.stopped or replica.amnesic:
            return f"its replica on {observed.get_name(node)} is unavailable"
        if shortage := observed.budget.find_shortage(shard, [node], get_warning_floor):
            return f"the disk of {observed.get_name(node)} would be nearly full: {shortage}"
    return explain_cancellation(observed, leader.configuration.voters)


def explain_cancellation(observed: ClusterObservation, voters: Iterable[ReplicaId]) -> str:
    """Return the reason why an uncommitted split on these voters' nodes must end, or ""."""
    for voter in voters:
        number = get_node_number(voter)
        node, report = observed.node(number), observed.reports.get(number)
        is_leaving = node is None or node.state == cluster_pb2.NODE_STATE_DECOMMISSIONING
        if is_leaving or observed.is_dead(number):
            return f"the replica on {observed.get_name(number)} must be replaced first"
        if report is not None and not is_witness(voter):
            # The copy may use half of the margin, because its size was only an estimate.
            doubled = DiskUsage(report.disk_total_bytes, 2 * report.disk_free_bytes)
            if report.disk_full or is_nearly_full(doubled):
                return f"the disk of {observed.get_name(number)} is too full"
    return ""


def iter_dominant_accounts(observed: ClusterObservation) -> Iterator[admin_pb2.DominantAccount]:
    """Yield the accounts that keep their shard above a limit, whether or not it is split."""
    size_limit, rate_limit = get_size_limit(observed), get_rate_limit(observed)
    for shard in sorted(observed.slots):
        if (size := observed.get_size(shard)) > size_limit:
            sizes = observed.size_reports[shard].sizes
            if sizes.top_ratio > min(DOMINANT_RATIO, size_limit / size):
                yield admin_pb2.DominantAccount(
                    shard=shard,
                    account_id=sizes.top_account_id,
                    size_bytes=round(size * sizes.top_ratio),
                )
        if (rate := observed.write_rates.get(shard, 0.0)) > rate_limit:
            writes = _get_writes(observed, shard)
            if writes.top_ratio > min(DOMINANT_RATIO, rate_limit / rate):
                yield admin_pb2.DominantAccount(
                    shard=shard,
                    account_id=writes.top_account_id,
                    writes_per_s=rate * writes.top_ratio,
                )


def _iter_candidates(observed: ClusterObservation) -> Iterator[tuple[GroupId, int]]:
    """Yield the shards that should be split, most urgent first, each with its split slot."""
    nodes = sum(
        each.can_accept and not each.witness and observed.is_reachable(each.id)
        for each in map(PlacementNode.from_proto, observed.map.nodes)
    )
    size_limit, shards = get_size_limit(observed), len(observed.map.shards)
    if shards < EARLY_SHARDS_PER_NODE * nodes:
        # The few early splits are saved for the largest shards, even if those must wait.
        reports = observed.size_reports.values()
        largest = max((r.size_bytes for r in reports if _is_divisible(r.sizes)), default=0)
        if len(observed.size_reports) == len(observed.slots):
            size_limit = min(size_limit, max(size_limit // EARLY_SIZE_DIVISOR, largest * 2 // 3))
    large = [each for each in observed.size_reports.values() if each.size_bytes > size_limit]
    for report in sorted(large, key=lambda each: -each.size_bytes):
        if _is_divisible(report.sizes):
            yield report.group, report.sizes.median_slot
    rates = observed.write_rates
    total_rate = sum(rates.values())
    for shard in sorted(observed.trends.busy_shards, key=lambda each: -rates[each]):
        writes = _get_writes(observed, shard)
        # More shards cost throughput, and help only if the writes cannot be spread without them.
        if nodes > 1 and rates[shard] > total_rate / (2 * nodes) and _is_divisible(writes):
            yield shard, writes.median_slot
    if shards < nodes:
        # Most accounts of such a cluster have yet to be created, so the slots are halved.
        widest = max(map(len, observed.slots.values()))
        for shard, slots in observed.slots.items():
            if len(slots) >= widest - 1:
                yield shard, slots[len(slots) // 2]


def _is_divisible(usage: UsageDistribution) -> bool:
    return usage.median_slot != 0 and usage.top_ratio <= DOMINANT_RATIO


def _get_writes(observed: ClusterObservation, shard: GroupId) -> UsageDistribution:
    leader = observed.find_leader(shard)
    return UsageDistribution() if leader is None else leader.writes
