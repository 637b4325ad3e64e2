"""QUORUM reads in a simulated cluster, using the production positions and the production rule."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tests.sim.clients import SimClients
from tests.sim.watch import PropertyError
from tests.sim.world import SimNode, World

from mailraft.node.common.interfaces import get_node_number
from mailraft.node.consensus.quorum_reads import ReplicaPosition, covers, find_freshest

Rule = Callable[[Sequence[ReplicaPosition], int], bool]
EVERY_S = 0.02
CATCH_UP_S, POLL_S = 0.2, 0.005
GIVE_UP_S = 0.5


@dataclass(slots=True)
class _Read:
    group: int
    node: SimNode
    run_number: int
    wanted: int
    start_s: float
    positions: list[ReplicaPosition]
    index: int = 0  # The applied index that the read saw, or 0 if it was not served.
    complete: bool = False


class QuorumReads:
    """Starts a QUORUM read on a running node every EVERY_S seconds; `check` verifies the
    results.
    """

    def __init__(self, world: World, rule: Rule = covers) -> None:
        self.world, self._rule = world, rule
        self.reads: list[_Read] = []
        world.after(1.0, self._next)

    @property
    def complete(self) -> list[_Read]:
        return [read for read in self.reads if read.complete]

    def check(self) -> None:
        """Check that each complete read includes every append acknowledged before it began."""
        clients = self.world.clients
        assert isinstance(clients, SimClients)
        for read in self.complete:
            for operation in clients.operations:
                if (
                    operation.value is not None
                    and operation.group == read.group
                    and operation.completed < read.start_s
                    and operation.index > read.index
                ):
                    raise PropertyError(f"complete: {read} does not show {operation}")

    # ---- one read --------------------------------------------------------------------------------

    def _next(self) -> None:
        rng = self.world.rng
        self.world.after(EVERY_S, self._next)
        number, group = rng.choice(sorted(self.world.nodes)), rng.choice(self.world.groups)
        node = self.world.nodes[number]
        local = _position(node, group)
        if local is None or not local.voters:
            return
        wanted = rng.randint(1, len(local.voters))
        read = _Read(group, node, node.run_number, wanted, self.world.now, [local])
        self.reads.append(read)
        for voter in local.voters:
            if get_node_number(voter) != number:
                self._query(read, get_node_number(voter))
        self._on_position(read)

    def _query(self, read: _Read, number: int) -> None:
        """Query a node for its position over a separate channel, which fails if the link is cut."""
        world = self.world

        def on_request() -> None:
            position = _position(world.nodes[number], read.group)
            if position is not None and (read.node.number, number) not in world.cut:
                world.after(self._delay_s(), lambda: on_response(position))

        def on_response(position: ReplicaPosition) -> None:
            if (number, read.node.number) not in world.cut and len(read.positions) < read.wanted:
                read.positions.append(position)
                self._on_position(read)

        world.after(self._delay_s(), on_request)

    def _delay_s(self) -> float:
        network = self.world.network
        slow = self.world.rng.random() < network.slow
        return self.world.rng.uniform(network.delay_min_s, network.delay_max_s) + slow * 0.3

    def _on_position(self, read: _Read) -> None:
        if len(read.positions) == read.wanted and self.world.now - read.start_s < GIVE_UP_S:
            self._serve(
                read, find_freshest(read.positions).applied_index, self.world.now + CATCH_UP_S
            )

    def _serve(self, read: _Read, index: int, until_s: float) -> None:
        node = read.node
        if node.run_number != read.run_number or node.stopped or self.world.now > until_s:
            return
        applied_index = node.disk.applied(read.group)[0]
        if applied_index < index:
            self.world.after(POLL_S, lambda: self._serve(read, index, until_s))
            return
        read.index = applied_index
        read.complete = self._rule(read.positions, applied_index)


def _position(node: SimNode, group: int) -> ReplicaPosition | None:
    if node.host is None or node.stopped:
        return None
    return node.host.position(group, node.disk.applied(group)[0])
