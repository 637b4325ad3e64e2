"""The disk of a witness fills up with the log of a long outage."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.system.faults import test_disk_full as disks
from tests.system.faults.rows import add_row
from tests.system.witness.layout import (
    DEADLINE_S,
    FULL_NODES,
    OPTIONS,
    POLL_INTERVAL_S,
    WITNESS,
    wait_until_replicated,
)

from mailraft.client import AsyncClient
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.wire import errors

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

MESSAGE_BYTES = 2 * disks.MESSAGE_BYTES


def create_child(name: str, arguments: Sequence[str], log_path: Path) -> ChildProcess:
    """Create a child process, which has a small disk if it is the witness."""
    child_class = disks.SmallDiskChild if name == f"n{WITNESS}" else ChildProcess
    return child_class(name, arguments, log_path)


async def fill_witness(client: AsyncClient) -> disks.AcknowledgedMessages:
    """Deliver messages until they are rejected, and assert that the error names the cause."""
    kept = await disks.deliver_until_full(client, disks.MESSAGES_MAX, MESSAGE_BYTES)
    assert 0 < len(kept) < disks.MESSAGES_MAX
    with pytest.raises(errors.DiskFullError, match=f"witness on node {WITNESS} is full"):
        await client.deliver(b"Subject: rejected\r\n\r\n", to=[disks.ACCOUNTS[0]])
    return kept


async def test_witness_disk_fills_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full witness rejects new mail with the cause, loses nothing, and recovers by itself.

    The leader is destroyed while the disk is full, so the mail of the outage survives only in the
    log of the witness.
    """
    if reason := disks.mount_error():
        pytest.skip(f"cannot mount a private file system for a node: {reason}")
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", create_child)
    absent, destroyed = FULL_NODES
    async with LocalCluster(tmp_path / "cluster", OPTIONS) as cluster:
        await wait_until_replicated(cluster)
        witness = disks.get_child(cluster, WITNESS)
        async with cluster.client(deadline_s=DEADLINE_S) as client:
            for account in disks.ACCOUNTS:
                await client.create_account(account)
            cluster.kill(absent)
            kept = await fill_witness(client)
            acknowledged = len(kept)
            account, message_id = next(iter(kept))
            await client.expunge_messages(account, [message_id])
            del kept[account, message_id]
            await disks.check(client, kept)

            cluster.kill(destroyed)
            shutil.rmtree(cluster.data_folder(destroyed))
            cluster.start(absent)
            await disks.check(client, kept, node=absent)

            cluster.start(destroyed)
            await wait_until_replicated(cluster)
            await disks.wait_until_writable(client, kept)
            async with asyncio.timeout(DEADLINE_S):
                while shutil.disk_usage(witness.disk).used > disks.RESERVE_BYTES:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)

            cluster.kill(absent)
            await disks.wait_until_writable(client, kept)
            await disks.check(client, kept, node=destroyed)
        witness.check_running()
    add_row("witness disk full", f"{acknowledged} acknowledged until it was full, 0 lost")
