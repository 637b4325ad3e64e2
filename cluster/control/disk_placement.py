"""Chooses destinations that have disk space, for planned moves and for nodes that lack it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field, replace

from mailraft.cluster.control.disk_budget import (
    Floor,
    SpaceShortage,
    get_balance_floor,
    get_repair_floor,
)
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.topology.placement import ReplicaMove
from mailraft.cluster.control.topology.witnesses import count_possible_replicas, select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode, Topology
from mailraft.node.common.interfaces import META_GROUP, GroupId, is_witness
from mailraft.v1 import cluster_pb2


@dataclass(slots=True)
class MovePlan:
    """The moves that fit on their destinations together, and the shortages of the others."""

    moves: list[ReplicaMove] = field(default_factory=list)
    waiting: list[SpaceShortage] = field(default_factory=list)  # These replicas are needed.
    skipped: list[SpaceShortage] = field(default_factory=list)  # These would improve the balance.

    def describe_wait(self) -> str:
        """Return the activity of a job that can only wait for disk space, and otherwise ""."""
        return self.waiting[0].activity if self.waiting and not self.moves else ""


def fit_moves(
    observed: ClusterObservation, moves: Sequence[ReplicaMove], without: Set[int]
) -> MovePlan:
    """Fit moves into the disk budget, with other destinations for needed replicas if necessary."""
    topology = _build_topology(observed, without) if moves else None
    if topology is None:
        return MovePlan(list(moves))
    preferred = _MoveFitter(observed, topology).fit(moves)
    if not preferred.waiting:
        return preferred
    # Small shards may have taken the only disk on which a large one fits.
    packed = _MoveFitter(observed, topology).pack(moves)
    return packed if len(packed.waiting) < len(preferred.waiting) else preferred


def find_shortages_after_loss(
    observed: ClusterObservation, moves: Sequence[ReplicaMove], lost: Set[int]
) -> list[SpaceShortage]:
    """Return the shortages that would keep replicas from leaving the `lost` nodes.

    The moves need no destination. A replica that no other host could take is not a shortage.
    """
    topology = _build_topology(observed, lost)
    if topology is None or topology.replication < observed.count_possible_replicas():
        return []
    fitter = _MoveFitter(observed, topology)
    by_size = sorted(moves, key=lambda each: -observed.budget.estimate_copy(each.shard))
    for move in by_size:
        fitter.place(move, get_repair_floor)
    return fitter.plan.waiting


def plan_shedding(observed: ClusterObservation) -> list[ReplicaMove]:
    """Return one move off each disk that has lacked space for a while, if another has plenty."""
    trends = observed.trends
    donors = {node for node, _ in trends.starved_copies}
    if trends.crowded_nodes and any(
        observed.budget.get_available(each, get_balance_floor) > 0 for each in observed.reports
    ):
        donors |= trends.crowded_nodes
    is_enabled = observed.settings.replace_after_ms > 0
    topology = _build_topology(observed, set()) if donors and is_enabled else None
    if topology is None:
        return []
    budget = observed.budget
    fitter = _MoveFitter(observed, topology)
    running = [each.job.spec.move for each in observed.running_moves]
    relieved = {budget.get_disk(each.from_node_id) for each in running}
    # Until a split has ended, a move would copy the rows of both sides.
    busy = {*observed.uncommitted_splits, *observed.splitting_leaders}
    busy.update(each.shard for each in running)
    for node in sorted(donors):
        if budget.get_disk(node) in relieved:
            continue
        for shard, floor in _iter_shards_to_shed(observed, node):
            if shard not in busy and fitter.place(ReplicaMove(shard, None, node), floor):
                relieved.add(budget.get_disk(node))
                busy.add(shard)
                break
    return fitter.plan.moves


def _iter_shards_to_shed(
    observed: ClusterObservation, node: int
) -> Iterator[tuple[GroupId, Floor]]:
    """Yield the replicas of a node that cannot catch up, and then its others, largest first."""
    replicas = observed.reports[node].replicas
    groups = [observed.group(each.group) for each in replicas if not is_witness(each.replica_id)]
    shards = [
        shard.id
        for shard in groups
        if shard is not None
        and shard.id != META_GROUP
        # A shard has one move at a time, which the replacement of a failed replica needs more.
        and all(observed.is_reachable(each.node_id) for each in shard.replicas)
        and node in _list_voter_nodes(shard)
    ]
    shards.sort(key=observed.budget.estimate_copy, reverse=True)
    for shard in shards:
        if (node, shard) in observed.trends.starved_copies:
            yield shard, get_repair_floor
    if node in observed.trends.crowded_nodes:
        yield from ((shard, get_balance_floor) for shard in shards if observed.get_size(shard))


def _build_topology(observed: ClusterObservation, without: Set[int]) -> Topology | None:
    nodes = [PlacementNode.from_proto(n) for n in observed.map.nodes if n.id not in without]
    wanted = observed.settings.replicas_per_shard
    try:
        return Topology(select_shard_nodes(nodes, wanted), count_possible_replicas(nodes, wanted))
    except PlacementError:
        return None


def _list_voter_nodes(shard: cluster_pb2.Shard) -> list[int]:
    return [each.node_id for each in shard.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER]


class _MoveFitter:
    """Builds one MovePlan, and charges its moves to a draft of the budget."""

    def __init__(self, observed: ClusterObservation, topology: Topology) -> None:
        self.plan = MovePlan()
        self._observed = observed
        self._topology = topology
        self._budget = observed.budget.draft()
        self._moving = {each.job.spec.move.shard for each in observed.running_moves}
        # A shard has one job at a time, and a rebalance must not wait for one that cannot start.
        self._blocked = {each.shard: each for each in observed.budget.waiting.values()}
        self._holders: dict[GroupId, list[int]] = {}  # The nodes after the accepted moves.
        self._altered: set[GroupId] = set()  # These shards have a move that was not kept as it was.
        self._available = {
            node.id: self._budget.get_available(node.id)
            for node in topology.nodes.values()
            if node.can_accept and not node.witness and observed.is_reachable(node.id)
        }

    def fit(self, moves: Sequence[ReplicaMove]) -> MovePlan:
        """Keep each move whose destination has space, giving priority to needed replicas."""
        urgent = {each.shard for each in moves if self._is_needed(each)}
        for move in sorted(moves, key=lambda each: each.shard not in urgent):
            self._fit_move(move)
        return self.plan

    def pack(self, moves: Sequence[ReplicaMove]) -> MovePlan:
        """Give each needed replica the node with the most space, starting with the largest."""
        for move in sorted(moves, key=lambda each: -self._budget.estimate_copy(each.shard)):
            if self._is_needed(move):
                self._altered.add(move.shard)
                self._fit_move(move)
        return self.plan

    def place(self, move: ReplicaMove, floor: Floor) -> bool:
        """Direct a move to the permitted node with the most space, and return whether it fits."""
        holders = self._get_holders(move.shard)
        staying = [each for each in holders if each != move.remove and each in self._topology.nodes]
        shortages = []
        for node in sorted(self._available, key=self._available.__getitem__, reverse=True):
            if node in holders or not self._topology.is_separated(node, staying):
                continue
            shortage = self._budget.find_shortage(move.shard, [node], floor)
            if shortage is None:
                self._accept(replace(move, add=node))
                return True
            shortages.append(shortage)
            if self._available[node] < shortage.needed_bytes:
                break  # The remaining nodes have even less.
        self.plan.waiting += shortages[:1]
        return False

    def _fit_move(self, move: ReplicaMove) -> None:
        if move.shard in self._blocked and not self._is_needed(move):
            self.plan.skipped.append(self._blocked[move.shard])
            return
        if move.add not in self._available or move.shard in (META_GROUP, *self._moving):
            # It copies no mail, or the budget is consulted when it can start.
            self.plan.moves.append(move)
            return
        is_needed = self._is_needed(move)
        floor = get_repair_floor if is_needed else get_balance_floor
        shortage = self._budget.find_shortage(move.shard, [move.add], floor)
        is_promotion = move.add == move.remove
        # A shard's later moves keep its replicas apart only if the earlier ones happen as planned.
        if shortage is None and (is_promotion or move.shard not in self._altered):
            self._accept(move)
            return
        self._altered.add(move.shard)
        if is_needed and not is_promotion:
            self.place(move, floor)
        elif shortage is not None:
            shortages = self.plan.waiting if is_needed else self.plan.skipped
            shortages.append(shortage)

    def _is_needed(self, move: ReplicaMove) -> bool:
        """Return whether a move adds a replica, or replaces one that is leaving or a witness."""
        source = self._topology.nodes.get(move.remove or 0)
        return source is None or source.witness or move.add == move.remove

    def _accept(self, move: ReplicaMove) -> None:
        assert move.add is not None
        self.plan.moves.append(move)
        self._budget.charge(move.shard, move.add)
        self._available[move.add] = self._budget.get_available(move.add)
        staying = [each for each in self._get_holders(move.shard) if each != move.remove]
        self._holders[move.shard] = [*staying, move.add]

    def _get_holders(self, shard: GroupId) -> list[int]:
        mapped = self._observed.group(shard)
        assert mapped is not None
        return self._holders.get(shard) or _list_voter_nodes(mapped)
