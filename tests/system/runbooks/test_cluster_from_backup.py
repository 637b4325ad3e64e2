"""Rehearses docs/runbooks/cluster-from-backup.md by restoring three lost nodes into five."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.system.backup.test_backup import read_archive_times_ms, wait_until_archived
from tests.system.runbooks.conftest import start_site
from tests.system.runbooks.delivery_load import DeliveryLoad, tally_messages

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from recorded_account import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(600)]

ACCOUNTS = ("alice", "bob", "carol", "dave")


async def test_runbook(tmp_path: Path) -> None:
    """A restore under load loses only unarchived messages and carries over the cluster settings."""
    store = tmp_path / "store"
    async with LocalCluster(tmp_path / "old", LocalOptions(nodes=3, shards=2)) as old:
        await old.wait_ready()
        options = (*commands.build_connection_options(old), "--store", str(store))
        await commands.run(
            "settings", "set", "undelete_window=3d", *commands.build_connection_options(old)
        )
        async with old.client(deadline_s=30) as client:
            for account in ACCOUNTS:
                await client.create_account(account)
        stream = commands.BackgroundCommand(tmp_path / "stream.log", "backup", "stream", *options)
        try:
            async with DeliveryLoad(lambda: old.client(deadline_s=30), ACCOUNTS) as before:
                await before.wait_for_more(300)
                await wait_until_archived(store, now_ms())
                await before.wait_for_more(20)
                old.kill_all_nodes()
                await asyncio.sleep(1)  # The senders record the responses in flight.
        finally:
            stream.kill()
    shutil.rmtree(tmp_path / "old")
    archived_ms = min(read_archive_times_ms(store).values())
    async with start_site(tmp_path, LocalOptions(nodes=5, shards=3)) as site:
        async with DeliveryLoad(site.client, ACCOUNTS, seed=12) as since:
            async for step in site.rehearsal().run("cluster-from-backup"):
                if step.command == "mailraft settings get":
                    assert "3d" in step.output
                if step.command.startswith("mailraft restore") and "dry" not in step.command:
                    assert "settings=undelete_window" in step.output
            await since.wait_for_more(50)
        async with site.client() as client:
            tally = await tally_messages(client, [*before.messages, *since.messages])
    print(f"\n{tally}")
    print("lost, in ms after the recovery point:", [e.acked_ms - archived_ms for e in tally.lost])
    assert not tally.doubled
    assert not tally.altered
    assert all(each in before.messages and each.acked_ms > archived_ms for each in tally.lost)
