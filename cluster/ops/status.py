"""A snapshot of a cluster's health (OK, DEGRADED or UNAVAILABLE), its nodes and its shards."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property

from mailraft.cluster.control import damage
from mailraft.cluster.control.certificate_alarms import is_early_warning
from mailraft.cluster.control.relay_alarms import RELAY_ALARM
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.ops.damage_reports import fetch_damage
from mailraft.cluster.ops.nodes import NodePool, NodeResponses, find_leaders
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.server_choice import choose_node_credentials
from mailraft.internal.v1 import audit_service_pb2
from mailraft.node.common.interfaces import META_GROUP
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.submissions import LIMIT_ALARM

# The leader of the meta group normally responds at once. If it does not within this time, every
# node is queried instead.
OVERVIEW_DEADLINE_S = 4.0
_REMOVED = cluster_pb2.NODE_STATE_REMOVED
_WARNING, _CRITICAL = admin_pb2.ALARM_SEVERITY_WARNING, admin_pb2.ALARM_SEVERITY_CRITICAL


def is_fault(alarm_id: str) -> bool:
    """Return whether an alarm makes the cluster unhealthy."""
    # A limit that refuses mail works as intended, and any user can reach it. The early warning of
    # a certificate lasts for weeks, in which rolling restarts must still see a healthy cluster.
    # A relay is no part of the cluster, and new settings for it need such a restart.
    return alarm_id not in (LIMIT_ALARM, RELAY_ALARM) and not is_early_warning(alarm_id)


class ResourceNotFoundError(ClusterError):
    """The specified node, shard or replica does not exist."""

    exit_code = ExitCode.NOT_FOUND
    reason = "NOT_FOUND"


@dataclasses.dataclass(frozen=True)  # No slots, because cached_property needs a __dict__.
class ClusterStatus:
    """The status of a cluster.

    `reply` comes from GetClusterStatus, or is assembled from the responses of the individual nodes.
    """

    reply: admin_pb2.GetClusterStatusResponse

    @property
    def health(self) -> str:
        """The overall health: OK, DEGRADED (all mail is available, but there is a fault) or
        UNAVAILABLE (some mail is not available).
        """
        if any(alarm.severity == _CRITICAL for alarm in self.reply.alarms):
            return "UNAVAILABLE"
        has_fault = any(is_fault(alarm.id) for alarm in self.reply.alarms)
        return "DEGRADED" if has_fault else "OK"

    @property
    def exit_code(self) -> ExitCode:
        codes = {"OK": ExitCode.OK, "DEGRADED": ExitCode.FAILED}
        return codes.get(self.health, ExitCode.UNAVAILABLE)

    @property
    def summary(self) -> str:
        nodes = f"{sum(each.reachable for each in self.nodes)}/{len(self.nodes)}"
        return f"{self.health} epoch={self.reply.epoch} nodes={nodes} {self.shard_counts}"

    @property
    def shard_counts(self) -> str:
        under = sum(each.under_replicated for each in self.shards)
        leaderless = sum(not each.available for each in self.shards)
        return f"shards={len(self.shards)} under_replicated={under} no_leader={leaderless}"

    @cached_property
    def nodes(self) -> list[cluster_pb2.NodeStatus]:
        """The status of each node that has not been removed."""
        return [each for each in self.reply.nodes if each.node.state != _REMOVED]

    @cached_property
    def shards(self) -> list[cluster_pb2.ShardStatus]:
        """The status of each mail shard, excluding the meta group."""
        return [each for each in self.reply.shards if each.shard.id != META_GROUP]

    def name(self, node: int) -> str:
        return self._names.get(node, f"node {node}")

    def node(self, text: str) -> cluster_pb2.NodeStatus:
        """Find a node by its name or number. Raises ResourceNotFoundError."""
        by_name = {each.node.name: each for each in self.nodes}
        by_number = {str(each.node.id): each for each in self.nodes}
        status = by_name.get(text) or by_number.get(text)
        if status is None:
            names = " ".join(by_name) or "none"
            raise ResourceNotFoundError(f"no such node {text!r}", f"the nodes are {names}")
        return status

    def shard(self, number: int) -> cluster_pb2.ShardStatus:
        """Find a shard by its number, where 0 is the meta group. Raises ResourceNotFoundError."""
        for each in self.reply.shards:
            if each.shard.id == number:
                return each
        raise ResourceNotFoundError(f"there is no shard {number}", "list them: mailraft shard list")

    @cached_property
    def _names(self) -> dict[int, str]:
        return {each.node.id: each.node.name for each in self.reply.nodes}


async def fetch_cluster_status(
    server: str, credentials: AnyCredentials, fallbacks: Sequence[str] = ()
) -> ClusterStatus:
    """Fetch the cluster status from the leader of the meta group, or from each node if there is
    none.
    """
    async with AdminClient(
        server, credentials, deadline_s=OVERVIEW_DEADLINE_S, fallbacks=fallbacks
    ) as operator:
        try:
            return ClusterStatus(await operator.status())
        except (errors.UnavailableError, errors.TimedOutError) as error:
            cluster_map, reason = await operator.map(), error.message
    node_credentials = await asyncio.to_thread(
        choose_node_credentials, operator.address, cluster_map, credentials
    )
    async with NodePool(cluster_map, node_credentials) as nodes:
        maps = await nodes.fetch_maps()
        reports = await fetch_damage(nodes, list(maps))
    reply = _assemble_status(cluster_map, maps, reason)
    _add_damage(reply, reports)
    return ClusterStatus(reply)


def _assemble_status(
    cluster_map: cluster_pb2.ClusterMap, maps: Mapping[int, cluster_pb2.ClusterMap], reason: str
) -> admin_pb2.GetClusterStatusResponse:
    led_by = find_leaders(maps)
    leader_counts = Counter(hint.node_id for hint in led_by.values())
    replica_counts = Counter(
        each.node_id for shard in cluster_map.shards for each in shard.replicas
    )
    reply = admin_pb2.GetClusterStatusResponse(
        cluster_id=cluster_map.cluster_id, epoch=cluster_map.epoch
    )
    if cluster_map.HasField("meta"):
        text = f"the meta group has no leader: {reason}"
        reply.alarms.add(id="no-meta-leader", severity=_WARNING, message=text, shards=[META_GROUP])
    leaderless = [shard.id for shard in cluster_map.shards if shard.id not in led_by]
    if leaderless:
        text = f"{len(leaderless)} shards have no leader"
        reply.alarms.add(id="no-leader", severity=_CRITICAL, message=text, shards=leaderless)
    for node in cluster_map.nodes:
        up = node.id in maps
        reply.nodes.add(
            node=node,
            reachable=up,
            replicas=replica_counts[node.id],
            leaders=leader_counts[node.id],
        )
        if not up and node.state != _REMOVED:
            reply.alarms.add(
                id=f"node-silent/{node.id}",
                severity=_WARNING,
                message=f"{node.name} is unreachable",
                node_id=node.id,
            )
    for shard in cluster_map.shards:
        status = reply.shards.add(shard=shard, available=shard.id in led_by)
        status.under_replicated = any(each.node_id not in maps for each in shard.replicas)
        if shard.id in led_by:
            status.shard.leader.CopyFrom(led_by[shard.id])
        else:
            status.shard.ClearField("leader")
    return reply


def _add_damage(
    reply: admin_pb2.GetClusterStatusResponse,
    reports: NodeResponses[audit_service_pb2.ListDamageResponse],
) -> None:
    """Add the alarms about damage, and mark the shards that have lost a replica to it."""
    weakened = set[int]()
    for node in (each.node for each in reply.nodes):
        if (report := reports.responses.get(node.id)) is not None:
            replicas = report.damaged_replicas
            reply.alarms.extend(
                damage.iter_damage_alarms(
                    node, replicas, damage=report.damage, repairing=report.repairing
                )
            )
            weakened.update(
                each.group for each in replicas if damage.has_state(each, *damage.WEAKENING)
            )
        elif isinstance(
            reports.errors.get(node.id), errors.UnavailableError | errors.TimedOutError
        ):
            reply.alarms.add(
                id=f"node-silent/{node.id}",
                severity=_WARNING,
                message=f"{node.name} does not report the condition of its replicas",
                node_id=node.id,
            )
    for status in reply.shards:
        status.under_replicated |= status.shard.id in weakened
    reply.alarms.sort(key=lambda each: -each.severity)
