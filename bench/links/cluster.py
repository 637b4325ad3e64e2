"""Runs a mailraft cluster on emulated links.

This process and the router are on the observer's host, which reaches every node without delay. They
only prepare and inspect the cluster. The measured calls come from the processes of callers.py.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from bench.links.network import EmulatedNetwork, create_network
from bench.links.topology import HOSTS, NODES, SiteTopology
from mailraft.client import Consistency
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2, cluster_pb2

PORT = 7401
PEER_PORT = 7501
DEADLINE_S = 90.0
POLL_S = 0.25
BODIES_PER_CALL = 500


class LinkedCluster(LocalCluster):
    """A local cluster with each node on its own host of an emulated network."""

    def __init__(
        self, directory: Path, network: EmulatedNetwork, topology: SiteTopology, shards: int
    ) -> None:
        super().__init__(directory, LocalOptions(nodes=len(NODES), shards=shards))
        self.network = network
        self.topology = topology

    def peer_address(self, node: int) -> str:
        return f"{self.network.get_address(node)}:{PEER_PORT}"

    def _prepare_map(self) -> int:
        router_port = super()._prepare_map()
        for node in self.map.nodes:
            node.address = f"{self.network.get_address(node.id)}:{PORT}"
            node.zone = self.topology.get_zone(node.id)
        mapfile.save(self.folder / "map.json", self.map)
        return router_port

    def _make_node(self, node: int) -> ChildProcess:
        child = super()._make_node(node)
        child._command = self.network.wrap_command(node, child._command)
        return child

    async def apply_settings(self) -> None:
        """Apply the settings of the topology, and allow writes at ACCEPTED."""
        settings = admin_pb2.Settings(
            allow_accepted=True,
            leader_zones=self.topology.leader_zones,
            election_timeout_ms=self.topology.election_timeout_ms,
        )
        fields = [field.name for field, _ in settings.ListFields()]
        async with AdminClient(self.router_address, self.credentials()) as operator:
            await operator.change_settings(settings, fields)

    async def wait_for_placement(self) -> None:
        """Wait until the leaders are spread evenly over the nodes that should lead."""
        zones = self.topology.leader_zones or self.topology.zones
        preferred = [node for node in NODES if self.topology.get_zone(node) in zones]
        for _ in range(round(DEADLINE_S / POLL_S)):
            leaders = await self.leaders()
            led = Counter(leaders.values())
            counts = [led[node] for node in preferred]
            if sum(counts) == len(self.map.shards) and max(counts) - min(counts) <= 1:
                return
            await asyncio.sleep(POLL_S)
        raise RuntimeError(f"the leaders {leaders} are not spread over the nodes {preferred}")

    async def fetch_leaders(self) -> dict[int, cluster_pb2.LeaderHint]:
        """Return the leader and the term of each shard, and of the meta group as shard 0."""
        async with AdminClient(self.router_address, self.credentials()) as operator:
            status = await operator.status()
        return {each.shard.id: each.shard.leader for each in status.shards}

    async def create_accounts(self, per_shard: int) -> dict[str, int]:
        """Create equally many accounts in each shard, and return the shard of each account."""
        shards: dict[str, int] = {}
        numbers = itertools.count()
        async with self.client(deadline_s=DEADLINE_S) as mail:
            while len(shards) < per_shard * len(self.map.shards):
                account = f"account-{next(numbers)}"
                shard = (await mail.locate(account)).shard.id
                if list(shards.values()).count(shard) < per_shard:
                    await mail.create_account(account)
                    shards[account] = shard
        return shards

    async def read_digests(self, accounts: Iterable[str]) -> Counter[bytes]:
        """Download all mail of the accounts, and count the messages by their SHA-256 digests."""
        digests: Counter[bytes] = Counter()
        level = Consistency.LINEARIZABLE
        async with self.client(deadline_s=DEADLINE_S) as mail:
            for account in accounts:
                messages = mail.iter_messages(account, page_size=1000, consistency=level)
                ids = [each.id async for each in messages]
                for first in range(0, len(ids), BODIES_PER_CALL):
                    batch = ids[first : first + BODIES_PER_CALL]
                    bodies = await mail.fetch_small_bodies(account, batch, consistency=level)
                    digests.update(hashlib.sha256(raw).digest() for raw in bodies.values())
        return digests

    async def destroy(self, nodes: Sequence[int]) -> None:
        """Kill nodes permanently, and force a recovery if they were the majority."""
        for node in nodes:
            self.kill(node)
            self.forget(node)
        survivors = [node for node in NODES if node not in nodes]
        if len(survivors) > len(nodes):
            return
        command = [sys.executable, "-P", "-m", "mailraft.cluster.cli", "unsafe", "recover"]
        command += ["--server", self.address_of(survivors[0]), "--certs", str(self.certs_folder)]
        names = " ".join(f"n{node}" for node in nodes)
        recovery = await asyncio.to_thread(
            subprocess.run,
            command,
            input=f"give up {names}\n",
            text=True,
            capture_output=True,
            timeout=DEADLINE_S,
        )
        if recovery.returncode:
            raise RuntimeError(f"the recovery has failed:\n{recovery.stdout}{recovery.stderr}")


@asynccontextmanager
async def start_cluster(topology: SiteTopology, shards: int) -> AsyncIterator[LinkedCluster]:
    """Start a cluster with TLS and fsync on a new network, and wait for its leaders to settle."""
    with (
        tempfile.TemporaryDirectory(prefix="mailraft-links-") as directory,
        create_network(Path(directory), HOSTS) as network,
    ):
        topology.shape(network)
        async with LinkedCluster(Path(directory, "cluster"), network, topology, shards) as cluster:
            await cluster.wait_ready(DEADLINE_S)
            await cluster.apply_settings()
            await cluster.wait_for_placement()
            yield cluster
