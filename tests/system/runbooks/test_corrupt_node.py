"""Rehearses docs/runbooks/corrupt-node.md with a bit flip in an SST file of a running node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.damage import (
    ACCOUNTS,
    MailWorkload,
    SmallMemoryChild,
    SupervisedNode,
    flip_bit,
)
from tests.system.runbooks.conftest import RunbookSite, start_site

from mailraft.cluster.ops.local.cluster import LocalOptions

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]

VICTIM, MESSAGES = 3, 300


@pytest.fixture
async def small_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RunbookSite]:
    """Yield the rehearsal environment for three nodes with small memtables."""
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.ChildProcess", SmallMemoryChild)
    async with start_site(tmp_path, LocalOptions(nodes=3, shards=2)) as site:
        yield site


async def test_runbook(small_memory: RunbookSite) -> None:
    """The corruption is detected and repaired from the peers, and corrupt data is never served."""
    cluster = small_memory.cluster
    victim, mail = SupervisedNode(cluster, VICTIM), MailWorkload(cluster, VICTIM)
    async with cluster.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, MESSAGES)
        await victim.stop()  # A clean shutdown flushes the data to SST files.
        cluster.start(VICTIM)
        await cluster.wait_ready()
        flip_bit(await victim.wait_for_stable_file("db/*.sst"))
        log = victim.log_position()
        # The corrupt block has not been read yet, so there may be no alarm.
        expected_statuses = {"mailraft alarm list": None}
        async with victim.supervised(), mail.running():
            async for _ in small_memory.rehearsal().run("corrupt-node", expect=expected_statuses):
                pass
        assert "has been restored from its peers" in victim.log_since(log)
        assert victim.exit_count == 1
        await mail.assert_all_stored(client, VICTIM)
    assert not mail.wrong
    assert not victim.led_while_fetching
