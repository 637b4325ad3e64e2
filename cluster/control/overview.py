"""Computes the GetClusterStatus response, including alarms, from the controller's observation.

An alarm keeps its id for as long as its cause persists. If the meta group has no leader, the
`mailraft` command derives the alarms from the nodes that it can reach.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from mailraft.cluster.control import voters
from mailraft.cluster.control.backup_alarms import iter_backup_problems
from mailraft.cluster.control.clock_alarms import iter_clock_alarms
from mailraft.cluster.control.damage import format_shards, iter_damage_alarms
from mailraft.cluster.control.disk_alarms import iter_space_alarms
from mailraft.cluster.control.moves import is_caught_up
from mailraft.cluster.control.node_jobs import META_REPLICATION
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.restore_command import format_restore_command
from mailraft.cluster.control.round_trips import list_round_trips
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.cluster.control.upgrades import get_enabled_level
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import META_GROUP, get_node_number, is_witness
from mailraft.node.common.leader_zones import describe_unknown_zones
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import is_nearly_full
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire.submissions import FULL_LIST_ALARM, LIMIT_ALARM

# This warns long before a leader stops accepting writes because of clock skew (SKEW_MS_MAX).
CLOCK_OFF_MS_MAX = 10_000
# The event loop lag that raises an alarm: about 100 times that of a healthy node.
LOOP_LAG_ALARM_MS = 1_000
# A witness briefly keeps a few entries of each shard even while all replicas are healthy.
RETAINED_ALARM_ENTRIES = 1_000
# The other problems of a voter have alarms of their own, or end with the node's process.
_ALARMING_PROBLEMS = (voters.DISK_FAILED, voters.DISCONNECTED, voters.REJOINING, voters.LAGGING)
_WARNING, _CRITICAL = admin_pb2.ALARM_SEVERITY_WARNING, admin_pb2.ALARM_SEVERITY_CRITICAL


def build_overview(observed: ClusterObservation) -> admin_pb2.GetClusterStatusResponse:
    """Return the status of all nodes and shards, and the active alarms."""
    hosts = len(
        {
            node.host_key
            for node in map(PlacementNode.from_proto, observed.map.nodes)
            if node.can_hold
        }
    )
    # A host holds at most one replica.
    per_shard = observed.count_possible_replicas()
    shards = [
        _build_shard_status(observed, observed.map.meta, min(META_REPLICATION, hosts)),
        *(_build_shard_status(observed, each, per_shard) for each in observed.map.shards),
    ]
    # The per-node counts are about mail, so they exclude the meta group.
    mail_shards = [each.shard for each in shards if each.shard.id != META_GROUP]
    replica_counts = Counter(each.node_id for shard in mail_shards for each in shard.replicas)
    leader_counts = Counter(shard.leader.node_id for shard in mail_shards)
    return admin_pb2.GetClusterStatusResponse(
        cluster_id=observed.map.cluster_id,
        epoch=observed.map.epoch,
        nodes=[
            _build_node_status(observed, each, replica_counts[each.id], leader_counts[each.id])
            for each in observed.map.nodes
        ],
        shards=shards,
        alarms=sorted(_iter_alarms(observed, shards), key=lambda each: -each.severity),
        zone_lags=observed.trends.zone_lags,
        feature_level=get_enabled_level(observed),
        last_backup_time_ms=max(
            (each.last_backup_time_ms for each in observed.reports.values()), default=0
        ),
    )


def _build_node_status(
    observed: ClusterObservation, node: cluster_pb2.Node, replicas: int, leaders: int
) -> cluster_pb2.NodeStatus:
    report = observed.reports.get(node.id, control_pb2.ReportResponse())
    has_saturation = report.HasField("saturation_percent")
    return cluster_pb2.NodeStatus(
        node=node,
        reachable=observed.is_reachable(node.id),
        heard_age_ms=int(observed.report_age_s.get(node.id, 0.0) * 1000),
        replicas=replicas,
        leaders=leaders,
        disk_used_bytes=report.disk_used_bytes,
        disk_free_bytes=report.disk_free_bytes,
        disk_total_bytes=report.disk_total_bytes,
        loop_lag_ms=report.loop_lag_ms,
        clock_ahead_ms=report.clock_ahead_ms,
        feature_level=report.feature_level,
        flush_ms=report.flush_ms,
        round_trips=list_round_trips(observed, node.id),
        saturation_percent=report.saturation_percent if has_saturation else None,
    )


def _build_shard_status(
    observed: ClusterObservation, group: cluster_pb2.Shard, desired_voters: int
) -> cluster_pb2.ShardStatus:
    leader = observed.find_leader(group.id) or voters.infer_leader(observed, group)
    status = cluster_pb2.ShardStatus(
        shard=group,
        size_bytes=observed.get_size(group.id),
        writes_per_s=observed.write_rates.get(group.id, 0.0),
    )
    durable: dict[int, int] = {}
    if leader is not None:
        durable = {each.replica_id: each.match_index for each in leader.progress}
        durable[leader.replica_id] = leader.last_index
        hint = cluster_pb2.LeaderHint(
            shard=group.id,
            node_id=get_node_number(leader.replica_id),
            replica_id=leader.replica_id,
            term=leader.term,
        )
        status.shard.leader.CopyFrom(hint)
        status.commit_index = leader.applied_index
    problems = {
        each.replica_id: voters.find_problem(observed, group.id, each.replica_id)
        for each in group.replicas
    }
    for replica in group.replicas:
        report = voters.find_report(observed, group.id, replica.replica_id)
        status.replicas.add(
            replica_id=replica.replica_id,
            state=_get_replica_state(report, problems[replica.replica_id]),
            applied_index=report.applied_index if report is not None else 0,
            durable_index=durable.get(replica.replica_id, 0),
            heard_age_ms=int(observed.report_age_s.get(replica.node_id, 0.0) * 1000),
        )
    members = voters.list_voters(group)
    if leader is not None:
        # A voter that lags still acknowledges entries, so it only delays writes.
        voting = {each for each in members if problems[each] in (None, voters.LAGGING)}
        if problems.get(leader.replica_id) is voters.SILENT:  # Its followers still reach it.
            voting.add(leader.replica_id)
        status.available = len(voting) > len(members) // 2
    live = [each for each in members if problems[each] is None]
    # Two followers without a link cannot elect one of them when the leader fails.
    lacks_link = any(
        voters.is_link_down(observed, *pair) for pair in itertools.combinations(live, 2)
    )
    # A damaged voter keeps its shard available, but is no full copy of it.
    intact = [each for each in live if not voters.find_damage(observed, group.id, each)]
    status.under_replicated = lacks_link or len(intact) < max(1, desired_voters)
    return status


def _get_replica_state(
    report: control_pb2.ReplicaReport | None, problem: voters.VoterProblem | None
) -> cluster_pb2.ReplicaState.ValueType:
    if problem is not None:
        return problem.state
    if report is not None and report.leading:
        return cluster_pb2.REPLICA_STATE_LEADING
    return cluster_pb2.REPLICA_STATE_FOLLOWING


# ---- alarms ----------------------------------------------------------------------------------


def _iter_alarms(
    observed: ClusterObservation, shards: Iterable[cluster_pb2.ShardStatus]
) -> Iterator[admin_pb2.Alarm]:
    if observed.map.HasField("restore"):
        yield _build_restore_alarm(observed.map.restore)
    # A shard that a restore has not installed yet is not supposed to run.
    pending = set(observed.map.restore.pending_shards)
    shards = [each for each in shards if each.shard.id not in pending]
    yield from _iter_shard_alarms(
        "no-leader",
        _CRITICAL,
        [each.shard.id for each in shards if not each.available],
        "have no leader with a quorum",
    )
    yield from _iter_shard_alarms(
        "under-replicated",
        _WARNING,
        [each.shard.id for each in shards if each.under_replicated],
        "have too few live replicas",
    )
    yield from iter_space_alarms(observed)
    yield from iter_clock_alarms(observed)
    yield from _iter_sending_alarms(observed)
    if message := describe_unknown_zones(observed.map.nodes, observed.map.policy.leader_zones):
        yield admin_pb2.Alarm(id="leader-zone-unknown", severity=_WARNING, message=message)
    for kind, groups, problem in iter_backup_problems(observed):
        yield from _iter_shard_alarms(kind, _WARNING, groups, problem)
    differing = {
        (each.group, replica)
        for report in observed.reports.values()
        for each in report.replicas
        for replica in each.differing
    }
    for node in observed.map.nodes:
        if node.state != cluster_pb2.NODE_STATE_REMOVED:
            yield from _iter_node_alarms(observed, node, differing)


def _build_restore_alarm(restore: cluster_pb2.ClusterRestore) -> admin_pb2.Alarm:
    command = format_restore_command(restore)
    return admin_pb2.Alarm(
        id="restore-unfinished",
        severity=_CRITICAL,
        message="the restore of the cluster has not finished, so all mail is deferred: if it is "
        f"not running, run it again: {command}",
        shards=restore.pending_shards,
    )


def _iter_sending_alarms(observed: ClusterObservation) -> Iterator[admin_pb2.Alarm]:
    # The last report of an unreachable node would keep its accounts in the alarm for ever.
    reports = [each for node, each in observed.reports.items() if observed.is_reachable(node)]
    if accounts := sorted({account for each in reports for account in each.limited_accounts}):
        names = ", ".join(accounts)
        message = f"these accounts have reached their sending limit within the last hour: {names}"
        yield admin_pb2.Alarm(id=LIMIT_ALARM, severity=_WARNING, message=message)
    if accounts := sorted({account for each in reports for account in each.full_suppression_lists}):
        # The alarm is printed on terminals, and an account ID may have control characters.
        names = ", ".join(each if each.isprintable() else ascii(each) for each in accounts)
        message = f"the suppression lists of these accounts are full and refuse addresses: {names}"
        yield admin_pb2.Alarm(id=FULL_LIST_ALARM, severity=_WARNING, message=message)


def _iter_shard_alarms(
    kind: str, severity: admin_pb2.AlarmSeverity.ValueType, shards: list[int], problem: str
) -> Iterator[admin_pb2.Alarm]:
    if shards:
        message = f"{len(shards)} shards {problem}: {format_shards(shards)}"
        yield admin_pb2.Alarm(id=kind, severity=severity, message=message, shards=shards)


def _iter_node_alarms(
    observed: ClusterObservation, node: cluster_pb2.Node, differing: set[tuple[int, int]]
) -> Iterator[admin_pb2.Alarm]:
    def alarm(kind: str, message: str, shards: Iterable[int] = ()) -> admin_pb2.Alarm:
        return admin_pb2.Alarm(
            id=f"{kind}/{node.id}",
            severity=_WARNING,
            message=f"{node.name} {message}",
            node_id=node.id,
            shards=shards,
        )

    if not observed.is_reachable(node.id):
        yield alarm(
            "node-silent", f"has not responded for {observed.report_age_s.get(node.id, 0.0):.0f} s"
        )
        return
    report = observed.reports.get(node.id)
    if report is None:
        return
    if report.feature_level < get_enabled_level(observed):
        version = f"{report.version}, which supports feature level {report.feature_level}"
        yield alarm(
            "node-too-old",
            f"runs {version}: at level {get_enabled_level(observed)} the other nodes reject it",
        )
    yield from iter_damage_alarms(
        node,
        report.damaged_replicas,
        damage=report.damage,
        repairing=report.repairing,
        fetching=_filter_groups(report, lambda each: each.fetching),
    )
    for kind, message, shards in (
        *_iter_data_alarms(report, differing),
        *_iter_voting_alarms(observed, report),
        *_iter_witness_alarms(observed, report),
        *_iter_cold_alarms(report),
    ):
        yield alarm(kind, message, shards)
    usage = DiskUsage(report.disk_total_bytes, report.disk_free_bytes)
    if report.disk_full and node.witness:
        yield alarm(
            "disk-full", "has a full disk: new mail is rejected while a full replica is down"
        )
    elif report.disk_full:
        yield alarm(
            "disk-full",
            "has a full disk: its shards accept new mail only while a majority of their "
            "replicas has free space",
        )
    elif is_nearly_full(usage):
        yield alarm("disk-nearly-full", f"has {usage.used_ratio:.0%} of its disk used")
    if observed.has_slow_disk(node.id):
        yield alarm("disk-slow", f"has a slow disk: a flush takes {report.flush_ms} ms")
    if report.loop_lag_ms > LOOP_LAG_ALARM_MS:
        yield alarm("node-slow", f"is slow: its event loop lags by up to {report.loop_lag_ms} ms")
    if abs(report.clock_ahead_ms) > CLOCK_OFF_MS_MAX:
        yield alarm(
            "clock-off", f"has a clock that is off by {report.clock_ahead_ms / 1000:+.0f} s"
        )


def _iter_data_alarms(
    report: control_pb2.ReportResponse, differing: set[tuple[int, int]]
) -> Iterator[tuple[str, str, list[int]]]:
    """Yield the (kind, message, shards) of each alarm about the data that a node stores."""
    if report.kept_copies:
        text = f"keeps {len(report.kept_copies)} copies from before a forced recovery"
        advice = (
            "run mailraft restore account --all --before-recovery --from-copy DATA_DIR on its "
            "host, and then mailraft unsafe drop-copies"
        )
        yield "copies-kept", f"{text}: {advice}", []
    stopped = _filter_groups(report, lambda each: each.stopped)
    if stopped:
        yield "replica-stopped", f"has stopped its replicas of {format_shards(stopped)}", stopped
    differs = _filter_groups(
        report, lambda each: (each.group, each.replica_id) in differing and not each.stopped
    )
    if differs:
        yield (
            "replica-differs",
            f"has diverged from its peers in {format_shards(differs)}",
            differs,
        )


def _iter_voting_alarms(
    observed: ClusterObservation, report: control_pb2.ReportResponse
) -> Iterator[tuple[str, str, list[int]]]:
    """Yield the alarms about a node that responds, but cannot take part in its quorums."""
    if voters.is_certificate_revoked(observed, report.node_id):
        yield "certificate-revoked", "has a revoked certificate: the other nodes refuse it", []
    if peers := voters.list_disconnected_peers(observed, report.node_id):
        names = ", ".join(map(observed.get_name, peers))
        yield "link-down", f"cannot exchange Raft messages with {names}", []
    affected: dict[str, list[int]] = {}
    for each in report.replicas:
        group = observed.group(each.group)
        if group is not None and each.replica_id in voters.list_voters(group):
            problem = voters.find_problem(observed, each.group, each.replica_id)
            if problem is not None and problem in _ALARMING_PROBLEMS:
                affected.setdefault(problem.text, []).append(each.group)
    if affected:
        causes = (f"{text} in {format_shards(shards)}" for text, shards in affected.items())
        yield (
            "replica-not-ready",
            ", and ".join(causes),
            sorted(itertools.chain(*affected.values())),
        )


def _iter_witness_alarms(
    observed: ClusterObservation, report: control_pb2.ReportResponse
) -> Iterator[tuple[str, str, list[int]]]:
    """Yield an alarm if a node's witnesses keep many entries for full replicas that are behind."""
    retained: dict[int, int] = {}
    behind: set[int] = set()
    for each in report.replicas:
        leader = observed.find_leader(each.group) if each.retained_entries else None
        for voter in leader.configuration.voters if leader is not None else ():
            assert leader is not None
            if not is_witness(voter) and not is_caught_up(observed, leader, voter):
                retained[each.group] = each.retained_entries
                behind.add(get_node_number(voter))
    if (total := sum(retained.values())) >= RETAINED_ALARM_ENTRIES:
        names = ", ".join(each.name for each in observed.map.nodes if each.id in behind)
        text = (
            f"keeps {total} log entries until {names} has caught up, and has "
            f"{report.disk_free_bytes >> 20} MiB of free disk space"
        )
        yield "witness-log-growing", text, sorted(retained)


def _iter_cold_alarms(report: control_pb2.ReportResponse) -> Iterator[tuple[str, str, list[int]]]:
    """Yield the alarms about a node's use of cold storage."""
    if shards := list(report.cold_shared_shards):
        text = (
            f"shares the packs of {format_shards(shards)} in cold storage with another cluster "
            "that has the same ID, so neither deletes any: see `mailraft cold status`"
        )
        yield "cold-shared", text, shards
    if report.cold_problem:
        yield "cold-unavailable", f"cannot read cold storage: {report.cold_problem}", []
    elif shards := list(report.cold_stalled_shards):
        text = f"cannot continue its work on cold storage in {format_shards(shards)}"
        yield "cold-stalled", f"{text}: {report.cold_stall_cause}", shards


def _filter_groups(
    report: control_pb2.ReportResponse, predicate: Callable[[control_pb2.ReplicaReport], bool]
) -> list[int]:
    return [each.group for each in report.replicas if predicate(each)]
