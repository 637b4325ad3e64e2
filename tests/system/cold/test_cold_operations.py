"""Deletion, changes of the nodes, forced recovery and recall in a cluster with cold bodies."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.system.cold import control
from tests.system.cold.cold_site import ACCOUNTS, CLIENT_DEADLINE_S, ColdSite
from tests.system.cold.control import SECOND_MS
from tests.system.faults.test_growing_and_shrinking import wait_for_success
from tests.system.witness.layout import assert_layout, connect_operator, wait_until_replicated

import commands
from mailraft.cluster.backup.stores.key_file import load_keys
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.cluster.local.cold_storage import KEY_FILE
from mailraft.node.cold.pack import open_pack
from mailraft.objects.s3 import ObjectMissingError

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]

SIZES_BYTES = [2_000] * 10 + [100_000] * 3 + [1_400_000]


class ShortGraceChild(ChildProcess):
    """A process that is started through start_with_short_grace.py."""

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        starter = str(Path(__file__).with_name("start_with_short_grace.py"))
        self._command = (sys.executable, "-P", starter, *arguments, "--with-parent")


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes of a cluster that is started afterwards delete expired mail within seconds."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", ShortGraceChild)


def count_bodies_in_bucket(site: ColdSite) -> int | None:
    """Return how many bodies the key reveals, or None if a pack was deleted meanwhile."""
    keys, bucket = load_keys(site.cluster.folder / KEY_FILE), site.bucket
    try:
        return sum(
            len(open_pack(keys, name, bucket.get(name).data)) for name in control.list_packs(bucket)
        )
    except ObjectMissingError:
        return None


async def wait_until_bucket_is_exact(site: ColdSite, count: int) -> None:
    """Wait until the packs in the bucket contain this many bodies, live or not."""
    async with asyncio.timeout(control.DEADLINE_S):
        while await asyncio.to_thread(count_bodies_in_bucket, site) != count:  # noqa: ASYNC110
            await asyncio.sleep(1)


@pytest.mark.usefixtures("short_grace")
async def test_deleted_mail_leaves_the_bucket(site: ColdSite) -> None:
    """Expunged mail stays for its undelete window and then leaves, but a backup still has it."""
    alice, bob, carol, _ = ACCOUNTS
    await site.deliver(SIZES_BYTES)
    await site.move_all()
    await site.run("backup", "create", *site.backup_options)
    backed_up = dict(site.mail[alice])
    async with site.cluster.client(deadline_s=CLIENT_DEADLINE_S) as client:
        await client.expunge_messages(carol, list(site.mail[carol]))
        await control.change_settings(site.cluster, undelete_window_ms=SECOND_MS)
        await wait_until_replicated(site.cluster)
        expunged = list(site.mail[alice])[1::2]
        await client.expunge_messages(alice, expunged)
        for each in expunged:
            del site.mail[alice][each]
        await client.delete_account(bob, force=True)
        del site.mail[bob]
        await control.wait_for_cold_bodies(site.cluster, site.body_count)
        await wait_until_bucket_is_exact(site, site.body_count)
        await client.undelete_messages(carol, list(site.mail[carol]))
    await site.assert_mail()

    await site.run("restore", "account", alice, "--into", "copy", *site.backup_options)
    site.mail["copy"] = backed_up
    await site.assert_mail()
    await assert_layout(site.cluster, [1, 2], [3])


async def test_new_replicas_read_cold_bodies(site: ColdSite) -> None:
    """Moved shards, a replaced disk and a promoted witness serve the mail, which stays cold."""
    cluster = site.cluster
    await site.deliver(SIZES_BYTES)
    await site.move_all()
    await site.deliver([5_000])
    totals = (await control.fetch_status(cluster)).totals
    async with connect_operator(cluster) as operator:
        new = await cluster.grow()
        await cluster.wait_ready()
        for shard in cluster.map.shards:
            await wait_for_success(operator, await operator.move(shard.id, 1, new))
        await wait_until_replicated(cluster)
        await site.assert_mail(new)

        cluster.kill(2)
        shutil.rmtree(cluster.data_folder(2))
        cluster.data_folder(2).mkdir()
        cluster.start(2)
        await wait_until_replicated(cluster)
        await site.assert_mail(2)

        await wait_for_success(operator, await operator.decommission(1))
        await cluster.stopped(1)
        cluster.forget(1)
        await wait_for_success(operator, await operator.promote(3))
        cluster.map = await operator.newest_map()
    await wait_until_replicated(cluster)
    await site.assert_mail(3)
    await assert_layout(cluster, [2, 3, new], [])
    assert (await control.fetch_status(cluster)).totals == totals


async def test_recall_survives_kills_and_empties_the_bucket(site: ColdSite) -> None:
    """After a recall, every full node serves all mail without the bucket."""
    cluster = site.cluster
    await site.deliver(SIZES_BYTES * 4)
    await site.move_all()
    assert (await site.run("cold", "recall"))["cold_bodies"] == site.body_count
    await control.wait_for_totals(cluster, lambda totals: totals["cold_bodies"] < site.body_count)
    site.server.kill()
    cluster.kill_all_nodes()
    for node in cluster.nodes:
        cluster.start(node)
    await wait_until_replicated(cluster)
    await asyncio.to_thread(site.server.start)
    await site.run("cold", "recall", "--wait")
    await control.wait_for_totals(cluster, lambda totals: totals["packs"] == 0)
    assert (await site.run("cold", "status"))["state"] == "off"
    assert control.list_packs(site.bucket) == {}

    site.server.kill()
    for node in (1, 2):
        await site.assert_mail(node)
    await assert_layout(cluster, [1, 2], [3])


@pytest.mark.parametrize("site", [LocalOptions(shards=2)], ids=["three nodes"], indirect=True)
async def test_forced_recovery_keeps_cold_bodies(site: ColdSite) -> None:
    """The only surviving node serves the cold bodies, and continues to move mail."""
    cluster = site.cluster
    await site.deliver(SIZES_BYTES)
    await site.move_all()
    await assert_layout(cluster, [1, 2, 3], [])
    for node in (2, 3):
        cluster.kill(node)
        cluster.forget(node)
    recover = ("unsafe", "recover")
    async with asyncio.timeout(control.DEADLINE_S):
        # The meta group and both shards must have noticed that their leader is gone.
        while len((await site.run(*recover, "--dry-run"))["shards"]) < 3:  # noqa: ASYNC110
            await asyncio.sleep(1)
    await commands.run(
        *recover, *commands.build_connection_options(cluster), stdin="give up n2 n3\n"
    )
    await site.assert_mail()
    await site.deliver([5_000])
    await site.move_all()
    await site.assert_mail()
