"""Rehearses docs/runbooks/certificates-expired.md, with and without the CA key."""

from __future__ import annotations

import datetime as dt
import hashlib

import pytest
from tests.system.backup.test_backup import wait_until_archived
from tests.system.runbooks.bundle_site import BundleSite
from tests.system.runbooks.messages import assert_stored, create_sample_accounts, deliver_one_more

from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup.installer.host import Host
from mailraft.cluster.setup.installer.state import State
from mailraft.wire.server.access import parse_role
from recorded_account import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1000)]


async def expire_certificates(site: BundleSite) -> None:
    """Replace every certificate with an expired one, as if its bundle had installed that."""
    directory = site.setup_directory / "certs"
    before = {each.read_bytes(): each for each in directory.iterdir()}
    for each in authority.inspect(directory):
        if (role := parse_role(each.role)) is not None:
            lasts = dt.timedelta(minutes=-1)
            authority.issue(directory, each.name, role, accounts=each.accounts, lasts=lasts)
    for host in (Host(each.root) for each in site.hosts.values() if each.processes):
        state = State.load(host)
        for path in state.digests:
            if source := before.get(host.read(path)):
                host.path(path).write_bytes(source.read_bytes())
                state.digests[path] = hashlib.sha256(source.read_bytes()).hexdigest()
        state.save(host)
    await site.execute("mailraft check health", expect=3)


def list_node_pids(site: BundleSite) -> list[int]:
    """Return the process IDs of the nodes on mail1 and mail3."""
    return [site.hosts[f"mail{n}"].processes[f"mailraft-node@{n}.service"].pid for n in (1, 3)]


async def test_runbook(bundle_site: BundleSite) -> None:
    """Mail and backups work after each procedure, and a renewal restarts no running node."""
    site = bundle_site
    async with site.client() as client:
        kept = await create_sample_accounts(client, accounts=3)
    (site.home / "certs").symlink_to("mail/certs")  # The steps without bundles use this path.
    await site.wait_for_lmtp("mail1")
    await expire_certificates(site)
    site.hosts["mail2"].run_systemctl("stop", "mailraft-*")
    pids = list_node_pids(site)
    async for step in site.run("certificates-expired"):
        if not step.command.startswith("until"):
            continue
        async with site.client() as client:
            await assert_stored(client, kept)
            await deliver_one_more(client, kept)
        await site.wait_for_lmtp("mail1")
        await wait_until_archived(site.store, now_ms())
        if pids:
            assert pids == list_node_pids(site), "no node may restart"
            pids = []
            await expire_certificates(site)
            (site.setup_directory / "certs/ca.key").unlink()
