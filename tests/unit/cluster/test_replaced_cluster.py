"""A process that outlives its cluster does not mistake a new one at the same address for it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from login_gateway import run_login_gateway
from mailraft.accounts.addresses import restore_gate
from mailraft.client import Client
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import list_segment_names
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient, ClusterReplacedError
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.node.peers import identity
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite

ANNA = "anna@example.org"
MAIL = b"Subject: hello\r\n\r\nText\r\n"


@pytest.fixture
async def site(tmp_path) -> AsyncIterator[InProcessSite]:
    """Yield a cluster with one node, one shard and one account."""
    async with InProcessSite(tmp_path / "old", shards=1, fixed_port=True) as started:
        await started.connect().create_account(ANNA)
        yield started


@asynccontextmanager
async def replace(site: InProcessSite, tmp_path, shards: int) -> AsyncIterator[InProcessSite]:
    """Stop a cluster, and yield an empty one at its address."""
    if site.running:
        await site.stop()
    successor = InProcessSite(tmp_path / "new", shards=shards, fixed_port=True)
    successor.map.nodes[0].address = site.addresses["node"]
    async with successor:
        yield successor


async def test_both_clients_take_the_map_of_the_new_cluster(site, tmp_path):
    """The old map would send the accounts to shards that do not have them."""
    asynchronous = site.connect()
    blocking = Client(site.addresses["node"], insecure=True, direct=True)
    try:
        await asynchronous.get_account(ANNA)
        await asyncio.to_thread(blocking.get_account, ANNA)
        async with replace(site, tmp_path, shards=4) as successor:
            for name in "abcdef":
                await asynchronous.create_account(name, deadline_s=30)
                await asyncio.to_thread(blocking.deliver, MAIL, to=[name], deadline_s=30)
            maps = [await asynchronous.cluster_map(), await asyncio.to_thread(blocking.cluster_map)]
            assert [each.cluster_id for each in maps] == [successor.map.cluster_id] * 2
    finally:
        await asyncio.to_thread(blocking.close)


async def test_a_gateway_defers_mail_until_the_new_cluster_has_accounts(
    site, tmp_path, monkeypatch
):
    """What it has just seen in the old cluster is no reason to refuse a recipient."""
    monkeypatch.setattr(restore_gate, "NAME_MAX_AGE_S", math.inf)
    monkeypatch.setattr(restore_gate, "MAP_MAX_AGE_S", math.inf)
    async with run_login_gateway(site.connect(), LoginOptions()) as gateway:
        assert await gateway.deliver(ANNA) == 250
        assert await gateway.deliver("bert@example.org") == 550
        async with replace(site, tmp_path, shards=4):
            assert await gateway.deliver("carl@example.org") in (450, 451)
            assert await gateway.deliver(ANNA) in (450, 451)
            await site.connect().create_account(ANNA)
            assert await gateway.deliver(ANNA) == 250


@pytest.mark.parametrize("checks_callees", [True, False])
async def test_the_archive_gets_no_entry_of_the_new_cluster(
    site, tmp_path, monkeypatch, checks_callees
):
    """This holds for a longer log, and for nodes of an earlier release that serve any caller."""
    if not checks_callees:
        monkeypatch.setattr(identity.OwnName, "matches", lambda *_: True)
    store = DirectoryStore(tmp_path / "store", create=True)
    maps = [site.map]

    async def fetch_map():
        return maps.pop() if len(maps) > 1 else maps[0]

    async with BackupNodeClient(site.map, Insecure(), fetch_map) as nodes:
        archiver = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0)
        await archiver.begin()
        await archiver.step()
        if not checks_callees:
            await site.stop()
            await archiver.step()
        async with replace(site, tmp_path, shards=1) as successor:
            mail = site.connect()
            await mail.create_account(ANNA)
            for _ in range(10):
                await mail.deliver(MAIL, to=[ANNA])
            segments = list_segment_names(store, site.map.cluster_id)
            # The first refresh gets the old map, as from a router that has not noticed yet.
            maps[:] = [successor.map, site.map]
            with pytest.raises(ClusterReplacedError):
                await poll_until_it_fails(archiver)
            assert list_segment_names(store, site.map.cluster_id) == segments


async def poll_until_it_fails(archiver: LogArchiver) -> None:
    """Poll as often as it takes to meet a refusal, an outdated map and the current one."""
    for _ in range(3):
        await archiver.step()
