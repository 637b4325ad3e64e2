"""Raises alarms for copies that wait for disk space, and for those that a failure would need."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from mailraft.cluster.control import node_jobs
from mailraft.cluster.control.disk_budget import DiskKey, SpaceShortage
from mailraft.cluster.control.disk_placement import find_shortages_after_loss
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.topology.placement import ReplicaMove
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.common.sizes import format_size
from mailraft.node.common.interfaces import GroupId
from mailraft.v1 import admin_pb2, cluster_pb2


class SpaceAlarmCollector(Collector):
    """Exports the alarms of the disk budget. Only the active controller has an observation."""

    def __init__(self, get_observation: Callable[[], ClusterObservation | None]) -> None:
        self._get_observation = get_observation

    def collect(self) -> Iterator[GaugeMetricFamily]:
        observed = self._get_observation()
        alarms = iter_space_alarms(observed) if observed is not None else ()
        shards = {each.id: len(each.shards) for each in alarms}
        yield GaugeMetricFamily(
            "mailraft_shards_waiting_for_space",
            "Shards with a copy that waits for disk space. It is 0 except on the controller.",
            value=shards.get("waiting-for-space", 0),
        )
        yield GaugeMetricFamily(
            "mailraft_shards_without_spare_space",
            "Shards that the alarm no-spare-space names. It is 0 except on the controller.",
            value=shards.get("no-spare-space", 0),
        )


def iter_space_alarms(observed: ClusterObservation) -> Iterator[admin_pb2.Alarm]:
    """Yield the alarms of the disk budget."""
    if waiting := _describe_waiting_copies(observed):
        yield admin_pb2.Alarm(
            id="waiting-for-space",
            severity=admin_pb2.ALARM_SEVERITY_WARNING,
            message=f"copies of {len(waiting)} shards wait for disk space: {waiting[min(waiting)]}",
            shards=sorted(waiting),
        )
    # One example suffices, and examining every node of a large cluster would take long.
    if loss := next(_iter_unrecoverable_losses(observed), None):
        nodes, shortages = loss
        names = " and ".join(map(observed.get_name, sorted(nodes)))
        size = format_size(sum(each.needed_bytes for each in shortages))
        yield admin_pb2.Alarm(
            id="no-spare-space",
            severity=admin_pb2.ALARM_SEVERITY_WARNING,
            message=(
                f"after a loss of {names}, {len(shortages)} replicas with {size} could not be "
                f"rebuilt for lack of disk space: {shortages[0]}"
            ),
            shards=sorted(each.shard for each in shortages),
        )


def _describe_waiting_copies(observed: ClusterObservation) -> dict[GroupId, str]:
    shortages = list(observed.budget.waiting.values())
    dead = node_jobs.list_dead_nodes(observed)
    possible_replicas = observed.count_possible_replicas()
    lacks_replicas = any(len(each.replicas) < possible_replicas for each in observed.map.shards)
    kinds = {each.job.spec.WhichOneof("spec") for each in observed.jobs}
    may_need_copies = dead or lacks_replicas or kinds & {"decommission", "promote", "rebalance"}
    if may_need_copies and not _has_space_for_everything(observed):
        shortages += node_jobs.plan_placement(observed, without=dead).waiting
    waiting = {each.shard: str(each) for each in shortages}
    for node, replica in observed.paused_copies:
        missing = format_size(replica.copy.missing_bytes)
        name = observed.get_name(node)
        waiting[replica.group] = f"s{replica.group} needs at least {missing} more on {name}"
    return waiting


def _has_space_for_everything(observed: ClusterObservation) -> bool:
    """Return whether each full node could store all shards, so that no plan must be computed."""
    total_bytes = sum(observed.budget.estimate_copy(each.id) for each in observed.map.shards)
    return total_bytes <= _get_least_available(observed)


def _get_least_available(observed: ClusterObservation) -> float:
    receivers = _list_receivers(observed)
    return min((observed.budget.get_available(each.id) for each in receivers), default=0)


def _list_receivers(observed: ClusterObservation) -> list[PlacementNode]:
    nodes = map(PlacementNode.from_proto, observed.map.nodes)
    return [each for each in nodes if each.can_accept and not each.witness]


def _iter_unrecoverable_losses(
    observed: ClusterObservation,
) -> Iterator[tuple[set[int], list[SpaceShortage]]]:
    """Yield the nodes of each disk whose replicas would not fit on the other disks."""
    budget = observed.budget
    disks = {
        each.id: budget.get_disk(each.id)
        for each in map(PlacementNode.from_proto, observed.map.nodes)
        if each.can_hold and not observed.is_dead(each.id)
    }
    moving = {each.job.spec.move.shard for each in observed.running_moves}
    moves = defaultdict[DiskKey, list[ReplicaMove]](list)
    for shard in observed.map.shards:
        for each in shard.replicas:
            is_full_voter = each.role == cluster_pb2.REPLICA_ROLE_VOTER and not each.witness
            if is_full_voter and each.node_id in disks and shard.id not in moving:
                moves[disks[each.node_id]].append(ReplicaMove(shard.id, None, each.node_id))
    least_bytes = _get_least_available(observed)
    space_by_zone = _list_host_space(observed)
    zones = {each.id: each.zone for each in observed.map.nodes}
    for disk, needed in moves.items():
        lost = {node for node in disks if disks[node] == disk}
        sizes = [budget.estimate_copy(each.shard) for each in needed]
        # A plan for each disk is slow, so two sufficient conditions come first. Any host of the
        # same zone may take a replica, except those with that shard, which may be the emptiest.
        hosts = space_by_zone[zones[min(lost)]][observed.settings.replicas_per_shard :]
        largest_bytes = max(1, *sizes)
        places = sum(int(min(len(sizes), each / largest_bytes)) for each in hosts)
        if sum(sizes) <= least_bytes or places >= len(sizes):
            continue
        if shortages := find_shortages_after_loss(observed, needed, lost):
            yield lost, shortages


def _list_host_space(observed: ClusterObservation) -> defaultdict[str, list[float]]:
    """Return the available space on one disk of each host, by zone and in descending order."""
    hosts = {each.host_key: each for each in _list_receivers(observed)}
    zones = defaultdict[str, list[float]](list)
    for node in hosts.values():
        if observed.is_reachable(node.id):
            zones[node.zone].append(max(0, observed.budget.get_available(node.id)))
    for available in zones.values():
        available.sort(reverse=True)
    return zones
