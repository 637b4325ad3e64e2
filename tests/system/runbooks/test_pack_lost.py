"""A rehearsal of docs/runbooks/pack-lost.md, after a forced recovery from a stale replica."""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import pytest
from tests.system.cold import control
from tests.system.cold.cold_site import COLD_URL, ColdSite
from tests.system.runbooks.conftest import start_site

from mailraft.cluster.backup.stores.key_file import add_key, create_key_file
from mailraft.cluster.local.cluster import LocalOptions
from s3_providers import run_s3_server


@pytest.mark.timeout(400)
async def test_pack_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lost majority has replaced every pack, and one of its new packs is lost as well."""
    key_file = tmp_path / "mail.key"
    create_key_file(key_file)
    options = LocalOptions(nodes=3, shards=1, cold_url=COLD_URL, cold_key_file=key_file)
    with run_s3_server(tmp_path / "s3", monkeypatch) as server:
        async with start_site(tmp_path, options) as site:
            cluster = site.cluster
            cold = ColdSite(cluster, server, tmp_path / "backup.key")
            await cold.create_accounts()
            await cold.deliver([100_000, 120_000, 5_000])
            await cold.move_all()
            await site.mailraft("backup", "create", "--store", str(site.store))
            await site.mailraft("check", "hash")
            # The next scrub is then a day away, so it cannot salvage packs before the runbook.
            await site.mailraft("check", "repair")
            old_packs = control.list_packs(cold.bucket).keys()
            data, stale = cluster.data_folder(1), tmp_path / "stale"
            cluster.terminate(1)
            assert await cluster.stopped(1)
            shutil.copytree(data, stale)
            cluster.start(1)
            add_key(key_file)
            async with asyncio.timeout(control.DEADLINE_S):
                while old_packs & control.list_packs(cold.bucket).keys():  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            for node in (1, 2, 3):
                cluster.kill(node)
                await cluster.stopped(node)
            shutil.rmtree(data)
            shutil.copytree(stale, data)
            cluster.start(1)
            await site.wait_for_quorum_loss(1)
            recovered = await site.mailraft("unsafe", "recover", typed="give up n2 n3\n")
            assert "mailraft restore packs" in recovered
            packs = control.list_packs(cold.bucket)
            cold.bucket.delete([max(packs, key=packs.__getitem__)])

            steps = site.rehearsal().run("pack-lost", expect={"mailraft check packs": 1})
            outputs = {step.command: step.output async for step in steps}
            assert "is missing" in outputs["mailraft check packs"]
            counts = re.search(
                r"from_bucket=(\d+) from_backup=(\d+) remaining=0",
                outputs["mailraft restore packs --store /srv/backup"],
            )
            assert counts is not None
            assert 0 < int(counts[1]) == cold.body_count - int(counts[2]) < cold.body_count
            assert not packs.keys() & control.list_packs(cold.bucket).keys()
            await cold.assert_mail()
