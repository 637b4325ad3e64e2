"""Rehearses docs/runbooks/cold-storage-shared.md on a copy of a cluster's data directories."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.system.cold import control
from tests.system.cold.cold_site import COLD_URL, ColdSite
from tests.system.runbooks.conftest import RunbookSite

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from s3_providers import run_s3_server

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(400)]


async def test_runbook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both clusters raise the alarm, and both have all their mail after the copy is detached."""
    options = LocalOptions(nodes=1, shards=1, cold_url=COLD_URL)
    with run_s3_server(tmp_path / "s3", monkeypatch) as server:
        async with LocalCluster(tmp_path / "original", options) as cluster:
            await cluster.wait_ready()
            first = ColdSite(cluster, server, tmp_path / "first.key")
            await first.create_accounts()
            await first.deliver([5_000])
            await first.move_all()
        ignored = shutil.ignore_patterns("run.json", "lock")
        shutil.copytree(tmp_path / "original", tmp_path / "copy", ignore=ignored)
        async with AsyncExitStack() as stack:
            sites = []
            # The copy chooses other ports only if those of the original are in use.
            for name in ("original", "copy"):
                cluster = await stack.enter_async_context(LocalCluster(tmp_path / name, options))
                await cluster.wait_ready()
                (tmp_path / f"{name}-site").mkdir()
                sites.append(RunbookSite(cluster, tmp_path / f"{name}-site"))
            original, copied = (each.cluster for each in sites)
            for site in sites:
                await site.wait_for_alarm("cold-shared/1")
            failing = {"mailraft cold status": 1}
            async for step in sites[1].rehearsal().run("cold-storage-shared", expect=failing):
                if step.command in failing:
                    assert "another cluster with the same ID" in step.output
            for cluster in (copied, original):
                first.cluster = cluster
                await first.assert_mail()
            assert (await first.run("check", "packs", "--read"))["status"] == "OK"
            await first.run("cold", "recall", "--wait")
            await control.wait_for_totals(original, lambda totals: not totals["packs"])
