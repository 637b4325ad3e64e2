"""Rehearses docs/runbooks/corrupt-node.md with a bit flip in an SST file of a running node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.damage import ACCOUNTS, Mail, SmallMemoryChild, Watched, flip
from tests.system.runbooks.conftest import Site, site_of

from mailraft.cluster.ops.local.cluster import LocalOptions

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]

VICTIM, MESSAGES = 3, 300


@pytest.fixture
async def small_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """Yield the rehearsal environment for three nodes with small memtables."""
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.Child", SmallMemoryChild)
    async with site_of(tmp_path, LocalOptions(nodes=3, shards=2)) as made:
        yield made


async def test_runbook(small_memory: Site) -> None:
    """The corruption is detected and repaired from the peers, and corrupt data is never served."""
    cluster = small_memory.cluster
    watched, mail = Watched(cluster, VICTIM), Mail(cluster, VICTIM)
    async with cluster.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, MESSAGES)
        await watched.stop()  # A clean shutdown flushes the data to SST files.
        cluster.start(VICTIM)
        await cluster.wait_ready()
        flip(await watched.settled("db/*.sst"))
        log = watched.log_position()
        # The corrupt block has not been read yet, so there may be no alarm.
        loose = {"mailraft alarm list": None}
        async with watched.supervised(), mail.going_on():
            async for _ in small_memory.rehearsal().run("corrupt-node", expect=loose):
                pass
        assert "has been restored from its peers" in watched.log_since(log)
        assert watched.ended == 1
        await mail.all_there(client, VICTIM)
    assert not mail.wrong
    assert not watched.led_while_fetching
