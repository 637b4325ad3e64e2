"""Plans the jobs that affect whole nodes: drain, decommission, rebalance, promote and replace.

Jobs that relocate replicas start one child job per move (moves.py), up to the concurrency limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from mailraft.cluster.control import witness_moves
from mailraft.cluster.control.disk_budget import get_balance_floor
from mailraft.cluster.control.disk_placement import MovePlan, fit_moves, plan_shedding
from mailraft.cluster.control.observed import (
    AdvanceJobAction,
    ClusterObservation,
    ControlAction,
    SetNodeStateAction,
    StartJobAction,
)
from mailraft.cluster.control.progress import record_finished, record_progress
from mailraft.cluster.control.splits import list_children_in_grace
from mailraft.cluster.control.topology import byte_balance
from mailraft.cluster.control.topology.placement import (
    Placement,
    ReplicaMove,
    compute_moves,
    compute_repair,
    compute_target,
)
from mailraft.cluster.control.topology.witnesses import select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode, Topology
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, GroupId, get_node_number
from mailraft.v1 import cluster_pb2, job_pb2

META_REPLICATION = 3
_VOTER = cluster_pb2.REPLICA_ROLE_VOTER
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
        case "promote":
            yield from _promote(observed, job, capacity)
        case _:  # See moves.py and splits.py.
            return


def plan_replacements(observed: ClusterObservation, capacity: int) -> Iterator[StartJobAction]:
    """Yield the moves that replace the replicas of nodes that have been unreachable for too long.

    Such a node may return later, but then holds no replicas.
    """
    dead = list_dead_nodes(observed)
    if dead and capacity > 0:
        planned = plan_placement(observed, without=dead, select=lambda each: each.remove in dead)
        yield from _start_moves(observed, planned.moves, capacity, parent="")


def list_dead_nodes(observed: ClusterObservation) -> set[int]:
    """Return the nodes whose replicas are replaced automatically."""
    members = [node for node in observed.map.nodes if node.state != cluster_pb2.NODE_STATE_REMOVED]
    dead = {
        node.id
        for node in members
        if node.state == cluster_pb2.NODE_STATE_ACTIVE and observed.is_dead(node.id)
    }
    # If most nodes look dead, the problem is more likely this node's network.
    return set() if len(dead) > len(members) // 2 else dead


def plan_disk_relief(observed: ClusterObservation, capacity: int) -> Iterator[StartJobAction]:
    """Yield the moves that take replicas off the disks that lack space."""
    if capacity > 0:
        moves = [
            each
            for each in plan_shedding(observed)
            if witness_moves.satisfies_witness_rules(observed, each)
        ]
        yield from _start_moves(observed, moves, capacity, parent="")


def plan_surplus_witness_removals(
    observed: ClusterObservation, capacity: int
) -> Iterator[StartJobAction]:
    """Yield the removals of witnesses from shards that have more voters than they need.

    A move leaves such a shard behind if it has to end before it has removed the old replica.
    """
    busy = {each.job.spec.move.shard for each in observed.move_jobs}
    surplus = {
        (shard.id, each.node_id)
        for shard in observed.map.shards
        if len(shard.replicas) > max(observed.settings.replicas_per_shard, META_REPLICATION)
        for each in shard.replicas
        if each.witness and shard.id not in busy
    }
    if surplus and capacity > 0:
        removals = [each for each in plan_moves(observed) if each.add is None]
        planned = [each for each in removals if (each.shard, each.remove) in surplus]
        yield from _start_moves(observed, planned, capacity, parent="")


def plan_automatic_rebalance(observed: ClusterObservation) -> StartJobAction | None:
    """Return the action that starts a rebalance for nodes with the setting `auto_rebalance`.

    A rebalance starts if it would give such a node its first replicas, or a replica of a shard that
    has too few. Other imbalances are left alone, because an operator may have intended them, unless
    the cluster has the setting `auto_split`.
    """
    jobs = [each.job for each in observed.jobs if each.job.id not in observed.budget.waiting]
    if any(each.spec.WhichOneof("spec") not in ("drain", "split") for each in jobs):
        return None
    if _is_rebalance_needed_for_growth(observed):
        return StartJobAction(job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec()))
    willing = {
        number
        for number, report in observed.reports.items()
        # With `auto_split`, a new node must not stay empty for as long as splits follow each other.
        if (report.auto_rebalance or observed.trends.is_rebalance_due)
        and observed.is_reachable(number)
    }
    if not willing:
        return None
    empty = willing - {each.node_id for shard in observed.map.shards for each in shard.replicas}
    hosts = {PlacementNode.from_proto(each).host_key for each in observed.map.nodes}
    possible_replicas = observed.count_possible_replicas()
    lacks_replicas = len(observed.map.meta.replicas) < min(META_REPLICATION, len(hosts)) or any(
        len(shard.replicas) < possible_replicas for shard in observed.map.shards
    )
    if not empty and not lacks_replicas:
        return None
    if not any(
        move.add in (willing if move.remove is None else empty) for move in plan_moves(observed)
    ):
        return None
    return StartJobAction(job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec()))


def _is_rebalance_needed_for_growth(observed: ClusterObservation) -> bool:
    """Return whether a healthy cluster without jobs needs moves for new nodes, shards or mail."""
    return (
        observed.settings.auto_split
        and observed.trends.is_rebalance_due
        and not observed.jobs
        and len(observed.size_reports) == len(observed.slots)
        and all(
            each.state == cluster_pb2.NODE_STATE_ACTIVE and observed.is_reachable(each.id)
            for each in observed.map.nodes
            if each.state != cluster_pb2.NODE_STATE_REMOVED
        )
        and any(move.add for move in plan_moves(observed))
    )


def plan_moves(
    observed: ClusterObservation, *, without: set[int] | None = None
) -> list[ReplicaMove]:
    """Return the moves that the placement rules call for, as far as they fit on the disks."""
    return plan_placement(observed, without=without).moves


def plan_placement(
    observed: ClusterObservation,
    *,
    without: set[int] | None = None,
    select: Callable[[ReplicaMove], bool] = lambda _move: True,
) -> MovePlan:
    """Fit the selected moves into the disk budget. Moves that are not selected take no space."""
    wanted = list(filter(select, _list_wanted_moves(observed, without)))
    return fit_moves(observed, wanted, without or set())


def _list_wanted_moves(observed: ClusterObservation, without: set[int] | None) -> list[ReplicaMove]:
    """Return the moves that the placement rules call for now, including the meta group as shard 0.

    Unreachable nodes keep their replicas but receive no new ones. No shard is left with too few
    replicas: a replica that cannot be placed elsewhere stays. The result is empty if the nodes
    allow no valid placement.
    """
    leader_zones = observed.map.policy.leader_zones
    nodes = [
        replace(PlacementNode.from_proto(each, leader_zones), state=cluster_pb2.NODE_STATE_DRAINED)
        if observed.is_unreachable(each.id) and each.state == cluster_pb2.NODE_STATE_ACTIVE
        else PlacementNode.from_proto(each, leader_zones)
        for each in observed.map.nodes
        if each.id not in (without or set())
    ]
    accepting = {node.id for node in nodes if node.can_accept}
    absent_witnesses = [
        PlacementNode(each.id, witness=True)
        for each in observed.map.nodes
        if each.witness and each.id in (without or ())
    ]
    shards: Placement = {shard.id: _get_voter_nodes(shard) for shard in observed.map.shards}
    meta: Placement = {META_GROUP: _get_voter_nodes(observed.map.meta)}
    per_shard = observed.settings.replicas_per_shard
    planned = witness_moves.plan_promotions(
        observed, {node.id for node in nodes if not node.witness} & accepting
    )
    for current, replication, candidates in (
        (meta, META_REPLICATION, nodes),
        (shards, per_shard, select_shard_nodes(nodes, per_shard)),
    ):
        hosts = len({node.host_key for node in candidates if node.can_hold})
        try:
            desired = _choose_placement(
                observed, current, candidates, max(1, min(replication, hosts))
            )
        except PlacementError:
            continue
        planned.extend(
            move
            for move in compute_moves(current, desired, [*nodes, *absent_witnesses])
            if (move.add in accepting if move.add else len(current[move.shard]) > replication)
        )
    return witness_moves.select_possible(observed, planned, nodes)


def _choose_placement(
    observed: ClusterObservation, current: Placement, nodes: list[PlacementNode], replication: int
) -> Placement:
    """Return the desired placement, which is balanced by bytes once there is enough mail."""
    sizes = {shard: each.size_bytes for shard, each in observed.size_reports.items()}
    if META_GROUP in current or not byte_balance.is_applicable(sizes):
        return compute_target(current, nodes, replication)
    repaired = compute_repair(current, nodes, replication)
    # A running move counts as complete. Otherwise a second one would correct the same imbalance.
    expected = dict(repaired)
    for move in (each.job.spec.move for each in observed.running_moves):
        if move.shard in current:
            holders = {*current[move.shard]} - {move.from_node_id} | {move.to_node_id}
            expected[move.shard] = tuple(sorted(holders - {0}))
    bytes_per_slot = sum(sizes.values()) // sum(len(observed.slots[each]) for each in sizes)
    median_shard = sorted(sizes, key=sizes.__getitem__)[len(sizes) // 2]
    changes = byte_balance.balance(
        expected,
        Topology(nodes, replication),
        {s: sizes.get(s, bytes_per_slot * len(observed.slots.get(s, ()))) for s in current},
        movable={s for s in current if {*current[s]} == {*expected[s]} == {*repaired[s]}},
        full_nodes={
            node.id
            for node in nodes
            if observed.budget.find_shortage(median_shard, [node.id], get_balance_floor)
        },
    )
    return {**repaired, **changes}


def _get_voter_nodes(shard: cluster_pb2.Shard) -> tuple[int, ...]:
    """Return the nodes of a shard's voters.

    Learners are excluded, because their move may be cancelled.
    """
    return tuple(each.node_id for each in shard.replicas if each.role == _VOTER)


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
    replicas = group.replicas if group is not None else ()
    nodes = [observed.node(r.node_id) for r in replicas if r.role == _VOTER and not r.witness]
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
    planned = MovePlan()
    if capacity > 0:
        planned = plan_placement(observed, select=lambda each: each.remove == node.id)
    stuck = capacity > 0 and not planned.moves and not observed.running_moves
    total = max(job.progress.steps_total, len(hosted))
    activity = "waiting for nodes that can accept its replicas" if stuck else "moving replicas"
    activity = planned.describe_wait() or activity
    yield from _report_progress(job, total - len(hosted), total, activity)
    yield from _start_moves(observed, planned.moves, capacity, parent=job.id)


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
    planned = MovePlan() if job.spec.rebalance.leaders_only else plan_placement(observed)
    remaining = len(
        {each.shard for each in planned.moves}
        | {each.shard for each in planned.waiting}
        | {each.job.spec.move.shard for each in children}
    )
    if not remaining:
        note = (
            f"skipped moves for lack of disk space: {planned.skipped[0]}" if planned.skipped else ""
        )
        yield record_finished(job, job_pb2.JOB_STATE_SUCCEEDED, note)
        return
    total = max(job.progress.steps_total, remaining)
    activity = planned.describe_wait() or "moving replicas"
    yield from _report_progress(job, total - remaining, total, activity)
    # Until a split has ended, a move would copy foreign rows and separate the two leaders.
    splitting = {*observed.splitting_leaders, *list_children_in_grace(observed)}
    moves = [each for each in planned.moves if not each.remove or each.shard not in splitting]
    yield from _start_moves(observed, moves, capacity, parent=job.id)


def _promote(
    observed: ClusterObservation, job: job_pb2.Job, capacity: int
) -> Iterator[ControlAction]:
    """Yield the next actions of a job that replaces a promoted node's witnesses."""
    node = observed.node(job.spec.promote.node_id)
    is_leaving = node is None or not PlacementNode.from_proto(node).can_hold
    if node is None or is_leaving or job.state == job_pb2.JOB_STATE_CANCELLING:
        yield record_finished(job, job_pb2.JOB_STATE_CANCELLED)
        return
    moving = {
        each.job.spec.move.shard for each in observed.move_jobs if each.job.parent_job_id == job.id
    }
    possible_replicas = observed.count_possible_replicas()
    remaining = moving | {
        shard.id
        for shard in observed.map.shards
        if any(each.witness and each.node_id == node.id for each in shard.replicas)
        # A move that was cancelled halfway has removed the witness without replacing it.
        or len(_get_voter_nodes(shard)) < possible_replicas
    }
    if not remaining:
        yield record_finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    planned = MovePlan()
    if capacity > 0:
        planned = plan_placement(
            observed, select=lambda each: each.shard in remaining and each.remove in (node.id, None)
        )
    stuck = capacity > 0 and not planned.moves and not moving
    total = max(job.progress.steps_total, len(remaining))
    activity = "waiting for this node and two full replicas" if stuck else "copying shards"
    activity = planned.describe_wait() or activity
    yield from _report_progress(job, total - len(remaining), total, activity)
    yield from _start_moves(observed, planned.moves, capacity, parent=job.id)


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
    busy.update(observed.uncommitted_splits)
    for move in planned:
        if capacity <= 0:
            return
        if move.shard not in busy:
            busy.add(move.shard)
            capacity -= 1
            yield StartJobAction(build_job_spec(move), parent)
