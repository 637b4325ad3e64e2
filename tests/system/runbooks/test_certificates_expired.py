"""Rehearses docs/runbooks/certificates-expired.md, first with and then without the CA key."""

from __future__ import annotations

import asyncio
import datetime as dt

import pytest
from tests.system.runbooks.conftest import RunbookSite
from tests.system.runbooks.messages import assert_stored, create_sample_accounts, deliver_one_more

from mailraft.cluster.ops.certs import authority
from mailraft.wire.server.access import parse_role

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]

LAST_S = 6.0


async def expire_certificates(site: RunbookSite) -> None:
    """Replace every certificate with an expired one, for the operator and on all hosts."""
    directory = site.operator_directory / "certs"
    for each in authority.inspect(directory):
        role = parse_role(each.role)
        if role is not None:
            authority.issue(directory, each.name, role, lasts=dt.timedelta(seconds=LAST_S))
    await asyncio.sleep(LAST_S)
    site.distribute_certificates()


async def test_runbook(site: RunbookSite) -> None:
    """The runbook recovers from expired certificates without losing a message.

    Commands fail at first. New certificates need no restart, whereas a new CA restarts every node.
    """
    cluster = site.cluster
    async with cluster.client(deadline_s=30) as client:
        kept = await create_sample_accounts(client, accounts=3)
    await expire_certificates(site)
    cluster.kill(2)
    cluster.start(2)
    pids = [cluster.pid_of(node) for node in cluster.nodes]
    await site.mailraft("check", "health", expect=3)
    async for step in site.rehearsal().run("certificates-expired"):
        if step.command.startswith("until") and pids:
            assert pids == [cluster.pid_of(node) for node in cluster.nodes], "no node may restart"
            pids = []
            async with site.client() as client:
                await assert_stored(client, kept)
                await deliver_one_more(client, kept)
            await expire_certificates(site)
            (site.operator_directory / "certs" / "ca.key").unlink()
            await site.mailraft("check", "health", expect=3)
    async with site.client() as client:
        await assert_stored(client, kept)
        await deliver_one_more(client, kept)
