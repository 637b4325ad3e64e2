"""The clients, the router and the gateway of earlier releases keep working while shards split."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.compat.upgrade import split_load
from tests.compat.upgrade.release import install_release
from tests.compat.upgrade.versions import TREE_PYTHON, VersionedCluster
from tests.system.witness.layout import connect_operator

import commands
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.passwords.hashes import hash_password

pytestmark = [pytest.mark.timeout(600, func_only=True), pytest.mark.slow]

NEWER_SETTINGS = ("smtp_relay", "log_addresses")  # Release 0.4.0 rejects these.


class UpgradedNodesCluster(VersionedCluster):
    """A cluster whose nodes run this tree, and whose router and gateway run `python`."""

    def _make_node(self, node: int) -> ChildProcess:
        child = super()._make_node(node)
        child.python = TREE_PYTHON
        return child

    def _make_gateway(self) -> ChildProcess:
        child, path = super()._make_gateway(), self.folder / "gateway" / "gateway.toml"
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(each for each in lines if not each.startswith(NEWER_SETTINGS)))
        return self._versioned(child)


@pytest.mark.parametrize(
    ("version", "level"),
    [
        ("0.4.0", 3),
        ("0.5.0", 4),
        ("0.6.0", 5),
        ("0.7.0", 6),
        ("0.8.0", 7),
        ("1.0.0", 8),
        ("current", 4),
    ],
)
async def test_no_call_fails_during_a_split(tmp_path: Path, version: str, level: int) -> None:
    """Every delivery succeeds once, IDLE reports it, and a stale client lists all accounts."""
    python = TREE_PYTHON if version == "current" else install_release(version).python
    options = LocalOptions(nodes=3, shards=1, imap_port=0, lmtp_port=0)
    async with UpgradedNodesCluster(tmp_path, options, python, level) as cluster:
        await cluster.wait_ready(120)
        async with cluster.client() as mail:
            password_hash = hash_password(split_load.PASSWORD)
            for each in split_load.ACCOUNTS:
                await mail.create_account(each)
                await mail.set_password(each, password_hash)
        servers = (
            cluster.router_address,
            cluster.certs_folder,
            cluster.imap_address,
            cluster.lmtp_address,
        )
        pipe = asyncio.subprocess.PIPE
        load = await asyncio.create_subprocess_exec(
            python, "-I", split_load.__file__, *servers, stdin=pipe, stdout=pipe
        )
        try:
            assert await load.stdout.readline() == b"ready\n"
            connection = commands.build_connection_options(cluster)
            # A released router does not start at a newer feature level, but it keeps running.
            async with connect_operator(cluster) as operator:
                await operator.finalize()
            await commands.run("shard", "split", "1", "--wait", *connection)
        finally:
            output, _ = await load.communicate(b"stop\n")
        print(output.decode())
        assert load.returncode == 0
