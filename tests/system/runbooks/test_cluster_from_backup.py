"""Rehearses docs/runbooks/cluster-from-backup.md by restoring three lost nodes into five."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.system.backup.test_backup import reached_ms, until_archived
from tests.system.runbooks.arriving import Arriving, account_for
from tests.system.runbooks.conftest import site_of

import commands
from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions
from recorded import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(600)]

ACCOUNTS = ("alice", "bob", "carol", "dave")


async def test_runbook(tmp_path: Path) -> None:
    """A restore under load loses only unarchived messages and carries over the cluster settings."""
    store = tmp_path / "store"
    async with LocalCluster(tmp_path / "old", LocalOptions(nodes=3, shards=2)) as old:
        await old.wait_ready()
        where = (*commands.where(old), "--store", str(store))
        await commands.run("settings", "set", "undelete_window=3d", *commands.where(old))
        async with old.client(deadline_s=30) as client:
            for account in ACCOUNTS:
                await client.create_account(account)
        stream = commands.Background(tmp_path / "stream.log", "backup", "stream", *where)
        try:
            async with Arriving(lambda: old.client(deadline_s=30), ACCOUNTS) as before:
                await before.more(300)
                await until_archived(store, now_ms())
                await before.more(20)
                old.kill_all_nodes()
                await asyncio.sleep(1)  # The senders record the responses in flight.
        finally:
            stream.kill()
    shutil.rmtree(tmp_path / "old")
    archived_ms = min(reached_ms(store).values())
    async with site_of(tmp_path, LocalOptions(nodes=5, shards=3)) as site:
        async with Arriving(site.client, ACCOUNTS, seed=12) as since:
            async for step in site.rehearsal().run("cluster-from-backup"):
                if step.command == "mailraft settings get":
                    assert "3d" in step.output
                if step.command.startswith("mailraft restore") and "dry" not in step.command:
                    assert "settings=undelete_window" in step.output
            await since.more(50)
        async with site.client() as client:
            found = await account_for(client, [*before.mails, *since.mails])
    print(f"\n{found}")
    print("lost, in ms after the recovery point:", [e.acked_ms - archived_ms for e in found.lost])
    assert not found.doubled
    assert not found.altered
    assert all(each in before.mails and each.acked_ms > archived_ms for each in found.lost)
