"""Plans the controller's next actions as a pure function of its observation.

A plan records the groups' memberships, advances unfinished jobs, moves leaderships off drained
nodes, balances leaders, replaces nodes that have been unreachable for too long, gives replicas to
new nodes that ask for them, moves replicas off nearly full disks, splits shards, and removes
learners that no job needs.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.control import leader_load, moves, node_jobs, split_policy, splits
from mailraft.cluster.control.leader_preference import is_fit_to_lead, narrow_candidates
from mailraft.cluster.control.observed import (
    ActionPlan,
    ChangeMembersAction,
    ClusterObservation,
    ControlAction,
    DescribeNodeAction,
    RecordForcedAction,
    RecordShardAction,
    StartJobAction,
    TransferLeaderAction,
)
from mailraft.cluster.control.topology.leaders import spread_leaders
from mailraft.cluster.control.topology.placement import Placement
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode, Topology
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import META_GROUP, get_node_number, is_witness
from mailraft.node.consensus import forcing
from mailraft.v1 import cluster_pb2

# Each round of transfers makes the nodes check all their replicas, so many shards need few rounds.
TRANSFERS_PER_PLAN, SHARDS_PER_TRANSFER = 4, 32
# A move copies a whole shard, so no further move starts while an event loop lags by this much.
BUSY_LAG_MS = 250


def plan(observed: ClusterObservation, *, balance: bool = True) -> list[ControlAction]:
    """Return the actions that can be taken now.

    The result does not depend on earlier plans.

    With `balance`, leaders and new nodes are considered too, which requires a pass over all shards.
    """
    result = ActionPlan()
    for group in observed.groups:
        result.add(_plan_record(observed, group))
    for each in _plan_descriptions(observed):
        result.add(each)
    for record in observed.move_jobs:
        result.add(moves.plan_next_step(observed, record))
    for change in _plan_stray_learner_removals(observed):
        result.add(change)
    result.actions.extend(splits.plan_next_steps(observed))
    capacity = count_free_move_slots(observed)
    for record in observed.jobs:
        for action in node_jobs.plan_next_steps(observed, record, capacity):
            capacity -= isinstance(action, StartJobAction)
            result.add(action)
    for begin in node_jobs.plan_replacements(observed, capacity):
        capacity -= 1
        result.add(begin)
    for begin in node_jobs.plan_disk_relief(observed, capacity):
        capacity -= 1
        result.add(begin)
    for begin in node_jobs.plan_surplus_witness_removals(observed, capacity):
        result.add(begin)
    if balance or observed.trends.is_rebalance_due:
        result.add(
            node_jobs.plan_automatic_rebalance(observed)
            or split_policy.plan_automatic_split(observed)
        )
    if balance or splits.has_separated_leaders(observed):
        count = max(TRANSFERS_PER_PLAN, len(observed.map.shards) // SHARDS_PER_TRANSFER)
        result.actions.extend(_plan_leader_transfers(observed)[:count])
    return result.actions


def count_free_move_slots(observed: ClusterObservation) -> int:
    """Return how many more replica moves may start now. The result is 0 while running moves
    overload a node.
    """
    lags_ms = [
        each.loop_lag_ms for node, each in observed.reports.items() if observed.is_reachable(node)
    ]
    if observed.running_moves and max(lags_ms, default=0) > BUSY_LAG_MS:
        return 0
    return max(0, observed.settings.concurrent_moves - len(observed.running_moves))


def _plan_record(
    observed: ClusterObservation, mapped: cluster_pb2.Shard
) -> RecordShardAction | RecordForcedAction | None:
    """Return an action that records a group's committed membership if it is newer than the
    map's.
    """
    leader = observed.find_stable_leader(mapped.id)
    if leader is None or leader.configuration.version <= mapped.configuration_version:
        return None
    newest = cluster_pb2.Shard(id=mapped.id, configuration_version=leader.configuration.version)
    order = {each.replica_id: index for index, each in enumerate(mapped.replicas)}
    members = (*leader.configuration.voters, *leader.configuration.learners)
    for replica in sorted(members, key=lambda each: (order.get(each, len(order)), each)):
        role = (
            cluster_pb2.REPLICA_ROLE_VOTER
            if replica in leader.configuration.voters
            else cluster_pb2.REPLICA_ROLE_LEARNER
        )
        newest.replicas.add(
            replica_id=replica,
            node_id=get_node_number(replica),
            role=role,
            witness=is_witness(replica),
        )
    forced = forcing.count_forced_recoveries(newest.configuration_version)
    if newest.id == META_GROUP and forced > forcing.count_forced_recoveries(
        mapped.configuration_version
    ):
        return RecordForcedAction(newest)
    return RecordShardAction(newest)


def _plan_descriptions(observed: ClusterObservation) -> Iterator[DescribeNodeAction]:
    for node in observed.map.nodes:
        report = observed.reports.get(node.id)
        if report is None or node.state == cluster_pb2.NODE_STATE_REMOVED:
            continue
        if (report.version, report.address) != (node.version, node.address):
            yield DescribeNodeAction(node.id, report.version, report.address)


def _plan_stray_learner_removals(observed: ClusterObservation) -> Iterator[ChangeMembersAction]:
    """Yield the removals of learners that no unfinished job needs.

    Such learners remain if a controller acted on a job that had already ended.
    """
    expected_learners = {record.new_replica_id for record in observed.move_jobs}
    for group in observed.groups:
        leader = observed.find_stable_leader(group.id)
        if leader is None:
            continue
        stray = set(leader.configuration.learners) - expected_learners
        if stray:
            members = leader.configuration
            yield moves.build_change(leader, set(members.voters), set(members.learners) - stray)


def _plan_leader_transfers(observed: ClusterObservation) -> list[TransferLeaderAction]:
    """Plan leadership transfers that balance the shard leaders and put the meta leader on an active
    node, within the leader zones if possible.
    """
    leading: dict[int, control_pb2.ReplicaReport] = {}
    for group in observed.groups:
        leader = observed.find_stable_leader(group.id)
        if leader is not None:
            leading[group.id] = leader
    eligible = [
        PlacementNode.from_proto(each)
        for each in observed.map.nodes
        if is_fit_to_lead(observed, each.id)
    ]
    current = {
        group: (get_node_number(leader.replica_id), *_list_transfer_candidates(observed, leader))
        for group, leader in leading.items()
        if group != META_GROUP
    }
    full_nodes = [each for each in eligible if not each.witness]
    accepting = {each.id for each in full_nodes if each.can_accept}
    allowed = {
        shard: narrow_candidates(observed, leading[shard], nodes, accepting)
        for shard, nodes in current.items()
    }
    # The two sides of a split stay together until both can be led from the leader zones.
    pinned = splits.pin_leaders(observed, current, accepting)
    pinned |= splits.pin_leaders(observed, allowed, accepting)
    for shard, nodes in current.items():
        # A new leader would lack the log that this one keeps for the learner's snapshot.
        if leading[shard].configuration.learners and nodes[0] in accepting:
            pinned.setdefault(shard, nodes[:1])
    # The pinned shards come first, because a plan contains only a few transfers.
    desired = pinned | _choose_shard_leaders(observed, allowed | pinned, current, full_nodes)
    if all(nodes[0] == current[shard][0] for shard, nodes in desired.items()):
        desired |= leader_load.choose_exchange(observed, desired, accepting)
    meta = leading.get(META_GROUP)
    if meta is not None:
        desired[META_GROUP] = (_choose_meta_leader(observed, meta, eligible),)
    transfers = []
    for number, (node, *_) in desired.items():
        leader = leading[number]
        if node != get_node_number(leader.replica_id):
            [to] = [each for each in leader.configuration.voters if get_node_number(each) == node]
            transfers.append(TransferLeaderAction(get_node_number(leader.replica_id), number, to))
    return transfers


def _choose_meta_leader(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, eligible: list[PlacementNode]
) -> int:
    holders = (get_node_number(leader.replica_id), *_list_transfer_candidates(observed, leader))
    receivers = {each.id for each in eligible if each.can_accept}
    allowed = narrow_candidates(observed, leader, holders, receivers)
    return next((node for node in allowed if node in receivers), holders[0])


def _choose_shard_leaders(
    observed: ClusterObservation,
    allowed: Placement,
    current: Placement,
    eligible: list[PlacementNode],
) -> dict[int, tuple[int, ...]]:
    """Balance the leaders in the leader zones, and separately those that must be elsewhere."""
    inside = [each for each in eligible if each.id in observed.preferred_nodes]
    outside = [each for each in eligible if each.id not in observed.preferred_nodes]
    inside_ids = {each.id for each in inside}
    led_inside = {shard: nodes for shard, nodes in allowed.items() if nodes[0] in inside_ids}
    led_outside = {shard: nodes for shard, nodes in allowed.items() if shard not in led_inside}
    return _balance(led_inside, current, inside) | _balance(led_outside, current, outside)


def _balance(
    allowed: Placement, current: Placement, eligible: list[PlacementNode]
) -> dict[int, tuple[int, ...]]:
    if not allowed:
        return {}
    try:
        shares = Topology(eligible, 1).shares(len(allowed))
    except PlacementError:
        return {}
    return spread_leaders(allowed, eligible, shares, current)


def _list_transfer_candidates(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport
) -> list[int]:
    """Return the nodes of the other full voters that are ready to lead and are not moving."""
    departing = {each.old_replica_id for each in observed.move_jobs}
    source = get_node_number(leader.replica_id)
    return [
        get_node_number(each.replica_id)
        for each in leader.progress
        if each.replica_id in leader.configuration.voters
        and not is_witness(each.replica_id)
        and each.replica_id not in departing
        and (source, get_node_number(each.replica_id)) not in observed.trends.futile_transfers
        and moves.is_ready_to_lead(observed, leader, each.replica_id)
    ]
