"""A cluster with cold bodies is destroyed, and restored from the bucket and the key alone."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random

import pytest
from tests.system.cold import control
from tests.system.cold.cold_site import ACCOUNTS, SUBJECT, ColdSite

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

# zstd stores random bytes unchanged, so only encryption can hide the text between them.
MARKER = b"a marker that must not be visible"
LARGE_BYTES = 1_400_000  # A message of this size is stored in several parts.


async def destroy(site: ColdSite) -> None:
    """Kill the nodes, and delete all files of the cluster, including its key for cold storage."""
    site.cluster.kill_all_nodes()
    await site.cluster.stop()
    shutil.rmtree(site.cluster.folder)


@pytest.mark.parametrize("site", [LocalOptions(nodes=1, shards=1)], indirect=True)
async def test_cold_bodies_survive_the_cluster(site: ColdSite, tmp_path: Path) -> None:
    """A backup contains the cold bodies, so a cluster without cold storage can restore it."""
    await site.deliver([2_000, 100_000])
    await site.move_all()
    await site.assert_mail()
    await site.run("backup", "create", *site.backup_options)
    await destroy(site)
    site.bucket.delete(list(control.list_packs(site.bucket)))

    async with LocalCluster(tmp_path / "new", LocalOptions(nodes=1, shards=1)) as site.cluster:
        await site.cluster.wait_ready()
        await site.run("restore", "cluster", *site.backup_options)
        await site.assert_mail()


async def test_restored_cluster_has_its_own_packs(site: ColdSite, tmp_path: Path) -> None:
    """Mail is restored whether it was moved before the backup, moved after it, or never moved.

    The bucket reveals none of it, and the new cluster does not depend on the packs of the old one.
    """
    await site.deliver([2_000, 50_000, LARGE_BYTES])
    noise = [Random(seed).randbytes(200_000) for seed in (1, 2)]
    await site.deliver_to(ACCOUNTS[0], b"Subject: binary\r\n\r\n" + MARKER.join(noise))
    await site.move_all()
    await site.deliver([30_000])
    await site.run("backup", "create", *site.backup_options)
    await site.deliver([3_000, LARGE_BYTES])
    await site.move_all()
    await site.deliver([4_000])
    connection = commands.build_connection_options(site.cluster)
    await commands.run("backup", "stream", "--for", "15", *connection, *site.backup_options)
    assert (await commands.run_json("backup", "verify", *site.backup_options))["problems"] == []
    options = site.cluster.options
    await destroy(site)

    old_packs = control.list_packs(site.bucket)
    stored = b"".join(control.read_objects(site.server.open("")))
    assert len(stored) > sum(old_packs.values()) > len(ACCOUNTS) * LARGE_BYTES
    assert [each for each in (MARKER, SUBJECT, ACCOUNTS[1].encode()) if each in stored] == []

    async with LocalCluster(tmp_path / "new", options) as site.cluster:
        await site.cluster.wait_ready()
        await site.run("restore", "cluster", *site.backup_options)
        assert (await control.fetch_status(site.cluster)).totals["cold_bodies"] > 0
        assert control.list_packs(site.bucket).items() > old_packs.items()
        site.bucket.delete(list(old_packs))
        await site.assert_mail()
        await site.move_all()
        for node in (1, 2):
            await site.assert_mail(node)
