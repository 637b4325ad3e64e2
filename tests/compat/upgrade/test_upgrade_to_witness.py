"""A cluster of the last release is upgraded, and then replaces one of its nodes with a witness."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest
from tests.compat.upgrade.release import InstalledRelease
from tests.compat.upgrade.test_upgrade import OPERATIONS, OPTIONS, restart_nodes
from tests.compat.upgrade.versions import PREVIOUS_FEATURE_LEVEL, TREE_PYTHON, VersionedCluster
from tests.system.faults.load import ACCOUNTS, Load
from tests.system.faults.rows import verify_run
from tests.system.faults.test_growing_and_shrinking import wait_for_success
from tests.system.witness.layout import assert_layout, connect_operator, wait_until_replicated

from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels

pytestmark = [
    pytest.mark.timeout(420, func_only=True),
    pytest.mark.slow,
    pytest.mark.skipif(
        PREVIOUS_FEATURE_LEVEL >= feature_levels.WITNESSES, reason="the last release has witnesses"
    ),
]


async def run_old_cli(before: InstalledRelease, cluster: VersionedCluster, *command: str) -> None:
    """Run a command of the last release against the cluster, and assert that it succeeds."""
    options = ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))
    result = await asyncio.to_thread(
        subprocess.run,
        (str(before.python), "-I", "-m", "mailraft.cluster.cli", *command, *options),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"


async def test_node_is_replaced_by_a_witness(tmp_path: Path, before: InstalledRelease) -> None:
    """Mail from before the upgrade and during it survives the replacement and a later failover.

    A witness is refused until the upgrade is finalized. Clients of the last release, which do not
    know witnesses, keep working while a full node is down.
    """
    message = tmp_path / "message.eml"
    message.write_bytes(b"Subject: from an old client\r\n\r\nhello\r\n")
    async with VersionedCluster(tmp_path / "cluster", OPTIONS, before.python) as cluster:
        await cluster.wait_ready()
        async with (
            connect_operator(cluster) as operator,
            Load(cluster, seed=15, workers=12, pinned=False) as load,
        ):
            await load.wait_for_more(2 * OPERATIONS)
            await restart_nodes(cluster, load, (*cluster.nodes, 0), TREE_PYTHON)
            too_early = cluster_pb2.Node(name="early", address="127.0.0.1:1", witness=True)
            with pytest.raises(errors.FeatureNotEnabledError):
                await operator.add_node(too_early, validate=True)
            await operator.finalize()

            with load.history.fault():
                cluster.python = TREE_PYTHON
                witness = await cluster.grow(witness=True)
                await cluster.wait_ready()
                await wait_for_success(operator, await operator.decommission(3))
                await cluster.stopped(3)
                cluster.forget(3)
            await wait_until_replicated(cluster)
            await assert_layout(cluster, [1, 2], [witness])

            with load.history.fault():
                cluster.kill(1)
                await load.wait_for_more(OPERATIONS)
                await run_old_cli(before, cluster, "account", "create", "alice")
                await run_old_cli(before, cluster, "mail", "deliver", "--to", "alice", str(message))
                await run_old_cli(before, cluster, "mail", "list", ACCOUNTS[0])
                cluster.start(1)
            await wait_until_replicated(cluster)
            await run_old_cli(before, cluster, "cluster", "status")
            await verify_run(f"upgrade from {before.version}, then a witness", cluster, load)
