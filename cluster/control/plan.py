"""Plans the controller's next actions as a pure function of its observation.

A plan records the groups' memberships, advances unfinished jobs, moves leaderships off drained
nodes, balances leaders, replaces nodes that have been unreachable for too long, and removes
learners that no job needs.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.control import moves, node_jobs
from mailraft.cluster.control.observed import (
    Action,
    Begin,
    Change,
    Describe,
    HandOver,
    Observed,
    Plan,
    Record,
    RecordForced,
)
from mailraft.cluster.control.topology.leaders import spread_leaders
from mailraft.cluster.control.topology.zones import Node, PlacementError, Topology
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import META_GROUP, node_of
from mailraft.node.consensus import forcing
from mailraft.node.peers.clocks import SKEW_MS_MAX
from mailraft.v1 import cluster_pb2

HAND_OVERS_PER_PLAN = 4
# A move copies a whole shard, so no further move starts while an event loop lags by this much.
BUSY_LAG_MS = 250


def plan(seen: Observed, *, balance: bool = True) -> list[Action]:
    """Return the actions that can be taken now.

    The result does not depend on earlier plans.

    With `balance`, leaders are balanced too, which requires a pass over all shards.
    """
    made = Plan()
    for group in seen.groups:
        made.add(_record(seen, group))
    for each in _descriptions(seen):
        made.add(each)
    for record in seen.moving:
        made.add(moves.next_step(seen, record))
    for change in _left_over(seen):
        made.add(change)
    room = room_for_moves(seen)
    for record in seen.jobs:
        for action in node_jobs.next_steps(seen, record, room):
            room -= isinstance(action, Begin)
            made.add(action)
    for begin in node_jobs.replacements(seen, room):
        made.add(begin)
    for hand_over in _leaders(seen)[:HAND_OVERS_PER_PLAN] if balance else ():
        made.add(hand_over)
    return made.actions


def room_for_moves(seen: Observed) -> int:
    """Return how many more moves may start now. This is 0 while running moves overload a node."""
    lags_ms = [each.loop_lag_ms for node, each in seen.reports.items() if seen.heard(node)]
    if seen.moving and max(lags_ms, default=0) > BUSY_LAG_MS:
        return 0
    return max(0, seen.settings.concurrent_moves - len(seen.moving))


def _record(seen: Observed, known: cluster_pb2.Shard) -> Record | RecordForced | None:
    """Return an action that records a group's committed membership if it is newer than the
    map's.
    """
    leader = seen.settled(known.id)
    if leader is None or leader.configuration.version <= known.configuration_version:
        return None
    newest = cluster_pb2.Shard(id=known.id, configuration_version=leader.configuration.version)
    order = {each.replica_id: at for at, each in enumerate(known.replicas)}
    members = (*leader.configuration.voters, *leader.configuration.learners)
    for replica in sorted(members, key=lambda each: (order.get(each, len(order)), each)):
        role = (
            cluster_pb2.REPLICA_ROLE_VOTER
            if replica in leader.configuration.voters
            else cluster_pb2.REPLICA_ROLE_LEARNER
        )
        newest.replicas.add(replica_id=replica, node_id=node_of(replica), role=role)
    forced = forcing.times_forced(newest.configuration_version)
    if newest.id == META_GROUP and forced > forcing.times_forced(known.configuration_version):
        return RecordForced(newest)
    return Record(newest)


def _descriptions(seen: Observed) -> Iterator[Describe]:
    for node in seen.map.nodes:
        report = seen.reports.get(node.id)
        if report is None or node.state == cluster_pb2.NODE_STATE_REMOVED:
            continue
        if (report.version, report.address) != (node.version, node.address):
            yield Describe(node.id, report.version, report.address)


def _left_over(seen: Observed) -> Iterator[Change]:
    """Yield the removals of learners that no unfinished job needs.

    Such learners remain if a controller acted on a job that had already ended.
    """
    wanted = {record.new_replica_id for record in seen.moving}
    for group in seen.groups:
        leader = seen.settled(group.id)
        if leader is None:
            continue
        stray = set(leader.configuration.learners) - wanted
        if stray:
            members = leader.configuration
            yield moves.change(leader, set(members.voters), set(members.learners) - stray)


def _leaders(seen: Observed) -> list[HandOver]:
    """Plan leadership transfers that balance the shard leaders and put the meta leader on an active
    node.
    """
    leading: dict[int, control_pb2.ReplicaReport] = {}
    for group in seen.groups:
        leader = seen.settled(group.id)
        if leader is not None:
            leading[group.id] = leader
    able = [
        Node.of(each)
        for each in seen.map.nodes
        if seen.heard(each.id)
        and abs(seen.reports[each.id].clock_ahead_ms) <= SKEW_MS_MAX
        and not seen.reports[each.id].disk_full
        and not seen.slow_disk(each.id)
    ]
    current = {
        group: (node_of(leader.replica_id), *_other_voters(seen, leader))
        for group, leader in leading.items()
        if group != META_GROUP
    }
    try:
        shares = Topology(able, 1).shares(max(1, len(current)))
    except PlacementError:
        return []
    wanted = spread_leaders(current, able, shares, current) if current else {}
    meta = leading.get(META_GROUP)
    if meta is not None:
        holders = (node_of(meta.replica_id), *_other_voters(seen, meta))
        takers = {each.id for each in able if each.takes}
        better = next((node for node in holders if node in takers), holders[0])
        wanted[META_GROUP] = (better,)
    found = []
    for number, (node, *_) in wanted.items():
        leader = leading[number]
        if node != node_of(leader.replica_id):
            [to] = [each for each in leader.configuration.voters if node_of(each) == node]
            found.append(HandOver(node_of(leader.replica_id), number, to))
    return found


def _other_voters(seen: Observed, leader: control_pb2.ReplicaReport) -> list[int]:
    """Return the nodes of the other voters that are caught up and are not being moved away."""
    going = {each.old_replica_id for each in seen.moving}
    return [
        node_of(each.replica_id)
        for each in leader.progress
        if each.replica_id in leader.configuration.voters
        and each.replica_id not in going
        and moves.is_current(seen, leader, each.replica_id)
    ]
