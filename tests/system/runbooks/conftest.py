"""Fixtures that provide a real cluster on which an operator's runbook is rehearsed."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from types import MappingProxyType

import pytest
from tests.system.runbooks.bundle_site import BundleSite

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops import recovery
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from meta_log import wait_for_meta_log
from runbook import Rehearsal
from simulated_host import POSTCONF

LOST_S = 40.0  # This is long enough for leaders without a quorum to step down and be forgotten.


class RunbookSite:
    """A local cluster, for the runbooks whose steps do not depend on the installation."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.cluster, self.directory, self.operator_directory = (
            cluster,
            directory,
            directory / "desk",
        )
        self.operator_directory.mkdir()
        assert cluster.certs_folder is not None
        shutil.copytree(cluster.certs_folder, self.operator_directory / "certs")

    def rehearsal(self, names: Mapping[str, str] = MappingProxyType({})) -> Rehearsal:
        """Return a runbook runner.

        `names` maps further strings on the page to their local values.
        """
        environment = {"MAILRAFT_SERVER": self.cluster.router_address, "MAILRAFT_CERTS": "certs"}
        replacements = {"/srv/backup": str(self.store), **names}
        return Rehearsal(self.operator_directory, environment, replacements)

    @property
    def store(self) -> Path:
        """The directory of the backup store."""
        return self.directory / "store"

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


@asynccontextmanager
async def start_site(directory: Path, options: LocalOptions) -> AsyncIterator[RunbookSite]:
    """Yield the rehearsal environment for a new, ready and empty cluster."""
    async with LocalCluster(directory / "cluster", options) as cluster:
        await cluster.wait_ready()
        yield RunbookSite(cluster, directory)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[RunbookSite]:
    """Yield the rehearsal environment for three nodes, a router and two shards."""
    async with start_site(tmp_path, LocalOptions(nodes=3, shards=2)) as started:
        await wait_for_meta_log(started.cluster)
        yield started


@pytest.fixture
async def bundle_site(tmp_path: Path) -> AsyncIterator[BundleSite]:
    """Yield a healthy mail server that was installed from bundles."""
    if not POSTCONF.exists():
        pytest.skip("the installer needs postconf (Debian: postfix)")
    site = BundleSite(tmp_path)
    supervisor = asyncio.create_task(site.supervise())
    try:
        await site.create()
        yield site
    finally:
        supervisor.cancel()
        for host in site.hosts.values():
            host.kill()
