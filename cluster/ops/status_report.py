"""Supplies the status page of a web process with the status of the cluster."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.ops.runbooks import NO_RESPONSE, find_runbook
from mailraft.cluster.ops.sites import describe_lag, summarize_zones
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import is_nearly_full
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.web.status import (
    AlarmSummary,
    DiskSummary,
    HostSummary,
    NodeSummary,
    OverallHealth,
    ReplicaSummary,
    ShardSummary,
    StatusReport,
    ZoneRow,
)
from mailraft.wire.errors import MailraftError

CACHE_S = 3.0
DEADLINE_S = 12.0  # This allows for asking each node after the meta group has failed to respond.
_LIVE = (cluster_pb2.REPLICA_STATE_LEADING, cluster_pb2.REPLICA_STATE_FOLLOWING)


class StatusReportCache:
    """Shares one query of the cluster between all requests that arrive within a few seconds."""

    def __init__(self, fetch: Callable[[], Awaitable[ClusterStatus]]) -> None:
        self._fetch, self._lock = fetch, asyncio.Lock()
        self._report: StatusReport | None = None
        self._expiry_s = 0.0

    async def read(self) -> StatusReport:
        """Return a recent report. A cluster that does not respond is reported as an alarm."""
        async with self._lock:
            if self._report is None or time.monotonic() >= self._expiry_s:
                self._report = await self._query()
                self._expiry_s = time.monotonic() + CACHE_S
            return self._report

    async def _query(self) -> StatusReport:
        time_ms = time.time_ns() // 1_000_000
        try:
            async with asyncio.timeout(DEADLINE_S):
                status = await self._fetch()
        except (MailraftError, TimeoutError) as error:
            message = f"the status cannot be read: {str(error) or 'no node responds'}"
            alarm = AlarmSummary(NO_RESPONSE, True, message, find_runbook(NO_RESPONSE))
            return StatusReport(OverallHealth.UNAVAILABLE, time_ms, alarms=(alarm,))
        return await asyncio.to_thread(build_report, status, time_ms)  # It may have 4,096 shards.


def build_report(status: ClusterStatus, time_ms: int) -> StatusReport:
    """Convert the status of the cluster into the values of the status page."""
    reachable = {each.node.id for each in status.nodes if each.reachable}
    shards = tuple(_summarize_shard(status, each, reachable) for each in status.shards)
    replicas = defaultdict(list)
    for replica in (each for shard in shards for each in shard.replicas):
        replicas[replica.node].append(replica)
    hosts = defaultdict(list)
    for each in status.nodes:
        name = each.node.host or split_address(each.node.address)[0]
        hosts[name, each.node.zone].append(_summarize_node(each, replicas[each.node.name]))
    reply, critical = status.reply, admin_pb2.ALARM_SEVERITY_CRITICAL
    return StatusReport(
        OverallHealth[status.health],
        time_ms,
        tuple(HostSummary(name, zone, tuple(nodes)) for (name, zone), nodes in hosts.items()),
        shards,
        tuple(
            AlarmSummary(each.id, each.severity == critical, each.message, find_runbook(each.id))
            for each in sorted(reply.alarms, key=lambda each: -each.severity)
        ),
        reply.last_backup_time_ms if reply.HasField("last_backup_time_ms") else None,
        tuple(
            ZoneRow(each.name, describe_lag(each, len(shards)), not each.dependent_groups)
            for each in summarize_zones(status)
        ),
    )


def _summarize_shard(
    cluster: ClusterStatus, status: cluster_pb2.ShardStatus, reachable: set[int]
) -> ShardSummary:
    shard, name = status.shard, f"s{status.shard.id}"
    # Without a leader of the meta group, only the reachability of the nodes is known.
    is_live = {each.replica_id: each.state in _LIVE for each in status.replicas}
    replicas = tuple(
        ReplicaSummary(
            name,
            cluster.name(each.node_id),
            is_leader=status.available and each.node_id == shard.leader.node_id,
            is_live=is_live.get(each.replica_id, each.node_id in reachable),
        )
        for each in shard.replicas
    )
    health = OverallHealth.DEGRADED if status.under_replicated else OverallHealth.OK
    return ShardSummary(
        name, health if status.available else OverallHealth.UNAVAILABLE, status.size_bytes, replicas
    )


def _summarize_node(status: cluster_pb2.NodeStatus, replicas: list[ReplicaSummary]) -> NodeSummary:
    node, total, free = status.node, status.disk_total_bytes, status.disk_free_bytes
    state = cluster_pb2.NodeState.Name(node.state or cluster_pb2.NODE_STATE_ACTIVE)
    return NodeSummary(
        node.name,
        node.address,
        node.version,
        state.removeprefix("NODE_STATE_").lower(),
        is_reachable=status.reachable,
        is_witness=node.witness,
        disk=DiskSummary(total, free, is_nearly_full(DiskUsage(total, free))) if total else None,
        replicas=tuple(replicas),
    )
