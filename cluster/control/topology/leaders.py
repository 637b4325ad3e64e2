"""Chooses each shard's preferred leader, so that nodes lead in proportion to their fair share.

Leaderships are balanced through chains of transfers. A node that is being drained is chosen only if
no other node can lead the shard.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from mailraft.cluster.control.topology.zones import PlacementNode

Edge = tuple[int, int]  # An edge of the search: a shard, and the node that it leads to.


def spread_leaders(
    placement: Mapping[int, Sequence[int]],
    nodes: Iterable[PlacementNode],
    shares: Mapping[int, float],
    current: Mapping[int, Sequence[int]],
) -> dict[int, tuple[int, ...]]:
    """Return the placement with each shard's preferred leader moved to the front.

    `shares` is the number of replicas that each node should hold. The leaders in `current` are
    kept, unless their node may not lead or a change is needed to bring each node to its share of
    leaders, rounded up or down.
    """
    leading = {node.id for node in nodes if node.can_accept and not node.witness}
    balancer = _LeaderBalancer(placement, {node: shares[node] for node in sorted(leading)})
    for shard in placement:
        balancer.choose(shard, current.get(shard, ()))
    balancer.balance()
    return {
        shard: (leader, *(node for node in placement[shard] if node != leader))
        for shard, leader in balancer.leader.items()
    }


class _LeaderBalancer:
    """The working state of `spread_leaders`, which balances shard leaders across nodes."""

    def __init__(self, placement: Mapping[int, Sequence[int]], shares: Mapping[int, float]) -> None:
        self.leader: dict[int, int] = {}
        self._placement = placement
        per_share = len(placement) / sum(shares.values()) if shares else 0.0
        self._fair = {node: round(share * per_share, 9) for node, share in shares.items()}
        self._max_leaders = {node: math.ceil(fair) for node, fair in self._fair.items()}
        self._min_leaders = {node: math.floor(fair) for node, fair in self._fair.items()}
        # Dicts serve as ordered sets, which keeps the result deterministic.
        self._led: dict[int, dict[int, None]] = {node: {} for node in shares}
        self._shards_by_node: dict[int, list[int]] = {node: [] for node in shares}
        for shard, chosen in placement.items():
            for node in chosen:
                if node in self._shards_by_node:
                    self._shards_by_node[node].append(shard)

    def choose(self, shard: int, current: Sequence[int]) -> None:
        """Keep the shard's current leader if eligible, or else choose the least loaded eligible
        node.
        """
        chosen = self._placement[shard]
        eligible = [node for node in chosen if node in self._led]
        if not eligible:
            self.leader[shard] = chosen[0]  # All its full nodes are draining, but one must lead.
            return
        keeps_leader = current[:1] and current[0] in eligible
        leader = (
            current[0]
            if keeps_leader
            else min(eligible, key=lambda node: self._count(node) / self._fair[node])
        )
        self.leader[shard] = leader
        self._led[leader][shard] = None

    def balance(self) -> None:
        """Shift leaderships along augmenting paths, from nodes with too many to nodes with too
        few.
        """
        for node in self._led:
            while self._count(node) > self._max_leaders[node]:
                path = _find_path(
                    node, self._iter_outgoing, lambda end: self._count(end) < self._max_leaders[end]
                )
                if not path:
                    break
                for shard, donor, receiver in path:
                    self._transfer(shard, donor, receiver)
        for node in self._led:
            while self._count(node) < self._min_leaders[node]:
                path = _find_path(
                    node, self._iter_incoming, lambda end: self._count(end) > self._min_leaders[end]
                )
                if not path:
                    break
                for shard, receiver, donor in path:
                    self._transfer(shard, donor, receiver)

    def _iter_outgoing(self, donor: int) -> Iterator[Edge]:
        for shard in self._led[donor]:
            for node in self._placement[shard]:
                if node in self._led:
                    yield shard, node

    def _iter_incoming(self, receiver: int) -> Iterator[Edge]:
        for shard in self._shards_by_node[receiver]:
            if self.leader[shard] in self._led:
                yield shard, self.leader[shard]

    def _transfer(self, shard: int, donor: int, receiver: int) -> None:
        self.leader[shard] = receiver
        del self._led[donor][shard]
        self._led[receiver][shard] = None

    def _count(self, node: int) -> int:
        return len(self._led[node])


def _find_path(
    start: int, steps: Callable[[int], Iterator[Edge]], is_end: Callable[[int], bool]
) -> list[tuple[int, int, int]]:
    """Find the shortest path to a node that satisfies `is_end`, by breadth-first search.

    Returns its (shard, from, to) edges in reverse order, or [] if there is none.
    """
    predecessors: dict[int, tuple[int, int, int]] = {}
    queue = deque([start])
    while queue:
        node = queue.popleft()
        for shard, other in steps(node):
            if other != start and other not in predecessors:
                predecessors[other] = (shard, node, other)
                if is_end(other):
                    path = [predecessors[other]]
                    while path[-1][1] != start:
                        path.append(predecessors[path[-1][1]])
                    return path
                queue.append(other)
    return []
