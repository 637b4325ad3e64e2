"""The network of a history, which carries the Raft frames and the gRPC calls of all processes."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

import grpc
from tests.sim.disasters.processes import SimulatedProcess, get_process

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.consensus.messages import PeerDown, PeerUp
from mailraft.node.runtime.loop import now_s

if TYPE_CHECKING:
    from tests.sim.disasters.nodes import SimulatedNode
    from tests.sim.disasters.rpc import SimulatedCall


class SimulatedNetwork:
    """Connects the running nodes of each cluster, unless one of them is cut off.

    The operator reaches every node that is cut off from the others, except for those of a cluster
    that is hidden. Node numbers are unique across all clusters.
    """

    def __init__(self, rng: Random, fail: Callable[[BaseException], None]) -> None:
        self.rng = rng
        self.fail = fail
        self.nodes: dict[int, SimulatedNode] = {}
        self.node_numbers = itertools.count(1)
        self.on_operator_call: Callable[[], None] = lambda: None
        self._calls: dict[SimulatedCall, None] = {}
        self._sessions: dict[tuple[int, int], int] = {}
        self._session_numbers = itertools.count(1)
        self._arrivals_s: dict[tuple[int, int], float] = {}

    def draw_latency_s(self) -> float:
        return self.rng.uniform(0.0002, 0.004)

    def refresh(self) -> None:
        """Open and break connections, after a change of the nodes, their maps or the partition."""
        possible = [e for e in itertools.permutations(self.nodes, 2) if self._can_replicate(*e)]
        for link in [each for each in self._sessions if each not in possible]:
            del self._sessions[link]
            if link[0] in self.nodes and self.nodes[link[0]].up:
                self.nodes[link[0]].runtime.submit(PeerDown(link[1]))
        for link in possible:
            if link not in self._sessions:
                self._sessions[link] = next(self._session_numbers)
                self.nodes[link[0]].runtime.submit(PeerUp(link[1]))
        for call in list(self._calls):
            if self.find_server(call.caller, call.address) is None:
                call.end(grpc.StatusCode.UNAVAILABLE, "Socket closed")

    # ---- Raft

    def _can_replicate(self, *numbers: int) -> bool:
        first, second = (self.nodes[each] for each in numbers)
        if not (first.up and second.up) or first.cluster is not second.cluster:
            return False
        is_known = first.has_peer(second.number) and second.has_peer(first.number)
        return is_known and first.cluster.unreachable.isdisjoint(numbers)

    def send_frame(self, sender: int, receiver: int, frame: object) -> None:
        link = sender, receiver
        session = self._sessions.get(link)
        if session is None:
            return
        # A connection keeps its frames in order.
        arrival_s = max(self._arrivals_s.get(link, 0.0), now_s()) + self.draw_latency_s()
        self._arrivals_s[link] = arrival_s
        node = self.nodes[receiver]

        def deliver() -> None:
            # Time that a step has skipped meanwhile must not look like a wrong clock.
            skipped_ms = round(1000 * (now_s() - arrival_s))
            if skipped_ms and frame.HasField("heartbeat"):
                frame.heartbeat.wall_ms += skipped_ms
                frame.heartbeat.agreed_ms += skipped_ms if frame.heartbeat.agreed_ms else 0
            node.server._frames.deliver(sender, session, frame)

        node.process.call_later(arrival_s - now_s(), deliver)

    # ---- gRPC

    def find_server(self, caller: SimulatedProcess, address: str) -> SimulatedNode | None:
        """Return the node at an address, or None if the caller cannot reach it."""
        node = self.nodes.get(int(address.rpartition(":")[2]))
        if node is None or not node.up or not caller.is_running:
            return None
        cluster = node.cluster
        if not caller.number:
            return None if cluster.is_hidden else node
        if caller.number not in cluster.nodes:
            return None
        is_cut_off = not cluster.unreachable.isdisjoint((caller.number, node.number))
        return None if is_cut_off and cluster.blocks_calls else node

    def open_call(self, call: SimulatedCall, path: str) -> SimulatedNode | None:
        if not call.caller.number and ".ClusterService/" not in path:
            self.on_operator_call()
        self._calls[call] = None
        return self.find_server(call.caller, call.address)

    def close_call(self, call: SimulatedCall) -> None:
        del self._calls[call]


class SimulatedLink:
    """Replaces the PeerLink from the calling node to a peer."""

    is_open_to_old_peer = False
    is_peer_revoked = False

    def __init__(self, network: SimulatedNetwork, peer, *_components) -> None:
        self._network = network
        self._numbers = get_process().number, peer.node

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "link", asyncio.Event().wait, interval_s=math.inf, on_failure=OnFailure.STOP
        )

    def send(self, frame: object) -> None:
        self._network.send_frame(*self._numbers, frame)

    def remove_metric(self) -> None:
        """Do nothing, because this link has no metric."""
