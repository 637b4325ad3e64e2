"""Derives from a cluster's status the distances of its nodes, and the state of each zone."""

from __future__ import annotations

import math
from collections.abc import Set
from dataclasses import dataclass

from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import cluster_pb2

_NOT_VOTING = (
    cluster_pb2.REPLICA_STATE_INSTALLING,
    cluster_pb2.REPLICA_STATE_UNREACHABLE,
    cluster_pb2.REPLICA_STATE_CORRUPT,
)


@dataclass(frozen=True, slots=True)
class ZoneSummary:
    """A zone, with the groups that would have no quorum if it failed now."""

    name: str
    nodes: list[int]
    leaders: int
    dependent_groups: list[int]
    shards: int  # The number of shards of which the zone has a full replica.
    lag_s: float | None  # This is None if it is unknown, or if the zone has no such replica.


def summarize_zones(status: ClusterStatus) -> list[ZoneSummary]:
    """Return the summary of each named zone. Replicas that have already failed do not count."""
    reachable = {each.node.id for each in status.nodes if each.reachable}
    lags_s = {
        each.zone: each.lag_ms / 1000 for each in status.reply.zone_lags if each.HasField("lag_ms")
    }
    summaries = []
    for zone in sorted({each.node.zone for each in status.nodes} - {""}):
        members = [each for each in status.nodes if each.node.zone == zone]
        nodes = [each.node.id for each in members]
        survivors = reachable.difference(nodes)
        groups = [each.shard.id for each in status.reply.shards if not _has_quorum(each, survivors)]
        leaders = sum(each.leaders for each in members)
        shards = _count_shards(status, set(nodes))
        summaries.append(ZoneSummary(zone, nodes, leaders, groups, shards, lags_s.get(zone)))
    return summaries


def describe_lag(zone: ZoneSummary, all_shards: int) -> str:
    """Describe the lag of a zone, and how many shards it covers if that is not all of them."""
    if not zone.shards:
        return "no replicas"
    lag = "unknown" if zone.lag_s is None else f"{math.ceil(10 * zone.lag_s) / 10} s"
    return lag if zone.shards == all_shards else f"{lag} ({zone.shards} of {all_shards} shards)"


def _count_shards(status: ClusterStatus, nodes: Set[int]) -> int:
    return sum(
        any(each.node_id in nodes and not each.witness for each in group.shard.replicas)
        for group in status.shards
    )


def _has_quorum(group: cluster_pb2.ShardStatus, nodes: Set[int]) -> bool:
    failed = {each.replica_id for each in group.replicas if each.state in _NOT_VOTING}
    learner = cluster_pb2.REPLICA_ROLE_LEARNER
    voters = [each for each in group.shard.replicas if each.role != learner]
    live = [each for each in voters if each.node_id in nodes and each.replica_id not in failed]
    return len(live) > len(voters) // 2


def collect_round_trips_ms(status: ClusterStatus) -> dict[tuple[int, int], float]:
    """Return the round-trip time of each measured pair of nodes, with the lower number first."""
    times_ms: dict[tuple[int, int], float] = {}
    for each in status.nodes:
        for peer in each.round_trips:
            pair = (min(each.node.id, peer.node_id), max(each.node.id, peer.node_id))
            time_ms = peer.round_trip_us / 1000
            times_ms[pair] = min(time_ms, times_ms.get(pair, time_ms))
    return dict(sorted(times_ms.items()))
