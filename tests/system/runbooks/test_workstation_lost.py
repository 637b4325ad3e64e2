"""Rehearses docs/runbooks/workstation-lost.md, with and without a copy of the setup directory."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from tests.system.backup.test_backup import wait_until_archived
from tests.system.runbooks.bundle_site import BundleSite
from tests.system.runbooks.messages import assert_stored, create_sample_accounts

from recorded_account import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1000)]


def erase_workstation(site: BundleSite) -> None:
    """Delete the setup directory and the link that makes it the default."""
    shutil.rmtree(site.home)
    site.home.mkdir()


async def test_runbook(bundle_site: BundleSite, tmp_path: Path) -> None:
    """Mail, tokens and backups survive, and the keys of the lost workstation stop working."""
    site, copy = bundle_site, tmp_path / "copy"
    async with site.client() as client:
        kept = await create_sample_accounts(client, accounts=3)
    await site.execute("mailraft token create billing")
    shutil.copytree(site.setup_directory, copy)
    site.names["/media/safe/mail"] = str(copy)
    erase_workstation(site)
    async for step in site.run("workstation-lost"):
        if step.command == "mailraft check health":
            erase_workstation(site)
        if "--dry-run" in step.command:
            assert "update /etc/mailraft/certs/ca.pem" in step.output
            assert all("/certs/" in each for each in step.output.splitlines())
    async with site.client() as client:
        await assert_stored(client, kept)
    await site.wait_for_lmtp("mail2")
    await wait_until_archived(site.store, now_ms())
    assert "billing" in await site.execute("mailraft token list")
    # With the new ca.pem, only the nodes can be the side that refuses the connection.
    shutil.copy(site.setup_directory / "certs/ca.pem", copy / "certs")
    await site.execute(f"mailraft node list --certs {copy}/certs", expect=3)
