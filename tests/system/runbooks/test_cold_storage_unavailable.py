"""Rehearses docs/runbooks/cold-storage-unavailable.md, in which the S3 server has stopped."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.system.cold.cold_site import COLD_URL, ColdSite
from tests.system.runbooks.conftest import start_site

from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.local.cluster import LocalOptions
from s3_providers import run_s3_server

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(400)]


async def test_runbook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands name the cause, and the cluster is healthy again once the server is back."""
    key_file = tmp_path / "mail.key"
    create_key_file(key_file)
    options = LocalOptions(nodes=3, shards=1, cold_url=COLD_URL, cold_key_file=key_file)
    with run_s3_server(tmp_path / "s3", monkeypatch) as server:
        async with start_site(tmp_path, options) as site:
            cold = ColdSite(site.cluster, server, tmp_path / "backup.key")
            await cold.create_accounts()
            await cold.deliver([5_000])
            await cold.move_all()
            server.kill()
            failing = {"mailraft cold status": 1, "mailraft cold check": 1}
            async for step in site.rehearsal().run("cold-storage-unavailable", expect=failing):
                if step.command in failing:
                    assert "Connection refused" in step.output
                if step.command == "mailraft cold check":
                    await site.wait_for_alarm("cold-unavailable/1")
                    await asyncio.to_thread(server.start)
            await cold.assert_mail()
