"""Plans the jobs that affect whole nodes: drain, decommission, rebalance, and replacing dead nodes.

Jobs that relocate replicas start one child job per move (moves.py), up to the concurrency limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from mailraft.cluster.control.observed import Action, Advance, Begin, Observed, SetState
from mailraft.cluster.control.progress import advanced, finished
from mailraft.cluster.control.topology.placement import Move, Placement, moves, target
from mailraft.cluster.control.topology.zones import Node, PlacementError
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, GroupId, node_of
from mailraft.v1 import cluster_pb2, job_pb2

META_REPLICATION = 3
_DRAINS = (cluster_pb2.NODE_STATE_DRAINING, cluster_pb2.NODE_STATE_DRAINED)


def next_steps(seen: Observed, record: meta_pb2.MetaJobRecord, room: int) -> Iterator[Action]:
    """Yield the next actions for a job other than a move, starting at most `capacity` moves."""
    job = record.job
    match job.spec.WhichOneof("spec"):
        case "drain":
            yield from _drain(seen, job)
        case "decommission":
            yield from _decommission(seen, job, room)
        case "rebalance":
            yield from _rebalance(seen, job, room)
        case _:  # Moves are handled in moves.py.
            return


def replacements(seen: Observed, room: int) -> Iterator[Begin]:
    """Yield the moves that replace the replicas of nodes that have been unreachable for too long.

    Such a node may return later, but then holds no replicas.
    """
    there = [node for node in seen.map.nodes if node.state != cluster_pb2.NODE_STATE_REMOVED]
    dead = {
        node.id
        for node in there
        if node.state == cluster_pb2.NODE_STATE_ACTIVE and seen.dead(node.id)
    }
    if not dead or len(dead) > len(there) // 2:
        return  # If most nodes look dead, the problem is more likely this node's network.
    if room > 0:
        wanted = [each for each in wanted_moves(seen, without=dead) if each.remove in dead]
        yield from _begin(seen, wanted, room, parent="")


def wanted_moves(seen: Observed, *, without: set[int] | None = None) -> list[Move]:
    """Return the moves that the placement rules call for now, including the meta group as shard 0.

    Unreachable nodes keep their replicas but receive no new ones. No shard is left with too few
    replicas: a replica that cannot be placed elsewhere stays. The result is empty if the nodes
    allow no valid placement.
    """
    nodes = [
        replace(Node.of(each), state=cluster_pb2.NODE_STATE_DRAINED)
        if seen.silent(each.id) and each.state == cluster_pb2.NODE_STATE_ACTIVE
        else Node.of(each)
        for each in seen.map.nodes
        if each.id not in (without or set())
    ]
    taking = {node.id for node in nodes if node.takes}
    shards: Placement = {shard.id: _voting(shard) for shard in seen.map.shards}
    meta: Placement = {META_GROUP: _voting(seen.map.meta)}
    hosts = len({node.host_key for node in nodes if node.holds})
    found: list[Move] = []
    for current, replication in (
        (meta, META_REPLICATION),
        (shards, seen.settings.replicas_per_shard),
    ):
        try:
            wanted = target(current, nodes, max(1, min(replication, hosts)))
        except PlacementError:
            continue
        found.extend(
            move
            for move in moves(current, wanted, nodes)
            if (move.add in taking if move.add else len(current[move.shard]) > replication)
        )
    return found


def _voting(shard: cluster_pb2.Shard) -> tuple[int, ...]:
    """Return the nodes of a shard's voters.

    Learners are excluded, because their move may be cancelled.
    """
    return tuple(
        each.node_id for each in shard.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER
    )


def spec_of(move: Move) -> job_pb2.JobSpec:
    """Build the job specification for a move."""
    return job_pb2.JobSpec(
        move=job_pb2.MoveSpec(
            shard=move.shard, from_node_id=move.remove or 0, to_node_id=move.add or 0
        )
    )


def _drain(seen: Observed, job: job_pb2.Job) -> Iterator[Action]:
    """Track the progress of a drain job. plan.py transfers the leaderships while the node is
    draining or drained.
    """
    node = seen.node(job.spec.drain.node_id)
    if node is None or node.state not in _DRAINS:
        yield finished(job, job_pb2.JOB_STATE_CANCELLED)
        return
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield SetState(node.id, cluster_pb2.NODE_STATE_ACTIVE)
        return
    if node.state == cluster_pb2.NODE_STATE_DRAINED:
        yield finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    report = seen.reports.get(node.id)
    led = {each.group for each in report.replicas if each.leading} if report is not None else set()
    if seen.silent(node.id) or (report is not None and not led):
        yield SetState(node.id, cluster_pb2.NODE_STATE_DRAINED)
        return
    total = max(job.progress.steps_total, len(led))
    stuck = not all(_may_be_led_elsewhere(seen, group) for group in led)
    activity = "waiting for other nodes that can lead" if stuck else "transferring leaderships"
    yield from _news(job, total - len(led), total, activity)


def _may_be_led_elsewhere(seen: Observed, number: GroupId) -> bool:
    group = seen.group(number)
    nodes = [seen.node(node) for node in (_voting(group) if group is not None else ())]
    return any(node is not None and Node.of(node).takes for node in nodes)


def _decommission(seen: Observed, job: job_pb2.Job, room: int) -> Iterator[Action]:
    node = seen.node(job.spec.decommission.node_id)
    if node is None or node.state == cluster_pb2.NODE_STATE_REMOVED:
        yield finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    if node.state != cluster_pb2.NODE_STATE_DECOMMISSIONING:
        yield finished(job, job_pb2.JOB_STATE_CANCELLED)  # The node was reactivated.
        return
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield SetState(node.id, cluster_pb2.NODE_STATE_ACTIVE)
        return
    held = {
        group.id
        for group in seen.groups
        if any(replica.node_id == node.id for replica in group.replicas)
    }
    coming = {
        each.job.spec.move.shard for each in seen.moving if node_of(each.new_replica_id) == node.id
    }
    if not held | coming:
        yield SetState(node.id, cluster_pb2.NODE_STATE_REMOVED)
        return
    wanted = [each for each in wanted_moves(seen) if each.remove == node.id] if room > 0 else []
    stuck = room > 0 and not wanted and not seen.moving
    total = max(job.progress.steps_total, len(held))
    activity = "waiting for nodes that can accept its replicas" if stuck else "moving replicas"
    yield from _news(job, total - len(held), total, activity)
    yield from _begin(seen, wanted, room, parent=job.id)


def _rebalance(seen: Observed, job: job_pb2.Job, room: int) -> Iterator[Action]:
    """Yield the next actions of a rebalance.

    The moves are recomputed each time, because nodes may join or leave while it runs.
    """
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        yield finished(job, job_pb2.JOB_STATE_CANCELLED)
        return
    mine = [each for each in seen.moving if each.job.parent_job_id == job.id]
    limit = job.spec.rebalance.concurrent_moves
    if limit:
        room = min(room, limit - len(mine))
    if mine and room <= 0:
        return
    wanted = [] if job.spec.rebalance.leaders_only else wanted_moves(seen)
    left = len({move.shard for move in wanted} | {each.job.spec.move.shard for each in mine})
    if not left:
        yield finished(job, job_pb2.JOB_STATE_SUCCEEDED)
        return
    total = max(job.progress.steps_total, left)
    yield from _news(job, total - left, total, "moving replicas")
    yield from _begin(seen, wanted, room, parent=job.id)


def _news(job: job_pb2.Job, done: int, total: int, activity: str) -> Iterator[Advance]:
    step = advanced(job, done, total, activity)
    if step is not None:
        yield step


def _begin(seen: Observed, wanted: list[Move], room: int, *, parent: str) -> Iterator[Begin]:
    """Start up to `capacity` of the moves, with at most one running per shard."""
    busy = {each.job.spec.move.shard for each in seen.moving}
    for move in wanted:
        if room <= 0:
            return
        if move.shard not in busy:
            busy.add(move.shard)
            room -= 1
            yield Begin(spec_of(move), parent)
