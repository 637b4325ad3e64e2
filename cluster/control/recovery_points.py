"""Determines the recovery point of each replica, and from it the lag of each zone.

A replica's recovery point is the latest time for which it is known to have stored every entry that
its leader had then. A forced recovery keeps the whole log, so unlike replication_lag.py, this does
not ask what the replica has applied.

All times are those of the controller's monotonic clock. The lag is an upper bound, whose precision
is the interval of the polls. Comparing the timestamps of entries was rejected, because it depends
on wall clocks, and cannot tell an idle shard from one whose entries do not arrive.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from mailraft.cluster.control import voters
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.v1 import admin_pb2, cluster_pb2

UNKNOWN_S = -math.inf
# Two samples are at least this share of the backlog's duration apart. A replica that has been down
# for a week therefore has about a hundred.
SAMPLE_SPACING_RATIO = 0.125


class _LogSample(NamedTuple):
    """The end of a leader's log, which covers every write acknowledged before `time_s`."""

    last_index: int
    time_s: float


@dataclass(slots=True)
class _ReplicaPoint:
    """The recovery point of one replica, and the samples that the replica has yet to reach."""

    time_s: float = UNKNOWN_S
    is_complete: bool = False  # The replica had the whole log at the leader's last report.
    backlog: deque[_LogSample] = field(default_factory=deque)

    def advance(self, sample: _LogSample, stored_index: int) -> None:
        self.is_complete = stored_index >= sample.last_index
        if self.is_complete:
            self.time_s = sample.time_s
            self.backlog.clear()
            return
        while self.backlog and self.backlog[0].last_index <= stored_index:
            self.time_s = self.backlog.popleft().time_s
        if not self.backlog or self._is_sample_due(sample.time_s):
            self.backlog.append(sample)

    def _is_sample_due(self, time_s: float) -> bool:
        duration_s = time_s - self.backlog[0].time_s
        return time_s - self.backlog[-1].time_s > SAMPLE_SPACING_RATIO * duration_s


@dataclass(slots=True)
class _NodePoint:
    """The earliest recovery points of a node's replicas, and the groups that have none."""

    complete_s: float = math.inf
    behind_s: float = math.inf
    unknown_groups: list[GroupId] = field(default_factory=list)


class RecoveryPointTracker:
    """Follows the logs of all full replicas during one term of the controller."""

    def __init__(self) -> None:
        self._replicas: dict[tuple[GroupId, ReplicaId], _ReplicaPoint] = {}
        self._nodes: dict[int, _NodePoint] = {}
        self._polled_s: dict[int, float] = {}  # When each node's latest report was requested.
        self._clock_offsets_s: dict[int, float] = {}
        self._observed: ClusterObservation | None = None
        self._zones_s: dict[str, float] = {}
        # While no report changes, this one time stands for those of all complete replicas.
        self._rest_time_s = UNKNOWN_S
        self._leader_nodes: set[int] = set()

    def record_poll(self, report: control_pb2.ReportResponse, start_s: float, end_s: float) -> None:
        """Take note of a report that was requested at `start_s` and has arrived at `end_s`."""
        self._polled_s[report.node_id] = start_s
        if report.monotonic_ms:
            # The node has read its clock before `end_s`, so a converted time is never too late.
            self._clock_offsets_s[report.node_id] = report.monotonic_ms / 1000 - end_s

    def take_point(self, node: int) -> control_pb2.RecoveryPoint | None:
        """Return the recovery point for the next poll of a node, on that node's own clock."""
        # After a poll that fails, the node may have rebooted, and its clock may have started again.
        offset_s = self._clock_offsets_s.pop(node, None)
        point = self._nodes.get(node)
        if offset_s is None or point is None:
            return None
        time_s = min(point.behind_s, max(point.complete_s, self._rest_time_s))
        if math.isinf(time_s):
            return None
        return control_pb2.RecoveryPoint(
            monotonic_ms=math.floor((time_s + offset_s) * 1000), unknown_groups=point.unknown_groups
        )

    def update(self, observed: ClusterObservation, now_s: float) -> list[admin_pb2.ZoneLag]:
        """Take note of an observation, and return the lag of each zone that has a full replica."""
        earlier = self._observed
        self._observed = observed
        if earlier is not None and observed.has_same_shards(earlier):
            self._rest_time_s = min(map(self._get_polled_s, self._leader_nodes), default=UNKNOWN_S)
        else:
            self._update_replicas(observed)
            self._nodes = self._summarize_nodes()
            self._zones_s = self._summarize_zones(observed)
        return [_build_zone_lag(zone, time_s, now_s) for zone, time_s in self._zones_s.items()]

    def _update_replicas(self, observed: ClusterObservation) -> None:
        for point in self._replicas.values():
            if point.is_complete:
                point.time_s = max(point.time_s, self._rest_time_s)
        self._rest_time_s = UNKNOWN_S
        self._leader_nodes.clear()
        self._replicas = {
            (group.id, each.replica_id): self._advance(observed, group.id, each)
            for group in observed.groups
            for each in group.replicas
            if not each.witness
        }

    def _get_polled_s(self, node: int) -> float:
        return self._polled_s.get(node, UNKNOWN_S)

    def _advance(
        self, observed: ClusterObservation, group: GroupId, replica: cluster_pb2.Replica
    ) -> _ReplicaPoint:
        report = voters.find_report(observed, group, replica.replica_id)
        if report is None:
            has_no_data = observed.is_reachable(replica.node_id)
        else:
            has_no_data = report.stopped or report.fetching or report.amnesic
        if has_no_data:  # The leader may not have noticed that yet.
            return _ReplicaPoint()
        point = self._replicas.get((group, replica.replica_id)) or _ReplicaPoint()
        leader = observed.find_leader(group)
        # A leader that the controller cannot reach may accept writes.
        if leader is None or not leader.last_index:
            point.is_complete = False
            return point
        leader_node = get_node_number(leader.replica_id)
        self._leader_nodes.add(leader_node)
        sample = _LogSample(leader.last_index, self._get_polled_s(leader_node))
        point.advance(sample, _get_stored_index(leader, replica.replica_id))
        return point

    def _summarize_nodes(self) -> dict[int, _NodePoint]:
        nodes: dict[int, _NodePoint] = defaultdict(_NodePoint)
        for (group, replica), point in self._replicas.items():
            node = nodes[get_node_number(replica)]
            if point.time_s == UNKNOWN_S:
                node.unknown_groups.append(group)
            elif point.is_complete:
                node.complete_s = min(node.complete_s, point.time_s)
            else:
                node.behind_s = min(node.behind_s, point.time_s)
        return nodes

    def _summarize_zones(self, observed: ClusterObservation) -> dict[str, float]:
        """Return the recovery point of each zone, which is infinite if the zone lacks nothing.

        It is that of the zone's worst shard, in which its best replica counts.
        """
        zones = {each.id: each.zone for each in observed.map.nodes if each.zone}
        worst_s: dict[str, float] = {}
        for shard in observed.map.shards:
            best_s: dict[str, float] = {}
            for replica in shard.replicas:
                point = self._replicas.get((shard.id, replica.replica_id))
                zone = zones.get(replica.node_id)
                if point is not None and zone is not None:
                    time_s = math.inf if point.is_complete else point.time_s
                    best_s[zone] = max(time_s, best_s.get(zone, UNKNOWN_S))
            for zone, time_s in best_s.items():
                worst_s[zone] = min(time_s, worst_s.get(zone, math.inf))
        return dict(sorted(worst_s.items()))


def _build_zone_lag(zone: str, point_s: float, now_s: float) -> admin_pb2.ZoneLag:
    if point_s == UNKNOWN_S:
        return admin_pb2.ZoneLag(zone=zone)
    return admin_pb2.ZoneLag(zone=zone, lag_ms=math.ceil(1000 * max(0.0, now_s - point_s)))


def _get_stored_index(leader: control_pb2.ReplicaReport, replica: ReplicaId) -> int:
    """Return the index up to which a leader knows that a replica has its log."""
    if replica == leader.replica_id:
        return leader.last_index
    return next((each.match_index for each in leader.progress if each.replica_id == replica), 0)
