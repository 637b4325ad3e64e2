"""Rehearses docs/runbooks/disk-full.md after deliveries have filled all disks."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.system.faults.test_disk_full import (
    ACCOUNTS,
    MESSAGE_BYTES,
    MESSAGE_CAPACITY_BYTES,
    MESSAGES_MAX,
    RESERVE_BYTES,
    check,
    deliver_until_full,
    get_child,
    small,
    wait_until_writable,
)
from tests.system.runbooks.conftest import RunbookSite

from mailraft.cluster.local.cluster import LocalCluster

__all__ = ["small"]  # This re-exports the fixture.

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]


async def test_runbook(small: LocalCluster, tmp_path: Path) -> None:
    """Deliveries resume after space is freed, and no message is lost."""
    site = RunbookSite(small, tmp_path)
    names = {
        f"/var/lib/mailraft/node-{node}": str(get_child(small, node).disk) for node in small.nodes
    }
    async with small.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        for node in small.nodes:
            get_child(small, node).fill(left_bytes=MESSAGE_CAPACITY_BYTES)
        kept = await deliver_until_full(client, MESSAGES_MAX, MESSAGE_BYTES)
        assert len(kept) < MESSAGES_MAX, "no disk was full"
        filling = asyncio.create_task(_keep_full(small))
        await site.wait_for_alarm("disk-full")
        output = ""
        async for step in site.rehearsal(names).run("disk-full", expect={"mailraft alarm list": 1}):
            filling.cancel()
            output += step.output
        assert "disk-full" in output
        await wait_until_writable(client, kept)
        await check(client, kept)


async def _keep_full(cluster: LocalCluster) -> None:
    """Take the space that RocksDB frees, which would end the alarm before the operator sees it."""
    while True:
        for node in cluster.nodes:
            get_child(cluster, node).fill(left_bytes=RESERVE_BYTES - 1)
        await asyncio.sleep(0.1)
