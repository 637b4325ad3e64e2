"""Tests that the restores of an account and of a cluster obey their options, and report exactly."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

from damage_sweep import BackedUpSite, append, read_mail, run_target
from mailraft.accounts.copy.target import CopyTarget
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring import preview
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.restore import (
    ClusterRestoreResult,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.errors import ClusterError
from mailraft.common.temporary_files import TemporarySpace, TemporarySpaceError
from mailraft.wire import errors
from mailraft.wire.name_search import WEB_ACCOUNT


@pytest.fixture
async def site(tmp_path):
    """Yield a node with two shards and an empty store."""
    async with run_target(tmp_path / "old", shards=2) as (target, node):
        yield BackedUpSite(target, node, DirectoryStore(tmp_path / "store", create=True))


@pytest.fixture
async def new(tmp_path):
    """Yield an empty cluster as the target of a restore."""
    async with run_target(tmp_path / "new") as (target, _):
        yield target


@pytest.mark.slow
async def test_a_cluster_restore_reports_its_totals(site, new, tmp_path):
    """A dry run predicts them and writes nothing. The account of the web process is not counted."""
    first, last = await site.create_accounts()
    await site.client.create_account(WEB_ACCOUNT)
    await site.client.set_alias("info", [first])
    for name, raw in ((last, b"1"), (first, b"22"), (first, b"333")):
        await append(site.client, name, raw)
    manifest = await site.back_up()
    await append(site.client, last, b"later")
    await site.back_up()
    with pytest.raises(ClusterError, match="is the cluster that was backed up"):
        await restore_cluster(site.store, site.cluster_id, site.target)
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    progress = []
    before_writing = []

    def record_progress(size_bytes):
        assert any(scratch.iterdir())
        progress.append(size_bytes)

    async def record_names():
        aliases = [each async for each in new.client.list_aliases()]
        before_writing.append((await read_mail(new.client), aliases))

    options = {"scratch_directory": scratch, "on_progress": record_progress, "backup": manifest.id}
    restore = partial(restore_cluster, site.store, site.cluster_id, new, **options)
    clock_ms = max(each.clock_ms for each in manifest.shards)
    totals = ClusterRestoreResult(2, 2, messages=3, appended=3, new_bytes=6, clock_ms=clock_ms)
    assert await restore(dry_run=True) == totals
    assert await restore(before_writing=record_names) == totals
    assert before_writing == [({}, [])]
    assert sum(progress) == 3 * sum(each.size_bytes for each in manifest.chunks()) + 6
    await append(new.client, last, b"new")
    await new.client.expunge_messages(
        first, [(await new.client.list_messages(first)).messages[0].id]
    )
    assert await restore() == replace(totals, appended=0, new_bytes=0, kept=1, deleted=1)
    with mock.patch.object(CopyTarget, "append", side_effect=errors.LimitReachedError("full")):
        [failure] = (await restore(backup="")).failed
    assert failure.startswith(f"{last}: ")
    with pytest.raises(NotArchivedError, match="from before that time"):
        await restore(at_ms=1)


async def test_an_account_restore_reads_only_the_chunks_that_it_needs(site, tmp_path):
    """It reports each of them as progress, and keeps them in the scratch directory."""
    await site.client.create_account("alice")
    await site.client.create_mailbox("alice", "Empty")
    await append(site.client, "alice", b"first")
    manifest = await site.back_up()
    [shard] = [each for each in manifest.shards if each.body_chunks]
    await append(site.client, "alice", b"second")
    await site.back_up()
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    progress = []

    def record(size_bytes):
        assert any(scratch.iterdir())
        progress.append(size_bytes)

    options = {"scratch_directory": scratch, "on_progress": record, "backup": manifest.id}
    await site.restore("alice", into="bob", mailbox="Empty", **options)
    assert progress == [each.size_bytes for each in shard.state]
    progress.clear()
    await site.restore("alice", into="bob", **options)
    assert progress == [*(each.size_bytes for each in (*shard.state, *shard.body_chunks)), 5]


async def test_an_account_restore_needs_space_only_for_its_own_bodies(site, monkeypatch):
    """It fails before it creates the target if they do not fit."""
    for account, size_bytes in (("alice", 20_000), ("carol", 200_000)):
        await site.client.create_account(account)
        await append(site.client, account, random.Random(1).randbytes(size_bytes).hex().encode())
    await site.back_up()
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 10_000)
    with pytest.raises(TemporarySpaceError, match=r"copy of the messages .* 9\.8 KiB are free"):
        await site.restore("alice", into="bob")
    with pytest.raises(errors.AccountNotFoundError):
        await site.client.get_account("bob")
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 50_000)
    await site.restore("alice", into="bob")


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_recreated_account_has_its_settings(site, new, is_moved):
    """Clients must not take it for the old account, and a later restore keeps its new mail."""
    settings = {"max_bytes": 900, "max_messages": 9, "undelete_window_ms": 86_400_000}
    saved = await site.client.create_account("alice", attributes={"plan": "basic"}, **settings)
    last = await site.client.create_mailbox("alice", "Work")
    await site.back_up()
    await site.client.delete_account("alice", force=True)
    target = new if is_moved else site.target
    restore = partial(restore_account, site.store, site.cluster_id, target, "alice")
    assert (await restore(dry_run=True)).mailboxes == 2
    await restore()
    account = await target.client.get_account("alice")
    for field in ("quota", "attributes", "undelete_window_ms"):
        assert getattr(account, field) == getattr(saved, field)
    assert (await target.client.get_mailbox("alice", "INBOX")).uid_validity > last.uid_validity
    await append(target.client, "alice", b"new")
    result = await restore()
    assert (result.kept, result.expunged, result.notes) == (1, 0, [])


@pytest.mark.parametrize("into", ["", "bob"])
async def test_a_dry_run_counts_only_the_messages_that_can_be_read(site, into, monkeypatch):
    """A refusal names the first few of the others, and a preview the first few subjects."""
    monkeypatch.setattr(preview, "SUBJECTS_PER_MAILBOX_MAX", 2)
    await site.client.create_account("alice")
    await site.client.append("alice", [b"Subject: %d\r\n\r\n" % e for e in range(6)])
    [chunk] = [each for shard in (await site.back_up()).shards for each in shard.body_chunks]
    await site.client.append("alice", [b"intact"])
    await site.archive()
    site.store.delete(chunk.name)
    ids = [each.id async for each in site.client.iter_messages("alice")]
    await site.client.expunge_messages("alice", ids)
    refusal = r"^6 messages cannot be restored: (alice, [^;]*; ){5}and others$"
    with pytest.raises(DamagedBackupError, match=refusal):
        await site.restore("alice", into=into, dry_run=True)
    result = await site.restore("alice", into=into, dry_run=True, accept_partial=True)
    assert (result.messages, result.appended, result.new_bytes, len(result.damaged)) == (7, 1, 6, 6)
    assert result.preview == [preview.MailboxPreview("INBOX", 7, ["0", "1"])]


async def test_a_store_without_a_backup_restores_nothing(site, new):
    """A backup whose manifest is lost is reported as damage."""
    restores = (
        partial(site.restore, "alice"),
        partial(restore_cluster, site.store, site.cluster_id, new, accept_partial=True),
    )
    for restore in restores:
        with pytest.raises(NotArchivedError, match="no backup of cluster"):
            await restore()
    manifest = await site.back_up()
    site.store.delete(manifest.name)
    for restore in restores:
        with pytest.raises(DamagedBackupError, match=f"{manifest.id} is missing"):
            await restore()
