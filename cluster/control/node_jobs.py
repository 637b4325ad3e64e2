"""Plans the jobs that affect whole nodes: drain, decommission, rebalance, and replacing dead nodes.

Jobs that relocate replicas start one child job per move (moves.py), up to the concurrency limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from mailraft.cluster.control.observed import (
    AdvanceJobAction,
    ClusterObservation,
    ControlAction,
    SetNodeStateAction,
    StartJobAction,
)
from mailraft.cluster.control.progress import record_finished, record_progress
from mailraft.cluster.control.topology.placement import (
    Placement,
    ReplicaMove,
    compute_moves,
    compute_target,
)
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, GroupId, get_node_number
from mailraft.v1 import cluster_pb2, job_pb2

META_REPLICATION = 3
_DRAINS = (cluster_pb2.NODE_STATE_DRAINING, cluster_pb2.NODE_STATE_DRAINED)


def plan_next_steps(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, capacity: int
) -> Iterator[ControlAction]:
    """Yield the next actions for a job other than a move, starting at most `capacity` moves."""
    job = record.job
    match job.spec.WhichOneof("spec"):
        case "drain":
            yield from _drain(observed, job)
        case "decommission":
            yield from _decommission(observed, job, capacity)
        case "rebalance":
            yield from _rebalance(observed, job, capacity)
        case _:  # Moves are handled in moves.py.
            return


def plan_replacements(observed: ClusterObservation, capacity: int) -> Iterator[StartJobAction]:
    """Yield the moves that replace the replicas of nodes that have been unreachable for too long.

    Such a node may return later, but then holds no replicas.
    """
    members = [node for node in observed.map.nodes if node.state != cluster_pb2.NODE_STATE_REMOVED]
    dead = {
        node.id
        for node in members
        if node.state == cluster_pb2.NODE_STATE_ACTIVE and observed.is_dead(node.id)
    }
    if not dead or len(dead) > len(members) // 2:
        return  # If most nodes look dead, the problem is more likely this node's network.
    if capacity > 0:
        planned = [each for each in plan_moves(observed, without=dead) if each.remove in dead]
        yield from _start_moves(observed, planned, capacity, parent="")


def plan_automatic_rebalance(observed: ClusterObservation) -> StartJobAction | None:
    """Return the action that starts a rebalance for nodes with the setting `auto_rebalance`.

    A rebalance starts if it would give such a node its first replicas, or a replica of a shard that
    has too few. Other imbalances are left alone, because an operator may have intended them.
    """
    willing = {
        number
        for number, report in observed.reports.items()
        if report.auto_rebalance and observed.is_reachable(number)
    }
    is_moving = any(each.job.spec.WhichOneof("spec") != "drain" for each in observed.jobs)
    if not willing or is_moving:
        return None
    empty = willing - {each.node_id for shard in observed.map.shards for each in shard.replicas}
    hosts = {PlacementNode.from_proto(each).host_key for each in observed.map.nodes}
    lacks_replicas = len(observed.map.meta.replicas) < min(META_REPLICATION, len(hosts)) or any(
        len(shard.replicas) < min(observed.settings.replicas_per_shard, len(hosts))
        for shard in observed.map.shards
    )
    if not empty and not lacks_replicas:
        return None
    if not any(
        move.add in (willing if move.remove is None else empty) for move in plan_moves(observed)
    ):
        return None
    return StartJobAction(job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec()))


def plan_moves(
    observed: ClusterObservation, *, without: set[int] | None = None
) -> list[ReplicaMove]:
    """Return the moves that the placement rules call for now, including the meta group as shard 0.

    Unreachable nodes keep their replicas but receive no new ones. No shard is left with too few
    replicas: a replica that cannot be placed elsewhere stays. The result is empty if the nodes
    allow no valid placement.
    """
    nodes = [
        replace(PlacementNode.from_proto(each), state=cluster_pb2.NODE_STATE_DRAINED)
        if observed.is_unreachable(each.id) and each.state == cluster_pb2.NODE_STATE_ACTIVE
        else PlacementNode.from_proto(each)
        for each in observed.map.nodes
        if each.id not in (without or set())
    ]
    accepting = {node.id for node in nodes if node.can_accept}
    shards: Placement = {shard.id: _get_voter_nodes(shard) for shard in observed.map.shards}
    meta: Placement = {META_GROUP: _get_voter_nodes(observed.map.meta)}
    hosts = len({node.host_key for node in nodes if node.can_hold})
    planned: list[ReplicaMove] = []
    for current, replication in (
        (meta, META_REPLICATION),
        (shards, observed.settings.replicas_per_shard),
    ):
        try:
            desired = compute_target(current, nodes, max(1, min(replication, hosts)))
        except PlacementError:
            continue
        planned.extend(
            move
            for move in compute_moves(current, desired, nodes)
            if (move.add in accepting if move.add else len(current[move.shard]) > replication)
        )
    return planned


def _get_voter_nodes(shard: cluster_pb2.Shard) -> tuple[int, ...]:
    """Return the nodes of a shard's voters.

    Learners are excluded, because their move may be cancelled.
    """
    return tuple(
        each.node_id for each in shard.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER
    )


def build_job_spec(move: ReplicaMove) -> job_pb2.JobSpec:
    """Build the specification of a job that moves a replica."""
    return job_pb2.JobSpec(
        move=job_pb2.MoveSpec(
            shard=move.shard, from_node_id=move.remove or 0, to_node_id=move.add or 0
        )
    )


def _drain(observed: ClusterObservation, job: job_pb2.Job) -> Iterator[ControlAction]:
    """Track the progress of a drain job. plan.py transfers the leaderships while the node is
    draining or drained.
    """
    node = observed.node(job.spec.drain.node_id)
    if node is None or node.state not in _DRAINS:
        yield record_finished(job, job_pb2.JOB_STATE_CANCELLED)
        return
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield SetNodeStateAction(node.id, cluster_pb2.NODE_STATE_ACTIVE)
        return
    if node.state == cluster_pb2.NODE_STATE_DRAINED:
        yield record_finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    report = observed.reports.get(node.id)
    led = {each.group for each in report.replicas if each.leading} if report is not None else set()
    if observed.is_unreachable(node.id) or (report is not None and not led):
        yield SetNodeStateAction(node.id, cluster_pb2.NODE_STATE_DRAINED)
        return
    total = max(job.progress.steps_total, len(led))
    stuck = not all(_may_be_led_elsewhere(observed, group) for group in led)
    activity = "waiting for other nodes that can lead" if stuck else "transferring leaderships"
    yield from _report_progress(job, total - len(led), total, activity)


def _may_be_led_elsewhere(observed: ClusterObservation, number: GroupId) -> bool:
    group = observed.group(number)
    nodes = [observed.node(node) for node in (_get_voter_nodes(group) if group is not None else ())]
    return any(node is not None and PlacementNode.from_proto(node).can_accept for node in nodes)


def _decommission(
    observed: ClusterObservation, job: job_pb2.Job, capacity: int
) -> Iterator[ControlAction]:
    node = observed.node(job.spec.decommission.node_id)
    if node is None or node.state == cluster_pb2.NODE_STATE_REMOVED:
        yield record_finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    if node.state != cluster_pb2.NODE_STATE_DECOMMISSIONING:
        yield record_finished(job, job_pb2.JOB_STATE_CANCELLED)  # The node was reactivated.
        return
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield SetNodeStateAction(node.id, cluster_pb2.NODE_STATE_ACTIVE)
        return
    hosted = {
        group.id
        for group in observed.groups
        if any(replica.node_id == node.id for replica in group.replicas)
    }
    incoming = {
        each.job.spec.move.shard
        for each in observed.move_jobs
        if get_node_number(each.new_replica_id) == node.id
    }
    if not hosted | incoming:
        yield SetNodeStateAction(node.id, cluster_pb2.NODE_STATE_REMOVED)
        return
    planned = (
        [each for each in plan_moves(observed) if each.remove == node.id] if capacity > 0 else []
    )
    stuck = capacity > 0 and not planned and not observed.move_jobs
    total = max(job.progress.steps_total, len(hosted))
    activity = "waiting for nodes that can accept its replicas" if stuck else "moving replicas"
    yield from _report_progress(job, total - len(hosted), total, activity)
    yield from _start_moves(observed, planned, capacity, parent=job.id)


def _rebalance(
    observed: ClusterObservation, job: job_pb2.Job, capacity: int
) -> Iterator[ControlAction]:
    """Yield the next actions of a rebalance.

    The moves are recomputed each time, because nodes may join or leave while it runs.
    """
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield record_finished(job, job_pb2.JOB_STATE_CANCELLED)
        return
    children = [each for each in observed.move_jobs if each.job.parent_job_id == job.id]
    limit = job.spec.rebalance.concurrent_moves
    if limit:
        capacity = min(capacity, limit - len(children))
    if children and capacity <= 0:
        return
    planned = [] if job.spec.rebalance.leaders_only else plan_moves(observed)
    remaining = len(
        {move.shard for move in planned} | {each.job.spec.move.shard for each in children}
    )
    if not remaining:
        yield record_finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    total = max(job.progress.steps_total, remaining)
    yield from _report_progress(job, total - remaining, total, "moving replicas")
    yield from _start_moves(observed, planned, capacity, parent=job.id)


def _report_progress(
    job: job_pb2.Job, steps_done: int, total: int, activity: str
) -> Iterator[AdvanceJobAction]:
    step = record_progress(job, steps_done, total, activity)
    if step is not None:
        yield step


def _start_moves(
    observed: ClusterObservation, planned: list[ReplicaMove], capacity: int, *, parent: str
) -> Iterator[StartJobAction]:
    """Start up to `capacity` of the moves, with at most one running per shard."""
    busy = {each.job.spec.move.shard for each in observed.move_jobs}
    for move in planned:
        if capacity <= 0:
            return
        if move.shard not in busy:
            busy.add(move.shard)
            capacity -= 1
            yield StartJobAction(build_job_spec(move), parent)
