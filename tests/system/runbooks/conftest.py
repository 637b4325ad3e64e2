"""Fixtures that provide a real cluster on which an operator's runbook is rehearsed."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from types import MappingProxyType

import pytest

import commands
from mailraft.client import AsyncClient
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops import recovery
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from runbook import Rehearsal

STOP_S = 10.0
LOST_S = 40.0  # This is long enough for leaders without a quorum to step down and be forgotten.


class RunbookSite:
    """The environment of a runbook rehearsal: a local cluster and any nodes added by hand."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.cluster, self.directory, self.operator_directory = (
            cluster,
            directory,
            directory / "desk",
        )
        self.operator_directory.mkdir()
        assert cluster.certs_folder is not None
        shutil.copytree(cluster.certs_folder, self.operator_directory / "certs")
        self._added: dict[int, ChildProcess] = {}
        self.taken: list[int] = []

    def rehearsal(self, names: Mapping[str, str] = MappingProxyType({})) -> Rehearsal:
        """Return a runbook runner.

        `names` maps further strings on the page to their local values.
        """
        environment = {"MAILRAFT_SERVER": self.cluster.router_address, "MAILRAFT_CERTS": "certs"}
        return Rehearsal(
            self.operator_directory, environment, {**self._names(), **names}, self._control
        )

    def _names(self) -> dict[str, str]:
        replacements = {
            "10.0.0.9:7400": self.cluster.router_address,
            "/srv/backup": str(self.store),
            "/etc/mailraft/certs": str(self.cluster.certs_folder),
            "-o mailraft -g mailraft ": "",  # This user does not exist in tests.
        }
        [*fresh] = ports.choose(2)
        for number, port in zip((4, 5), fresh, strict=True):
            replacements[f"10.0.0.{number}:7400"] = f"127.0.0.1:{port}"
        for node in self.cluster.nodes:
            replacements[f"/var/lib/mailraft/node-{node}"] = str(self.cluster.data_folder(node))
        return replacements

    @property
    def store(self) -> Path:
        """The directory of the backup store."""
        return self.directory / "store"

    async def _control(self, action: str, unit: str) -> None:
        if unit == "mailraft-router":
            assert action == "restart"
            await self.cluster.restart_router()
            return
        node = int(unit.removeprefix("mailraft-node@"))
        if node not in self.cluster.nodes:
            assert action == "start"
            self._start_added_node(node)
            return
        if action in ("stop", "restart"):
            self.cluster.terminate(node)
            assert await self.cluster.stopped(node)
        if action in ("start", "restart"):
            self.cluster.start(node)

    def _start_added_node(self, node: int) -> None:
        """Start an added node from its configuration in the operator's working directory."""
        [config] = [
            each
            for each in self.operator_directory.glob("*/node.toml")
            if f"node = {node}\n" in each.read_text("utf-8")
        ]
        log = self.directory / f"added-{node}.log"
        child = self._added[node] = ChildProcess(f"n{node}", ("node", "--config", str(config)), log)
        child.start()

    async def mailraft(self, *arguments: str, expect: int = 0, typed: str = "") -> str:
        """Run a command that is not part of the runbook and return its output, including errors."""
        options = (
            "--server",
            self.cluster.router_address,
            "--certs",
            str(self.operator_directory / "certs"),
        )
        return await commands.run(*arguments, *options, expect=expect, stdin=typed)

    async def map(self) -> cluster_pb2.ClusterMap:
        """Return the latest cluster map."""
        async with self._operator() as operator:
            return await operator.newest_map()

    def client(self) -> AsyncClient:
        """Return a client that uses the operator's certificates."""
        address, directory = self.cluster.router_address, self.operator_directory / "certs"
        return AsyncClient(address, certs=directory, deadline_s=30)

    def distribute_certificates(self) -> None:
        """Copy the operator's certificates to every host."""
        assert self.cluster.certs_folder is not None
        for file in (self.operator_directory / "certs").glob("*"):
            shutil.copy(file, self.cluster.certs_folder)

    async def wait_until_silent(self, node: int) -> None:
        """Wait until the controller reports that the node does not respond."""
        await self.wait_for_alarm(f"node-silent/{node}")

    async def wait_for_alarm(self, wanted: str) -> None:
        """Wait for an alarm whose ID starts with `wanted`."""
        async with self._operator() as operator, asyncio.timeout(LOST_S):
            while True:
                alarms = (await operator.status()).alarms
                if any(each.id.startswith(wanted) for each in alarms):
                    return
                await asyncio.sleep(0.5)

    async def wait_for_quorum_loss(self, node: int) -> None:
        """Wait until every Raft group has lost its quorum and `node` is the only survivor."""
        async with self._operator() as operator, asyncio.timeout(LOST_S):
            while True:
                await asyncio.sleep(0.5)
                async with recovery.open_recovery(
                    operator, self.cluster.credentials()
                ) as recovery_client:
                    try:
                        planned = await recovery_client.make_plan()
                    except errors.QuorumUnavailableError:
                        continue  # The node has only just started.
                if len(planned.lost) == len(self.cluster.map.shards) + 1:
                    survivors = [each.survivor for each in planned.lost if each.survivor]
                    assert {get_node_number(each.replica_id) for each in survivors} == {node}
                    return

    def _operator(self) -> AdminClient:
        return AdminClient(self.cluster.router_address, self.cluster.credentials())

    async def close(self) -> None:
        """Stop the nodes that were added by hand."""
        for child in self._added.values():
            child.terminate()
        await asyncio.gather(*(child.wait_stopped(STOP_S) for child in self._added.values()))


@asynccontextmanager
async def start_site(directory: Path, options: LocalOptions) -> AsyncIterator[RunbookSite]:
    """Yield the rehearsal environment for a new, ready and empty cluster."""
    async with LocalCluster(directory / "cluster", options) as cluster:
        await cluster.wait_ready()
        site = RunbookSite(cluster, directory)
        try:
            yield site
        finally:
            await site.close()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[RunbookSite]:
    """Yield the rehearsal environment for three nodes, a router and two shards."""
    async with start_site(tmp_path, LocalOptions(nodes=3, shards=2)) as started:
        yield started
