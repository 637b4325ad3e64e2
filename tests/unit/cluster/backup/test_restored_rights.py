"""Tests of access rights in the restore of an account and of a cluster."""

from __future__ import annotations

from contextlib import asynccontextmanager
from unittest import mock

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.client import AsyncClient, errors
from mailraft.cluster.backup import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.wire.credentials import Insecure
from sharing_steps import create_accounts, create_group, list_visible, share

pytestmark = pytest.mark.slow


@asynccontextmanager
async def run_cluster(directory):
    """Yield an empty cluster as the target of a restore."""
    async with (
        run_single_node(directory) as address,
        AsyncClient(address, insecure=True) as client,
        BackupNodeClient(await client.cluster_map(), Insecure()) as nodes,
    ):
        yield RestoreTarget(client, nodes)


@pytest.fixture
async def backed_up(tmp_path):
    """Yield a cluster and its backup, in which eve has the name of a deleted grantee."""
    async with run_cluster(tmp_path / "old") as old:
        client, store = old.client, DirectoryStore(tmp_path / "store", create=True)
        await create_accounts(client, "ann", "bob", "cat", "eve")
        await client.delete_mailbox("ann", (await client.create_mailbox("ann", "Gap")).id)
        parent = await client.create_mailbox("ann", "Work")
        await client.create_mailbox("ann", "Private", parent_id=parent.id)
        await create_group(client, "sales", "cat", "eve")
        for each in ("bob", "$sales", "eve"):
            await share(client, "ann", each, path="Work")
        await share(client, "eve", "anyone")
        await share(client, "bob", "cat", path="")
        await client.delete_account("eve")
        await client.create_account("eve")
        await create.create(old.nodes, store)
        yield old, store


async def test_a_cluster_restore_binds_grants_to_the_new_accounts(backed_up, tmp_path):
    """A deleted grantee's successor gets nothing, and a second run undoes no revocation."""
    old, store = backed_up
    async with run_cluster(tmp_path / "new") as new:
        assert not (await restore_cluster(store, old.map.cluster_id, new)).failed
        visible = [await list_visible(new.client, each) for each in ("bob", "cat", "eve")]
        assert visible == [{"ann/Work": "lr"}, {"ann/Work": "lr", "bob/INBOX": "lr"}, {}]
        assert {each.grantee.name for each in await new.client.list_rights("ann")} == {
            "bob",
            "sales",
        }
        await share(new.client, "ann", "bob", "", "Work")
        await restore_cluster(store, old.map.cluster_id, new)
        assert await list_visible(new.client, "bob") == {}


async def test_an_account_restore_keeps_the_current_rights(backed_up):
    """Later grants and revocations stay, and a restored child does not inherit from its parent."""
    old, store = backed_up
    client = old.client
    await share(client, "ann", "bob", "", "Work")
    await share(client, "cat", "ann")
    await client.delete_mailbox("ann", (await client.find_mailbox("ann", "Work/Private")).id)
    result = await restore_account(store, old.map.cluster_id, old, "ann")
    assert await client.find_mailbox("ann", "Work/Private")
    visible = [await list_visible(client, each) for each in ("ann", "bob", "cat")]
    assert visible == [{"cat/INBOX": "lr"}, {}, {"ann/Work": "lr", "bob/INBOX": "lr"}]
    assert "group:sales" in result.notes[-1]
    assert (await restore_account(store, old.map.cluster_id, old, "ann")).notes == []
    result = await restore_account(store, old.map.cluster_id, old, "bob", into="copy")
    assert result.notes[-1].endswith("the account shared with: cat")
    await restore_account(store, old.map.cluster_id, old, "ann", into="copy")
    assert await client.list_rights("copy") == []


@pytest.mark.parametrize(
    ("is_complete", "is_deleted"), [(False, True), (True, False), (True, True)]
)
async def test_the_copy_of_a_rename_has_rights_only_if_it_was_in_use(
    backed_up, tmp_path, is_complete, is_deleted
):
    """It then also takes the place of the original as a grantee."""
    old, store = backed_up
    mark = CopyMark("bob", (await old.client.get_account("bob")).incarnation, is_complete)
    await old.client.create_account("rob")
    await share(old.client, "rob", "anyone")
    await old.client.update_account(
        "rob", attributes=mark.to_attribute(), keep_reserved_attributes=False
    )
    if is_deleted:
        await old.client.delete_account("bob")
    await create.create(old.nodes, store)
    async with run_cluster(tmp_path / "new") as new:
        await restore_cluster(store, old.map.cluster_id, new)
        is_in_use = is_complete and is_deleted
        assert len(await new.client.list_rights("rob")) == is_in_use
        assert ("ann/Work" in await list_visible(new.client, "rob")) == is_in_use


async def test_rights_that_could_not_be_written_are_reported(backed_up, tmp_path, monkeypatch):
    """The next run writes them."""
    old, store = backed_up
    refuse = mock.AsyncMock(side_effect=errors.LimitReachedError("full"))
    async with run_cluster(tmp_path / "new") as new:
        with monkeypatch.context() as patch:
            patch.setattr(AsyncClient, "set_rights", refuse)
            failed = (await restore_cluster(store, old.map.cluster_id, new)).failed
        assert [each.partition(": its")[0] for each in failed] == ["$group:sales", "ann", "bob"]
        await restore_cluster(store, old.map.cluster_id, new)
        assert await list_visible(new.client, "bob") == {"ann/Work": "lr"}
