"""Rehearses docs/runbooks/quorum-lost.md after two of three nodes and their data are lost."""

from __future__ import annotations

import asyncio
import json
from random import Random

import pytest
from tests.system.backup.test_backup import read_archive_times_ms, wait_until_archived
from tests.system.ledger.final_state import read_final_state
from tests.system.ledger.traffic import DeliveryLoad, create_retrying_senders
from tests.system.runbooks.bundle_site import BundleSite
from tests.system.runbooks.conftest import RunbookSite
from tests.system.runbooks.messages import (
    assert_stored,
    create_sample_accounts,
    deliver_one_more,
    list_message_ids,
)

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.node.common.interfaces import replica_id
from mailraft.node.engine.files import quarantine
from mailraft.v1 import cluster_pb2
from recorded_account import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1000)]

RESTORE = "mailraft restore account --store /srv/backup"
LOST = (2, 3)
ACCOUNTS = ("alice", "bob", "carol", "dave")


async def test_runbook(bundle_site: BundleSite) -> None:
    """Recovery from a lagging survivor and the archive loses only unarchived messages.

    Deliveries continue throughout. At the end, every shard has three replicas again and the lost
    nodes are permanently removed.
    """
    site, survivor = bundle_site, bundle_site.hosts["mail1"]
    async with site.client() as client:
        for account in (*ACCOUNTS, "Hugo"):
            await client.create_account(account)
    await wait_until_archived(site.store, now_ms())
    arriving = DeliveryLoad(create_retrying_senders(site.client), ACCOUNTS, keeps_uids=False)
    async with site.prepare_backup_host(), arriving:
        await arriving.wait_for_more(100)
        survivor.run_systemctl("stop", "mailraft-node@1")
        await arriving.wait_for_more(100)  # Only mail2 and mail3 store these messages.
        await wait_until_archived(site.store, now_ms())
        await arriving.wait_for_more(20)
        for number in LOST:
            site.reinstall(number)
        await asyncio.sleep(1)  # The senders record the responses in flight.
        lost_ms = now_ms()
        survivor.run_systemctl("restart", "mailraft-node@1")
        await site.wait_for_output("mailraft unsafe recover --dry-run", "COMMITTED")
        archived_ms = min(read_archive_times_ms(site.store).values())
        await run_runbook(site, arriving)
        await assert_point_in_time_restore(site, arriving, archived_ms)
        await arriving.wait_for_more(20)
    assert "nothing to recover" in await site.execute("mailraft unsafe recover")
    await site.wait_for_lmtp("mail5")
    cluster_map = site.read_map()
    for shard in (cluster_map.meta, *cluster_map.shards):
        assert len(shard.replicas) == 3, shard
        assert not {each.node_id for each in shard.replicas} & set(LOST)
    states = {node.id: node.state for node in cluster_map.nodes}
    assert all(states[node] == cluster_pb2.NODE_STATE_REMOVED for node in LOST)
    async with site.client() as client:
        await arriving.verify(client, loss_window_ms=range(archived_ms + 1, lost_ms + 1))
        found = await client.look_up_name("hugo")
        assert found.complete
        assert found.name_spellings == ["Hugo"]
    print(f"archived until {lost_ms - archived_ms} ms before the nodes were lost")


async def assert_point_in_time_restore(
    site: BundleSite, arriving: DeliveryLoad, at_ms: int
) -> None:
    """Assert that a point-in-time restore into another account works for the lost history."""
    await site.execute(f"{RESTORE} bob --at {format_time(at_ms)} --into then", "mail1")
    async with site.client() as client:
        restored = await read_final_state(client, ["then"])
    assert not restored.errors
    digests = {each.digest for each in restored.messages["then"] if each.mailbox == "INBOX"}
    sent = [each for each in arriving.ledger.attempts if each.account == "bob"]
    before = [each for each in sent if 0 < each.acknowledged_ms < at_ms]
    assert not [each.acknowledged_ms - at_ms for each in before if each.digest not in digests]


async def run_runbook(site: BundleSite, arriving: DeliveryLoad) -> None:
    """Run every command of the runbook, while mail keeps arriving."""
    async for step in site.run("quorum-lost"):
        if step.typed:
            assert "recovered meta s1 s2" in step.output
            await arriving.wait_for_more(20)


async def test_recovery_requires_the_exact_confirmation(site: RunbookSite) -> None:
    """Recovery changes nothing if the confirmation is wrong or if every shard has a leader."""
    cluster = site.cluster
    assert "nothing to recover" in await site.mailraft("unsafe", "recover")
    for node in LOST:
        cluster.kill(node)
    await site.wait_for_quorum_loss(1)
    output = await site.mailraft("unsafe", "recover", typed="give up n2\n", expect=2)
    assert "dry run" not in output
    for node in LOST:
        cluster.start(node)
    await cluster.wait_ready()
    cluster_map = await site.map()
    assert all(each.configuration_version == 1 for each in (cluster_map.meta, *cluster_map.shards))


async def test_returning_lost_nodes_cannot_rejoin_with_old_replicas(site: RunbookSite) -> None:
    """Two lost nodes that return with their old data cannot form their former majority.

    Their old replicas never lead or vote again, and the writes accepted without them are preserved.
    """
    cluster = site.cluster
    async with cluster.client(deadline_s=30) as client:
        kept = await create_sample_accounts(client, accounts=2)
    for node in LOST:
        cluster.kill(node)
    await site.wait_for_quorum_loss(1)
    print(await site.mailraft("unsafe", "recover", typed="give up n2 n3\n"))
    async with cluster.client(deadline_s=30) as client:
        await deliver_one_more(client, kept)
    before = {replica_id(node, 1) for node in cluster.nodes}
    for node in LOST:
        cluster.start(node)
    async with cluster.client(deadline_s=30) as client:
        for _ in range(20):
            await deliver_one_more(client, kept)
            leaders = {each.replica_id for each in (await cluster.hints()).values()}
            assert not leaders & before, "an old replica leads"
            await asyncio.sleep(0.1)
        await assert_stored(client, kept)
    cluster_map = await site.map()
    for shard in (cluster_map.meta, *cluster_map.shards):
        assert not {each.replica_id for each in shard.replicas} & before, (
            "an old replica is back in the map"
        )


async def test_lost_mail_is_restored_from_old_nodes(site: RunbookSite) -> None:
    """One old node is still stopped, and the other has returned and keeps a copy."""
    cluster = site.cluster
    async with cluster.client(deadline_s=30) as client:
        kept = await create_sample_accounts(client, accounts=2)
    await site.mailraft("check", "hash")  # Every replica now has all messages.
    cluster.kill(1)
    async with cluster.client(deadline_s=30) as client:
        for account in kept:
            await client.deliver(b"Subject: lost\r\n\r\n", to=[account])
    for node in LOST:
        cluster.kill(node)
    cluster.start(1)
    await site.wait_for_quorum_loss(1)
    await site.mailraft("unsafe", "recover", typed="give up n2 n3\n")
    restore = ("restore", "account", "--all", "--before-recovery", "--from-copy")
    assert "appended=2" in await site.mailraft(*restore, str(cluster.data_folder(2)), "--dry-run")
    for node in LOST:
        cluster.start(node)
    for node in LOST:
        await site.wait_for_alarm(f"copies-kept/{node}")
    assert "--from-copy" in await site.mailraft("alarm", "list", expect=1)
    check = ("unsafe", "drop-copies", "--dry-run")
    assert "has 2 messages that the cluster lacks" in await site.mailraft(*check)
    assert "appended=2" in await site.mailraft(*restore, str(cluster.data_folder(3)))
    cluster.kill(2)
    assert "appended=0" in await site.mailraft(*restore, str(cluster.data_folder(2)))
    cluster.start(2)
    await cluster.wait_ready()
    output = await site.mailraft(*check)
    assert "has no messages that the cluster lacks" in output
    assert "warning" not in output
    async with cluster.client(deadline_s=30) as client:
        for account, ids in kept.items():
            assert len(await list_message_ids(client, account) - ids) == 1


async def test_recovery_uses_quarantined_data(site: RunbookSite) -> None:
    """Recovery restores all messages from the quarantined store of the only surviving node.

    The quarantined copy is deleted only after the exact confirmation is typed.
    """
    cluster = site.cluster
    async with cluster.client(deadline_s=30) as client:
        kept = await create_sample_accounts(client)
    await site.mailraft("check", "hash")  # Every replica now has all messages.
    for node in cluster.nodes:
        cluster.kill(node)
    quarantine.mark_damaged(cluster.data_folder(1), "for a test")
    cluster.start(1)
    await site.wait_for_quorum_loss(1)
    print(await site.mailraft("unsafe", "recover", typed="give up n2 n3\n"))
    async with cluster.client(deadline_s=30) as client:
        await assert_stored(client, kept)
        await deliver_one_more(client, kept)
    await site.wait_for_alarm("copies-kept/1")
    copies = cluster.data_folder(1) / quarantine.KEPT_DIRECTORY
    # The silent nodes could still need bodies from the copy.
    await site.mailraft("unsafe", "drop-copies", typed="drop copies of n1\n", expect=1)
    for node in LOST:
        await site.mailraft("node", "remove", f"n{node}", "--force", "--yes")
    await site.mailraft("unsafe", "drop-copies", typed="drop\n", expect=2)
    assert list(copies.iterdir())
    await site.mailraft("unsafe", "drop-copies", typed="drop copies of n1\n")
    assert not list(copies.iterdir())


async def test_recovery_combines_the_bodies_of_all_copies(site: RunbookSite) -> None:
    """Each node has quarantined its store, in which a different message is damaged."""
    cluster = site.cluster
    messages = {
        node: b"Subject: x\r\n\r\n" + Random(node).randbytes(5_000) for node in cluster.nodes
    }
    async with cluster.client(deadline_s=30) as client:
        await client.create_account("alice")
        for raw in messages.values():
            await client.deliver(raw, to=["alice"])
    await site.mailraft("check", "hash")  # Every replica now has all messages.
    for node in cluster.nodes:
        cluster.terminate(node)
    for node, raw in messages.items():
        assert await cluster.stopped(node)
        [path] = cluster.data_folder(node).glob("db/*.blob")
        data = path.read_bytes()
        path.write_bytes(data.replace(raw[-100:], bytes(100)))
        quarantine.mark_damaged(cluster.data_folder(node), "for a test")
    for node in cluster.nodes:
        cluster.start(node)
    async with IntegrityChecker(cluster.map, cluster.credentials()) as checks:
        while not all(each.scrub for each in await checks.fetch_scrub_states()):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    # The nodes have stopped one after the other, so any of them may have the longest log.
    plan = json.loads(await site.mailraft("unsafe", "recover", "--dry-run", "--output", "json"))
    abandoned = " ".join(plan["given_up"])
    output = await site.mailraft("unsafe", "recover", typed=f"give up {abandoned}\n")
    assert "without 1 bodies" in output
    await site.mailraft("check", "repair", "--timeout", "120")
    await site.mailraft("unsafe", "drop-copies", typed="drop copies of n1 n2 n3\n")
    async with cluster.client(deadline_s=30) as client:
        stored = [
            await client.fetch_body("alice", e.id) async for e in client.iter_messages("alice")
        ]
    assert sorted(stored) == sorted(messages.values())
