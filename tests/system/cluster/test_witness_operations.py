"""An operator replaces, promotes and recovers the nodes of a real cluster with a witness."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.system.ledger.traffic import DeliveryLoad, create_retrying_senders

import commands
from mailraft.client import Client
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.recovery import open_recovery
from mailraft.cluster.setup import quorum
from mailraft.node.engine.files import quarantine

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(600)]

ACCOUNTS = ("alice", "bob", "carol", "dave")


class Site:
    """A cluster of the full nodes n1 and n2 and the witness n3, with its operator."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        senders = create_retrying_senders(lambda: cluster.client(deadline_s=30))
        self.load = DeliveryLoad(senders, ACCOUNTS)

    async def run(self, *arguments: str, expect: int = 0, stdin: str = "") -> str:
        options = commands.build_connection_options(self.cluster)
        output = await commands.run(*arguments, *options, expect=expect, stdin=stdin)
        print(f"$ mailraft {' '.join(arguments)}\n{output}")
        return output

    def connect(self) -> AdminClient:
        return AdminClient(self.cluster.router_address, self.cluster.credentials(), deadline_s=30)

    async def wait_for_alarms(self, *alarms: str) -> None:
        async with self.connect() as admin, asyncio.timeout(120):
            while {each.id for each in (await admin.status()).alarms} != set(alarms):  # noqa: ASYNC110
                await asyncio.sleep(0.5)

    async def list_replicas(self) -> set[Any]:
        """Return the distinct sets of (node, whether it is a witness) that the shards have."""
        async with self.connect() as admin:
            shards = (await admin.newest_map()).shards
        return {tuple(sorted((r.node_id, r.witness) for r in each.replicas)) for each in shards}

    def destroy(self, node: int) -> None:
        self.cluster.kill(node)
        shutil.rmtree(self.cluster.data_folder(node))
        self.cluster.forget(node)

    async def assert_nothing_is_lost(self) -> None:
        async with self.cluster.client(deadline_s=30) as client:
            await self.load.verify(client)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """Yield a running cluster with the accounts."""
    options = LocalOptions(nodes=2, witnesses=1, shards=2)
    async with LocalCluster(tmp_path / "cluster", options) as cluster:
        await cluster.wait_ready()
        async with cluster.client(deadline_s=30) as client:
            for account in ACCOUNTS:
                await client.create_account(account)
        yield Site(cluster)


async def test_the_tools_know_the_witness(site: Site, tmp_path: Path) -> None:
    """Status, checks and backups succeed, and every node may be restarted in turn."""
    async with site.load:
        await site.load.wait_for_more(30)
    await site.wait_for_alarms()
    assert "active, witness" in await site.run("cluster", "status")
    assert "n3(witness)" in await site.run("shard", "list")
    for command in ("check hash", "check blobs", "index status", "who", "rebalance plan"):
        await site.run(*command.split())
    await site.run("backup", "create", "--store", str(tmp_path / "backup"))
    assert "witness" in await site.run("shard", "transfer-leader", "s1", "--to", "n3", expect=4)
    assert "hosts" in await site.run("node", "decommission", "n2", expect=1)
    async with NodePool(site.cluster.map, site.cluster.credentials("node-1")) as pool:
        assert await quorum.check(pool, 1) == quorum.QuorumVerdict()


async def test_nodes_are_replaced_and_the_witness_is_promoted(site: Site) -> None:
    """A lost full node and the witness are replaced, and the new witness is promoted under load."""
    async with site.load:
        await site.load.wait_for_more(50)
        site.destroy(2)
        await site.wait_for_alarms("under-replicated", "node-silent/2")
        assert "n2 is unreachable" in await site.run("node", "promote", "n3", expect=1)
        await site.cluster.grow()
        await site.run("node", "remove", "n2", "--force", "--yes")
        await site.cluster.grow(witness=True)
        await site.run("node", "decommission", "n3")
        assert await site.list_replicas() == {((1, False), (4, False), (5, True))}
        await site.run("node", "promote", "n5")
        assert await site.list_replicas() == {((1, False), (4, False), (5, False))}
        await site.load.wait_for_more(20)
    await site.run("check", "hash")
    await site.run("check", "blobs")
    site.destroy(1)
    await site.assert_nothing_is_lost()


async def test_idle_clients_find_a_leader_that_their_map_lacks(site: Site) -> None:
    """Only a follower responds at a known address, so no successful call shows the new epoch."""
    cluster = site.cluster
    raw = b"Subject: a\r\n\r\n"
    with Client(cluster.router_address, certs=cluster.certs_folder, deadline_s=30) as blocking:
        async with cluster.client(deadline_s=30) as client:
            await client.deliver(raw, ["alice"])
            await asyncio.to_thread(blocking.deliver, raw, ["alice"])
            shard = (await client.locate("alice")).shard.id
            site.destroy(2)
            await site.wait_for_alarms("under-replicated", "node-silent/2")
            await cluster.grow()
            await site.run("node", "remove", "n2", "--force", "--yes")
            await site.run("shard", "transfer-leader", f"s{shard}", "--to", "n4")
            receipts = await asyncio.gather(
                client.deliver(raw, ["alice"]), asyncio.to_thread(blocking.deliver, raw, ["alice"])
            )
    assert {each.recipients[0].memberships[0].uid for each in receipts} == {3, 4}


async def test_a_forced_recovery_keeps_the_entries_of_the_witness(site: Site) -> None:
    """Mail that only the witness and a lost node had survives a recovery from an older copy."""
    cluster = site.cluster
    async with site.load:
        await site.load.wait_for_more(30)
        cluster.kill(2)
        await site.load.wait_for_more(50)
    site.destroy(1)
    # With its store in quarantine, n2 starts empty and cannot vote.
    quarantine.mark_damaged(cluster.data_folder(2), "a test has marked the store")
    cluster.start(2)
    async with site.connect() as admin, open_recovery(admin, cluster.credentials()) as recovery:
        async with asyncio.timeout(120):
            while sum(bool(e.witness_span) for e in (await recovery.make_plan()).lost) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
    output = await site.run("unsafe", "recover", stdin="give up n1 n2 n3\n")
    assert "of the witness on n3 are added to the survivor" in output
    await site.assert_nothing_is_lost()
