"""Tests backups and restores of clusters in which accounts were renamed or deleted."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.addresses.directory import forwarding_targets, with_forwarding
from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.accounts.logins import web_documents
from mailraft.accounts.renaming.account import AccountRename, rename_account
from mailraft.client import AsyncClient, PutDocument, errors
from mailraft.cluster.backup import create
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient, LogRead
from mailraft.cluster.backup.restoring.account_writer import find_shard
from mailraft.cluster.backup.restoring.restore import RestoreTarget, restore_cluster
from mailraft.cluster.backup.verify import verify
from mailraft.wire.credentials import Insecure
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.reserved_attributes import RENAME_COPY
from three_nodes import ThreeNodes

pytestmark = pytest.mark.slow


@pytest.fixture
async def old(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of the cluster that is backed up, which has several shards."""
    async with ThreeNodes(tmp_path / "old", shards=3) as nodes, nodes.client() as client:
        yield client


@pytest.fixture
async def new(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of an empty cluster."""
    async with (
        run_single_node(tmp_path / "new") as address,
        AsyncClient(address, insecure=True) as client,
    ):
        yield client


async def back_up_and_restore(old: AsyncClient, new: AsyncClient, directory: Path) -> list[str]:
    """Restore one cluster into the other, and return the notes."""
    store = DirectoryStore(directory / "store", create=True)
    async with (
        BackupNodeClient(await old.cluster_map(), Insecure()) as source,
        BackupNodeClient(await new.cluster_map(), Insecure()) as nodes,
    ):
        await create.create(source, store)
        result = await restore_cluster(store, source.map.cluster_id, RestoreTarget(new, nodes))
    return result.notes


async def forward(client: AsyncClient, name: str, *targets: str) -> None:
    """Set the forwarding addresses of an account."""
    attributes = with_forwarding(await client.get_account(name), targets)
    await client.update_account(name, attributes=attributes)


async def test_ignored_targets_are_not_revived(
    old: AsyncClient, new: AsyncClient, tmp_path: Path
) -> None:
    """The second owner of a name gets no mail through the aliases of the first one."""
    for name in ("anna", "carl"):
        await old.create_account(name)
    await old.set_alias("board", ["anna", "Carl+board"])
    await old.set_alias("private", ["carl"])
    await old.set_alias("partner", ["carl@example.net"])
    await forward(old, "anna", "carl", "anna@example.net")
    await old.delete_account("carl")
    await old.create_account("carl")
    await asyncio.sleep(0.002)  # The next alias needs a later timestamp than the deletion.
    await old.set_alias("interns", ["carl", "carl@example.net"])

    notes = await back_up_and_restore(old, new, tmp_path)
    aliases = {each.name: list(each.targets) async for each in new.list_aliases()}
    interns = ["carl", "carl@example.net"]
    assert aliases == {"board": ["anna"], "interns": interns, "partner": ["carl@example.net"]}
    assert forwarding_targets(await new.get_account("anna")) == ("anna@example.net",)
    assert sorted(each.split(":")[0] for each in notes) == ["anna", "board", "partner", "private"]

    await forward(new, "anna", "carl")
    await back_up_and_restore(old, new, tmp_path)
    assert forwarding_targets(await new.get_account("anna")) == ("carl",)


async def test_a_reused_name_does_not_become_a_former_name_again(
    old: AsyncClient, new: AsyncClient, tmp_path: Path
) -> None:
    """The second owner of a name cannot open the renamed account of the first one."""
    await old.create_account("carl")
    await rename_account(old, "carl", "carl.m", keep_old_address=False)
    await rename_account(old, "carl.m", "miller")
    await old.create_account("carl")
    await old.delete_account("carl")
    await old.set_alias("carl", ["miller"])

    await back_up_and_restore(old, new, tmp_path)
    assert await is_former_name(new, "miller", "carl.m", 0)
    assert not await is_former_name(new, "miller", "carl", 0)


async def test_an_unfinished_rename_is_reported(
    old: AsyncClient, new: AsyncClient, tmp_path: Path
) -> None:
    """The operator learns that two restored accounts belong to one person."""
    await old.create_account("carl")
    await AccountRename(old, "carl", "miller").prepare()
    [note] = await back_up_and_restore(old, new, tmp_path)
    assert note.startswith("miller: this is the unfinished copy that a rename of carl had made")
    assert RENAME_COPY not in (await new.get_account("miller")).attributes


@pytest.mark.parametrize("has_admin", [False, True])
async def test_the_operator_learns_that_admins_are_not_restored(
    old: AsyncClient, new: AsyncClient, tmp_path: Path, has_admin: bool
) -> None:
    """The account of the web process may also exist without any record of that process."""
    await old.create_account(WEB_ACCOUNT)
    if has_admin:
        await old.write_documents(WEB_ACCOUNT, [PutDocument(web_documents.ADMIN_DOCUMENT)])
    notes = await back_up_and_restore(old, new, tmp_path)
    assert [each.startswith("admins and API tokens") for each in notes] == [True] * has_admin


async def rename_during_backups(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, count: int, *, keep_old_address: bool
) -> list[str]:
    """Move an account, up to `count` times, to the shard that a backup has just read.

    Returns a list to which each name of the account is added.
    """
    cluster_map, back_up_shard = await client.cluster_map(), create._back_up_shard
    unused = (f"user{number}" for number in itertools.count())

    def choose_name(group: int) -> str:
        return next(each for each in unused if find_shard(cluster_map, each) == group)

    async def read_and_rename(*arguments: object) -> object:
        result = await back_up_shard(*arguments)
        if len(names) <= count:
            names.append(choose_name(result.shard.group))
            await rename_account(client, *names[-2:], keep_old_address=keep_old_address)
        return result

    names = [choose_name(3)]
    await client.create_account(names[0])
    await client.deliver(b"Subject: mail\r\n\r\n", to=names)
    monkeypatch.setattr(create, "CONCURRENT", 1)
    monkeypatch.setattr(create, "_back_up_shard", read_and_rename)
    return names


@pytest.mark.parametrize("keep_old_address", [True, False])
async def test_an_account_that_is_renamed_during_a_backup_is_in_it(
    old: AsyncClient,
    new: AsyncClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    keep_old_address: bool,
) -> None:
    """An account is backed up although it moves from the last shard to the first one."""
    names = await rename_during_backups(old, monkeypatch, 1, keep_old_address=keep_old_address)
    await back_up_and_restore(old, new, tmp_path)
    restored = {each.account_id: each.usage.messages async for each in new.list_accounts()}
    assert restored == {names[1]: 1}


@pytest.mark.parametrize("keep_old_address", [True, False])
async def test_a_backup_follows_renames_in_every_pass(
    old: AsyncClient,
    new: AsyncClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    keep_old_address: bool,
) -> None:
    """A backup that is slower than the renames completes, and has the account."""
    # Each read of a log then returns a single entry.
    monkeypatch.setattr("mailraft.cluster.backup.roll_forward.READ_BYTES_MAX", 1)
    monkeypatch.setattr("mailraft.node.admin.backup.STEP_BYTES", 1)
    names = await rename_during_backups(old, monkeypatch, 100, keep_old_address=keep_old_address)
    await back_up_and_restore(old, new, tmp_path)
    restored = {each.account_id: each.usage.messages async for each in new.list_accounts()}
    assert restored
    assert set(restored) <= set(names)
    assert set(restored.values()) == {1}
    store = DirectoryStore(tmp_path / "store")
    [manifest] = list_backups(store)
    assert verify(store, manifest.cluster_id).problems == []


async def report_gap(*_: object, **_options: object) -> LogRead:
    """Replace `read_log` with the response of nodes that have compacted their logs."""
    return LogRead(gap=True)


async def test_a_backup_that_cannot_follow_the_renames_fails(
    old: AsyncClient, new: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup that may lack an account is never listed as complete."""
    await rename_during_backups(old, monkeypatch, 100, keep_old_address=True)
    monkeypatch.setattr(create, "PASSES_MAX", 2)
    monkeypatch.setattr(BackupNodeClient, "read_log", report_gap)
    with pytest.raises(errors.UnavailableError, match="keep being renamed"):
        await back_up_and_restore(old, new, tmp_path)
    assert not list_backups(DirectoryStore(tmp_path / "store"))


async def test_steady_deletions_do_not_prevent_a_backup(
    old: AsyncClient,
    new: AsyncClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A backup completes although accounts are deleted in every pass, and warns of them."""
    cluster_map, back_up_shard = await old.cluster_map(), create._back_up_shard
    unused = (f"user{number}" for number in itertools.count())

    async def read_and_delete(*arguments: object) -> object:
        result = await back_up_shard(*arguments)
        following = result.shard.group % 3 + 1
        name = next(each for each in unused if find_shard(cluster_map, each) == following)
        await old.create_account(name)
        await old.delete_account(name)
        return result

    await old.create_account("carl")
    monkeypatch.setattr(create, "CONCURRENT", 1)
    monkeypatch.setattr(create, "PASSES_MAX", 2)
    monkeypatch.setattr(create, "_back_up_shard", read_and_delete)
    monkeypatch.setattr(BackupNodeClient, "read_log", report_gap)
    await back_up_and_restore(old, new, tmp_path)
    assert [each.account_id async for each in new.list_accounts()] == ["carl"]
    assert "was deleted during the backup" in caplog.text
