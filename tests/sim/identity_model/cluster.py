"""A cluster of one node with its control plane and a gateway, and what an operator does to it."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from prometheus_client import CollectorRegistry

from cli_runner import run_line
from jmap_site import OPTIONS, CommonPassword
from mailraft.client import Consistency
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.meta.machine import MetaStateMachine
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.store import NodeStore
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure
from site_builder import ANY_PORT, InProcessSite
from waiting import wait_until

DOMAIN = "example.org"
DEADLINE_S = 30.0  # This only prevents a hang.


class CommandError(Exception):
    """A command has exited with a status other than 0."""


class ReplicaCopy(NamedTuple):
    """The data directory and the map of a replica that has received nothing since."""

    directory: Path
    map: cluster_pb2.ClusterMap


class ModelCluster(InProcessSite):
    """The servers of one cluster. `client` and `gateway` are replaced whenever the node starts."""

    def __init__(self, directory: Path, shards: int, feature_level: int | None = None) -> None:
        super().__init__(
            directory,
            shards=shards,
            feature_level=feature_level,
            fixed_port=True,
            node_class=ClusterMember,
            search_index=False,
        )

    async def start(self, number=1, **options):
        member = await super().start(number, **options)
        await wait_until(self._has_leaders, DEADLINE_S)
        # The model must see what the gateway and the commands wrote in other sessions.
        reads = {"consistency": Consistency.LINEARIZABLE}
        self.client = self.connect(deadline_s=DEADLINE_S, reads=reads)
        self.gateway = await self.start_gateway(
            "imap",
            "lmtp",
            domains=[DOMAIN],
            plain_login=True,
            pop3=Pop3Options(ANY_PORT, plain_login=True),
            jmap=OPTIONS,
            logins=LoginOptions([CommonPassword()]),
        )
        return member

    async def run(self, line: str) -> str:
        """Run a command line and return its output. Raises CommandError."""
        connection = f"--server {self.addresses['node']} --insecure"
        result = await asyncio.to_thread(run_line, f"{line} {connection}")
        if result.exit_code:
            raise CommandError(f"`{line}` has exited with {result.exit_code}:\n{result.output}")
        return result.output

    @asynccontextmanager
    async def archive_log(self, directory: Path) -> AsyncIterator[None]:
        """Take a base backup, and then archive the log of the block, as `backup stream` does."""
        store = DirectoryStore(directory, create=True)
        async with BackupNodeClient(self.get_current_map(), Insecure()) as nodes:
            archiver = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0)
            await archiver.begin()
            yield
            await archiver.step()

    def get_current_map(self) -> cluster_pb2.ClusterMap:
        """Return the map that the node uses."""
        return self._list_servers()[1].cluster.current()

    async def copy_replicas(self, directory: Path) -> ReplicaCopy:
        """Save the present state, as replicas have it that are cut off from now on."""
        self.map = self.get_current_map()
        await self.aclose()
        shutil.copytree(self.data_dir(1), directory)
        await self.start()
        return ReplicaCopy(directory, self.map)

    async def recover_from(self, copy: ReplicaCopy) -> None:
        """Lose everything after a copy, and force each shard to continue from it."""
        await self.aclose()
        shutil.rmtree(self.data_dir(1))
        shutil.move(copy.directory, self.data_dir(1))
        self.map = copy.map
        forced = self._force_shards()
        await self.start()

        def is_in_map() -> bool:
            shards = self.get_current_map().shards
            return forced == {each.replica_id for shard in shards for each in shard.replicas}

        await wait_until(is_in_map, DEADLINE_S)

    def _force_shards(self) -> set[int]:
        # `unsafe recover` would refuse, because the only node is a majority of each shard.
        opened = NodeStore.open(self.data_dir(1), cluster_id=self.map.cluster_id, node=1)
        with closing(opened) as store:
            metrics = NodeMetrics(CollectorRegistry())
            runtime = Runtime(store, RaftHost(1, seed=1), RaftSettings(), metrics)
            hosting = ReplicaManager(ClusterMaps(self.map, 1), runtime, meta=MetaStateMachine())
            hosting.start()
            voters = {hosting.force(each.id).voters[0] for each in self.map.shards}
            store.flush()
        return voters

    def _has_leaders(self) -> bool:
        node = self._list_servers()[1]
        return all(each.leadership.leading for each in [node.meta, *node.replicas()])
