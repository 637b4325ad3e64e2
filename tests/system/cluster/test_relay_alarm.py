"""A real gateway raises an alarm while its relay refuses its account."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from scripted_relay import run_relay
from waiting import wait_until

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.slow, pytest.mark.timeout(400)]


async def test_a_paused_account_raises_an_alarm_until_the_mail_leaves(tmp_path: Path) -> None:
    """The alarm quotes the relay, and ends without any action in the cluster."""
    async with run_relay() as relay:
        relay.replies = {".": ["554 Message rejected: Sending paused for this account."] * 100}
        options = LocalOptions(nodes=1, shards=1, grpc=True, smtp_relay=relay.address)
        async with LocalCluster(tmp_path, options) as cluster:
            await cluster.wait_ready()
            async with cluster.client(deadline_s=60) as mail:
                await mail.create_account("anna@example.org")
                await mail.send("anna@example.org", to="kim@example.net", text="Hello.")
            async with AdminClient(cluster.router_address, cluster.credentials()) as admin:

                async def list_messages() -> list[str]:
                    alarms = (await admin.status()).alarms
                    return [each.message for each in alarms if each.id == "relay-failing"]

                async def has_ended() -> bool:
                    return not await list_messages()

                await wait_until(list_messages, 120, poll_s=1)
                assert "Sending paused" in (await list_messages())[0]
                relay.replies.clear()
                await wait_until(has_ended, 180, poll_s=1)
    assert len(relay.messages) == 1
