"""Three real nodes, with gRPC, RocksDB and Raft, that run on the test's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from prometheus_client import CollectorRegistry

from mailraft.client import AsyncClient
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.local import ports
from mailraft.node.common.interfaces import WITNESS_BIT, ApplyResult, Effect, Entry, Put
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.store import NodeStore
from mailraft.node.peers.snapshot_sender import SnapshotMetrics
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure

SHARD = 1
CAUGHT_UP_S = 20.0


class ThreeNodes:
    """A cluster of three in-process nodes. With `witness`, n3 is a witness."""

    def __init__(
        self,
        directory: Path,
        settings: RaftSettings | None = None,
        *,
        slow_call_ms: int = 0,
        witness: bool = False,
        shards: int = 1,
    ) -> None:
        self._directory, self._settings = directory, settings or RaftSettings()
        self._slow_call_ms = slow_call_ms
        nodes = [
            cluster_pb2.Node(
                id=number, name=f"n{number}", address=f"{ports.LOOPBACK}:{port}", weight_milli=1000
            )
            for number, port in enumerate(ports.choose(3), 1)
        ]
        self.map = mapfile.make(nodes, shards)
        self.map.ClearField("meta")  # a static map, without a meta group
        for replica in self.map.shards[0].replicas:
            if witness and replica.node_id == 3:
                replica.replica_id |= WITNESS_BIT
                replica.witness = self.map.nodes[2].witness = True
        # A node without an entry has no peer port, and receives its Raft messages over gRPC.
        self.peer_addresses = {node.id: f"{ports.LOOPBACK}:0" for node in nodes}
        self.running: dict[int, NodeServer] = {}
        self.registries: dict[int, CollectorRegistry] = {}

    def directory(self, number: int) -> Path:
        """Return a node's data directory."""
        return self._directory / f"n{number}"

    async def start(self, number: int) -> None:
        """Start or restart a node."""
        self.registries[number] = CollectorRegistry()
        node = NodeServer(
            options=NodeOptions(
                data_dir=self.directory(number),
                listen_address=self.map.nodes[number - 1].address,
                peer_address=self.peer_addresses.get(number),
                credentials=Insecure(),
                consensus=self._settings,
                registry=self.registries[number],
                slow_call_ms=self._slow_call_ms,
            ),
            maps=ClusterMaps(self.map, number),
        )
        await node.start()
        self.running[number] = node

    async def stop(self, number: int) -> None:
        """Stop a node gracefully."""
        await self.running.pop(number).stop(0.1)

    @property
    def leader(self) -> int:
        """The number of the node that leads the shard, or 0 if there is no leader."""
        for number, node in self.running.items():
            if any(replica.leadership.leading for replica in node.replicas()):
                return number
        return 0

    def applied(self, number: int) -> tuple[int, int, bytes]:
        """Return the index, term and digest of a node's last applied entry."""
        return self.store(number).applied(SHARD)

    def store(self, number: int) -> NodeStore:
        """Return the store of a running node."""
        return self.running[number]._store

    def base_index(self, number: int) -> int:
        """Return the base index of a node's log."""
        return self.store(number).load(SHARD).base.index

    def metrics(self) -> list[SnapshotMetrics]:
        """Return the snapshot sender metrics of all running nodes."""
        return [node._snapshots.metrics for node in self.running.values()]

    def is_converged(self) -> bool:
        """Return whether all running nodes have the same applied index, term and digest."""
        return len({self.applied(number) for number in self.running}) == 1

    def client(self) -> AsyncClient:
        """Return a client that connects to one of the running nodes."""
        return AsyncClient(self.map.nodes[next(iter(self.running)) - 1].address, insecure=True)


async def wait_until(condition: Callable[[], bool], within_s: float = CAUGHT_UP_S) -> None:
    """Poll until `condition` is true, for at most `within_s` seconds."""
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110  # There is no event for it.
            await asyncio.sleep(0.02)


async def deliver(mail: AsyncClient, count: int) -> None:
    """Deliver `count` messages to alice, one after another."""
    for number in range(count):
        await mail.deliver(b"Subject: %d\r\n\r\n" % number, to=["alice"])


@asynccontextmanager
async def run_three_nodes(directory: Path, messages: int = 0) -> AsyncIterator[ThreeNodes]:
    """Run three nodes with a leader, optionally with `messages` replicated messages for alice."""
    nodes = ThreeNodes(directory)
    try:
        for number in (1, 2, 3):
            await nodes.start(number)
        await wait_until(lambda: nodes.leader != 0)
        if messages:
            async with nodes.client() as mail:
                await mail.create_account("alice")
                await deliver(mail, messages)
            await wait_until(nodes.is_converged)
        yield nodes
    finally:
        for number in list(nodes.running):
            await nodes.stop(number)


def break_apply(nodes: ThreeNodes, number: int) -> None:
    """Make a node's state machine corrupt one byte in every later entry that writes a value."""
    replica = next(iter(nodes.running[number].replicas()))
    machine = replica.machine

    class BrokenMachine:
        encode = staticmethod(machine.encode)

        @staticmethod
        def apply(view: object, entry: Entry) -> ApplyResult:
            applied = machine.apply(view, entry)  # type: ignore[arg-type]
            effects: list[Effect] = list(applied.effects)
            for at, effect in enumerate(effects):
                if isinstance(effect, Put) and effect.value:
                    flipped = bytes((effect.value[-1] ^ 1,))
                    effects[at] = Put(effect.key, effect.value[:-1] + flipped)
                    break
            return ApplyResult(tuple(effects), applied.replies)

    replica.machine = BrokenMachine()
