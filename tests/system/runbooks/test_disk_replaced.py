"""Rehearses docs/runbooks/disk-replaced.md, in which a node restarts on an empty disk."""

from __future__ import annotations

import shutil

import pytest
from tests.system.runbooks.bundle_site import BundleSite
from tests.system.runbooks.messages import assert_stored, create_sample_accounts, deliver_one_more

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1000)]

PERF = "mailraft check perf --dir /var/lib/mailraft"


async def test_runbook(bundle_site: BundleSite) -> None:
    """The node recovers all data from its peers, although the installer has lost its records."""
    site, host = bundle_site, bundle_site.hosts["mail2"]
    disk = host.locate("/var/lib/mailraft")
    # The host has missed a change, so the next bundle differs from its files.
    await site.execute("mailraft setup ~/mail --set gateway.spam_to_junk=true")
    async with site.client() as client:
        kept = await create_sample_accounts(client)
        host.processes["mailraft-node@2.service"].kill()
        await site.wait_for_output("mailraft alarm list", "node-silent")
        # The disk of the test machine may be slow.
        async for step in site.run("disk-replaced", expect={"mailraft alarm list": 1, PERF: None}):
            if step.command.startswith("systemctl stop"):
                shutil.rmtree(disk)
                disk.mkdir()
            if step.command.startswith("sh "):
                await deliver_one_more(client, kept)
        assert list((disk / "installer/replaced").rglob("*gateway.toml*"))
        site.hosts["mail1"].kill()
        await assert_stored(client, kept)
    await site.wait_for_lmtp("mail2")
