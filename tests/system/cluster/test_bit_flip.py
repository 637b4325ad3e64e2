"""A short bit flip test. tests/system/faults/test_bit_flips.py covers every file type."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.damage import ACCOUNTS, ENDS_S, REPAIRED_S, Mail, Watched, flip

from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions

pytestmark = pytest.mark.timeout(240)

VICTIM, MESSAGES = 3, 20


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes and a router."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=2)) as running:
        await running.wait_ready()
        yield running


async def test_a_bit_flips_while_a_node_is_down(cluster: LocalCluster) -> None:
    """A node with a corrupt manifest quarantines its store at startup and recovers from its
    peers.
    """
    watched, mail = Watched(cluster, VICTIM), Mail(cluster, VICTIM)
    async with cluster.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, MESSAGES)
        await watched.stop()
        flip(max(watched.folder.glob("db/MANIFEST-*")))
        cluster.start(VICTIM)
        await watched.until(watched.keeps, "the store was not quarantined", ENDS_S)
        await watched.until(lambda: not watched.keeps(), "the store was not repaired", REPAIRED_S)
        await mail.all_there(client, VICTIM)
        await mail.deliver(client, MESSAGES)
