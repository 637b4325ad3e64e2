"""Rehearses docs/runbooks/disk-replaced.md, in which a node restarts on an empty disk."""

from __future__ import annotations

import pytest
from tests.system.runbooks.conftest import RunbookSite
from tests.system.runbooks.messages import assert_stored, create_sample_accounts, deliver_one_more

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]

PERF = "mailraft check perf --dir /var/lib/mailraft/node-2"


async def test_runbook(site: RunbookSite) -> None:
    """The node recovers all data from its peers, and no message is lost in the meantime."""
    cluster = site.cluster
    async with cluster.client(deadline_s=30) as client:
        kept = await create_sample_accounts(client)
        cluster.kill(2)
        await site.wait_until_silent(2)
        rehearsal = site.rehearsal()
        # The node is already dead, as after a disk failure, and the test machine's disk may be
        # slow.
        expected_statuses = {"mailraft alarm list": 1, "mailraft node list": 0, PERF: None}
        async for step in rehearsal.run("disk-replaced", expect=expected_statuses):
            if "start" in step.command:
                await deliver_one_more(client, kept)
        await assert_stored(client, kept)
    assert (cluster.data_folder(2).parent / "data.broken").is_dir()
