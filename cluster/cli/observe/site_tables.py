"""Formats the zones and the round-trip times for `mailraft cluster status`."""

from __future__ import annotations

from mailraft.cluster.ops.sites import (
    ZoneSummary,
    collect_round_trips_ms,
    describe_lag,
    summarize_zones,
)
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.node.common.interfaces import META_GROUP

ZONE_HEADERS = ("ZONE", "NODES", "LEADS", "SURVIVES ITS LOSS", "LAG")
LINK_HEADERS = ("LINK", "ROUND TRIP")
# A larger cluster has one row for each pair of zones instead of each pair of nodes.
LISTED_NODES_MAX = 5


def sites_to_json(status: ClusterStatus) -> dict[str, object]:
    zones = [
        {
            "zone": each.name,
            "nodes": each.nodes,
            "leads": each.leaders,
            "survives_loss": not each.dependent_groups,
            "dependent_shards": each.dependent_groups,
            "shards": each.shards,
            "lag_s": each.lag_s,
        }
        for each in summarize_zones(status)
    ]
    round_trips = [
        {"nodes": list(pair), "round_trip_ms": time_ms}
        for pair, time_ms in collect_round_trips_ms(status).items()
    ]
    return {"zones": zones, "round_trips": round_trips}


def format_zone_rows(status: ClusterStatus) -> list[tuple[object, ...]]:
    return [
        (
            each.name,
            len(each.nodes),
            each.leaders,
            _describe_loss(each),
            describe_lag(each, len(status.shards)),
        )
        for each in summarize_zones(status)
    ]


def _describe_loss(zone: ZoneSummary) -> str:
    affected = []
    shards = len(set(zone.dependent_groups) - {META_GROUP})
    if shards:
        affected.append("1 shard" if shards == 1 else f"{shards} shards")
    if META_GROUP in zone.dependent_groups:
        affected.append("the meta group")
    return f"NO: no quorum for {' and '.join(affected)}" if affected else "yes"


def format_link_rows(status: ClusterStatus) -> list[tuple[object, ...]]:
    times_ms = collect_round_trips_ms(status)
    if len(status.nodes) <= LISTED_NODES_MAX:
        return [
            ("/".join(map(status.name, pair)), f"{time_ms:.1f} ms")
            for pair, time_ms in times_ms.items()
        ]
    zones = {each.node.id: each.node.zone or "(no zone)" for each in status.reply.nodes}
    by_zones: dict[str, list[float]] = {}
    for pair, time_ms in times_ms.items():
        link = "/".join(sorted(zones[node] for node in pair))
        by_zones.setdefault(link, []).append(time_ms)
    return [
        (link, f"{min(times):.1f} to {max(times):.1f} ms")
        for link, times in sorted(by_zones.items())
    ]
