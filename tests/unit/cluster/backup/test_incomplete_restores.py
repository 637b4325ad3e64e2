"""Tests of what a restore does to a live account if the store or the cluster has lost data."""

from __future__ import annotations

import errno
import os
import random
from functools import partial
from unittest import mock

import grpc
import pytest

from damage_sweep import BackedUpSite, append, read_mail, run_target
from mailraft.accounts.renaming.account import rename_account
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import list_segment_names
from mailraft.cluster.backup.format.catalog import read_catalog
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.forced_marks import describe_abandoned, write_forced_marks
from mailraft.cluster.backup.format.manifest import format_head_name
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.lost_bodies import PROBE_S_MAX
from mailraft.cluster.backup.restoring.recovery import restore_lost_mail
from mailraft.cluster.backup.restoring.restore import (
    UNFINISHED_ATTRIBUTE,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.restoring.shard_state import OMITTED
from mailraft.cluster.errors import ClusterError
from mailraft.common import private_files
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine import keys
from mailraft.wire import bodies, errors, limits, tokens

HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"


@pytest.fixture
async def site(tmp_path):
    """Yield a node on which alice has one message, and an empty store."""
    async with run_target(tmp_path / "node") as (target, node):
        await target.client.create_account("alice")
        await append(target.client, "alice", b"first")
        yield BackedUpSite(target, node, DirectoryStore(tmp_path / "store", create=True))


async def test_a_gap_changes_nothing_unless_it_is_accepted(site):
    """Even a partial restore expunges nothing, although it was given a time."""
    await site.back_up()
    await append(site.client, "alice", b"second")
    at_ms = await site.archive()
    site.store.delete(list_segment_names(site.store, site.cluster_id)[-1])
    await site.expunge_first("alice")
    for options in ({}, {"at_ms": at_ms}, {"mailbox": "INBOX"}, {"into": "bob"}):
        with pytest.raises(ClusterError, match="last log segments are missing"):
            await site.restore("alice", **options)
    assert await read_mail(site.client) == {"alice": [b"second"]}
    result = await site.restore("alice", at_ms=at_ms, accept_partial=True)
    assert "the restore is partial" in result.notes[0]
    [note] = (await site.restore("alice", accept_partial=True)).notes
    assert "the restore is partial" in note
    assert await read_mail(site.client) == {"alice": [b"first", b"second"]}


async def test_mail_is_kept_if_the_end_of_the_archive_is_unknown(site):
    """Without the head file, later mail may have been in segments that are lost too."""
    await site.back_up()
    at_ms = await site.archive()
    await append(site.client, "alice", b"second")
    assert (await site.restore("alice", dry_run=True)).expunged == 1
    site.store.delete(format_head_name(site.cluster_id))
    result = await site.restore("alice")
    [note] = result.notes
    assert (result.kept, "the head file of the archive is lost" in note) == (1, True)
    for options in ({"keep_new": True}, {"mailbox": "INBOX"}, {"into": "alice"}):
        assert (await site.restore("alice", **options)).notes == []
    assert (await site.restore("alice", at_ms=at_ms)).expunged == 1
    assert (await site.restore("alice")).notes == []


async def test_a_full_store_can_be_pruned(site, monkeypatch):
    """The catalog is written after the deletions have freed space for it."""
    old = await site.back_up()
    await append(site.client, "alice", b"second")
    new = await site.back_up()
    replace_file = private_files.replace

    def replace_unless_full(*arguments, **options):
        if site.store.has(old.name):
            raise OSError(errno.ENOSPC, "No space left on device")
        replace_file(*arguments, **options)

    monkeypatch.setattr(private_files, "replace", replace_unless_full)
    with pytest.raises(OSError, match=r"No space left.*chunks"):
        site.store.put("chunks/new", b"")
    assert prune(site.store, site.cluster_id, 1).backups == (old.id,)
    assert list(read_catalog(site.store, site.cluster_id).backups) == [new.id]


async def test_an_unreadable_directory_stops_a_prune(site, monkeypatch):
    """Its manifests may refer to any chunk."""
    backup = await site.back_up()
    scandir = os.scandir

    def deny_cluster(path):
        if site.cluster_id in str(path):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", deny_cluster)
        with pytest.raises(PermissionError):
            prune(site.store, site.cluster_id, 1)
    assert all(site.store.has(each.name) for each in backup.chunks())


async def test_a_lost_chunk_matters_only_for_missing_messages(site):
    """The restore succeeds while the account has the message, and later refuses to do half."""
    [chunk] = (await site.back_up()).shards[0].body_chunks
    site.store.delete(chunk.name)
    assert not (await site.restore("alice")).damaged
    await site.expunge_first("alice")
    await append(site.client, "alice", b"second")
    with pytest.raises(DamagedBackupError, match=chunk.name):
        await site.restore("alice")
    assert await read_mail(site.client) == {"alice": [b"second"]}
    [problem] = (await site.restore("alice", accept_partial=True)).damaged
    assert chunk.name in problem


@pytest.mark.parametrize(
    "kind", ["into", "mailbox", "dry run", "cluster", "elsewhere", "before recovery"]
)
async def test_every_restore_names_an_omitted_message(site, tmp_path, kind):
    """It restores the other mail without being asked, because no repair of the store can help."""
    client = site.client
    outer = await client.create_mailbox("alice", "Projects")
    inner = await client.create_mailbox("alice", "2026", parent_id=outer.id)
    for subject in (b"kept", b"gone"):
        [last] = await client.append("alice", [b"Subject: %s\r\n\r\n" % subject], inner.id)
    engine = site.node._store
    *_, (key, _) = engine.view(1).scan(keys.blob(0, 0), keys.blob(keys.INDEX_END, 0))
    engine.replace_body(1, *keys.parse_blob(key), b"damaged")
    await create(site.target.nodes, site.store, allow_incomplete=True)
    await client.delete_account("alice", force=True)
    if kind in ("cluster", "elsewhere"):
        async with run_target(tmp_path / "new") as (new, _):
            restore = restore_cluster
            if kind == "elsewhere":
                restore = partial(restore_account, account_id="alice")
            result = await restore(site.store, site.cluster_id, new)
            # The account must not reuse the states that it had in the other cluster.
            epoch, _ = tokens.decode_incarnation(
                (await new.client.get_account("alice")).incarnation
            )
            assert epoch > 0
            with pytest.raises(ClusterError, match="the backup is from another cluster"):
                await restore_lost_mail(site.store, site.cluster_id, new)
    elif kind == "before recovery":
        site.target.map.shards[0].configuration_version = FORCED_VERSION
        result = await site.restore("alice", before_recovery=True)
    else:
        options = {"into": {"into": "bob"}, "mailbox": {"mailbox": "Projects"}}
        result = await site.restore("alice", dry_run=kind == "dry run", **options.get(kind, {}))
    assert result.appended == (1 if kind == "mailbox" else 2)
    message = f"message {last.message_id} in 'Projects/2026' (subject 'gone')"
    assert result.damaged == [f"alice, {message}: {OMITTED}"]


async def test_a_restore_warns_of_a_recovery_that_only_the_cluster_knows(site):
    """No backup has been attempted since, so the store has no mark."""
    backup = await site.back_up()
    assert (await site.restore("alice")).notes == []
    site.target.map.shards[0].configuration_version = FORCED_VERSION
    assert (await site.restore("alice")).notes == [describe_abandoned(1)]
    for options in ({"backup": backup.id}, {"at_ms": backup.began_ms}, {"before_recovery": True}):
        assert (await site.restore("alice", **options)).notes == []
    write_forced_marks(site.store, site.cluster_id, {1: 1})
    assert (await site.restore("alice")).notes == [describe_abandoned(1)]


@pytest.mark.parametrize("kind", ["state", "body_chunks"])
async def test_a_cluster_restore_reads_all_shards_first(tmp_path, kind):
    """Damage in the last shard keeps the first from being written, unless that is accepted."""
    async with (
        run_target(tmp_path / "old", shards=2) as (old, node),
        run_target(tmp_path / "new") as (new, _),
    ):
        site = BackedUpSite(old, node, DirectoryStore(tmp_path / "store", create=True))
        first, last = await site.create_accounts()
        for name in (first, last):
            await append(site.client, name, name.encode())
        [chunk] = getattr((await site.back_up()).shards[-1], kind)
        site.store.delete(chunk.name)
        restore = partial(restore_cluster, site.store, site.cluster_id, new)
        with pytest.raises(ClusterError, match=chunk.name):
            await restore()
        assert await read_mail(new.client) == {}
        result = await restore(accept_partial=True)
        [problem] = [*result.failed, *result.damaged]
        assert chunk.name in problem
        assert problem.startswith("shard 2: " if kind == "state" else last)
        assert (await read_mail(new.client))[first] == [first.encode()]
        with pytest.raises(ClusterError, match=chunk.name):
            await restore(dry_run=True)


async def test_lost_bodies_are_repaired_in_place(site):
    """Messages of one part and of several keep their ids, and a wrong copy is not stored."""
    await append(site.client, "alice", random.Random(1).randbytes(2_500_000))
    await site.back_up()
    before = await read_mail(site.client)
    engine = site.node._store
    small, _ = (await site.client.list_messages("alice")).messages
    for key, _ in list(engine.view(1).scan(keys.blob(0, 0), keys.blob(keys.INDEX_END, 0))):
        engine.replace_body(1, *keys.parse_blob(key), b"damaged")
    with pytest.raises(errors.BlobCorruptError):
        await site.client.fetch_body("alice", small.id)

    number = tokens.parse_message_id(small.id)
    request = pb.RepairBodiesRequest(group=1, account_id="alice", messages=[number])
    request.copies.add(message=number, stored=bodies.encode(b"wrong"))
    assert (await site.target.nodes.repair_bodies(1, request, 60)).lost
    await site.node._scrub.run_pass()
    assert site.node._repairs.damage

    result = await site.restore("alice")
    assert (result.repaired, result.appended, result.damaged) == (2, 0, [])
    assert await read_mail(site.client) == before
    await site.node._repairs.run_round()
    await site.node._scrub.run_pass()
    assert not site.node._repairs.damage


async def test_a_body_that_was_not_repaired_is_reported(site, monkeypatch):
    """The backup has lost it too. A node that cannot check its bodies is named once."""
    [large] = await site.client.append("alice", [random.Random(1).randbytes(600_000)])
    for chunk in (await site.back_up()).shards[0].body_chunks:
        site.store.delete(chunk.name)
    engine = site.node._store
    for key, _ in list(engine.view(1).scan(keys.blob(0, 0), keys.blob(keys.INDEX_END, 0)))[1:]:
        engine.replace_body(1, *keys.parse_blob(key), b"damaged")
    result = await site.restore("alice")
    [problem] = result.damaged
    assert result.repaired == 0
    assert problem.startswith(f"alice, message {large.message_id}: its body is lost")
    error = grpc.aio.AioRpcError(grpc.StatusCode.UNIMPLEMENTED, None, None)
    refuse = mock.AsyncMock(side_effect=error)
    monkeypatch.setattr(site.target.nodes, "repair_bodies", refuse)
    note = "node 1 did not check the bodies of existing messages: it needs an upgrade"
    assert (await site.restore("alice")).notes == [note]
    [(_, probe, timeout_s)] = [each.args for each in refuse.await_args_list]
    assert (probe.messages, timeout_s) == ([], PROBE_S_MAX)


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("is_disabled", [False, True])
async def test_a_resumed_restore_returns_no_revoked_password(
    site, monkeypatch, is_revoked, is_disabled
):
    """The restore resumes after a delivery, even if the account has all 64 attributes."""
    client = site.client
    attributes = {f"key{number}": "value" for number in range(limits.ATTRIBUTES_MAX)}
    await client.create_account("bob", attributes=attributes)
    for name in ("", "phone"):
        await client.set_password("bob", HASH, name=name)
    if is_disabled:
        await client.disable_account("bob")
    await site.back_up()
    await client.delete_account("bob")
    set_password = client.set_password

    async def set_only_one(*arguments, **options):
        await set_password(*arguments, **options)
        raise errors.UnavailableError("interrupted")

    with monkeypatch.context() as patches:
        patches.setattr(client, "set_password", set_only_one)
        with pytest.raises(errors.UnavailableError):
            await site.restore("bob")
    await append(client, "bob", b"new")
    if is_revoked:
        await client.delete_password("bob")
    assert len((await site.restore("bob")).notes) == is_revoked
    assert (await client.get_account("bob")).disabled == is_disabled
    names = [each.name for each in await client.list_passwords("bob")]
    assert names == ([] if is_revoked else ["", "phone"])
    assert dict((await client.get_account("bob")).attributes) == attributes


async def test_a_marker_that_was_set_later_returns_no_password(site):
    """An update of the account does not hide the revocation that preceded it."""
    await site.client.set_password("alice", HASH)
    await site.back_up()
    await site.client.delete_password("alice")
    await site.client.update_account(
        "alice", attributes={UNFINISHED_ATTRIBUTE: "alice"}, keep_reserved_attributes=False
    )
    assert "may have been revoked" in (await site.restore("alice")).notes[0]
    assert not await site.client.list_passwords("alice")


@pytest.mark.slow
async def test_errors_after_a_rename_name_the_command_that_works(site):
    """Both names lead to the same suggestion, but no other alias suggests who should get mail."""
    await site.client.create_account("bob")
    await site.back_up()
    await rename_account(site.client, "alice", "anna")
    await rename_account(site.client, "bob", "rob")
    for name, reason in (("alice", "ACCOUNT_EXISTS"), ("anna", "NO_ACCOUNT_THEN")):
        with pytest.raises(ClusterError) as raised:
            await site.restore(name)
        assert raised.value.reason == reason
        assert "restore account alice --into anna" in raised.value.hint
    for targets in (["anna"], ["rob", "anna"], ["nobody"]):
        await site.client.set_alias("bob", targets)
        with pytest.raises(ClusterError, match="is now an alias") as raised:
            await site.restore("bob")
        assert raised.value.hint.startswith("remove the alias")
    with pytest.raises(ClusterError) as raised:
        await site.restore("nobody")
    assert "restore account OLD --into nobody" in raised.value.hint


@pytest.mark.parametrize("names", [None, ["alice", "gone", "reused"]])
async def test_lost_mail_is_restored_to_many_accounts(site, names):
    """No deleted account returns, and the new owner of a name gets no mail of the former one."""
    client = site.client
    for name in ("gone", "reused"):
        await client.create_account(name)
    await client.create_mailbox("reused", "Private")
    lost = await client.create_mailbox("alice", "Lost")
    await site.back_up()
    await client.delete_mailbox("alice", lost.id)
    for name in ("gone", "reused"):
        await client.delete_account(name, force=True)
    await client.create_account("reused")
    restore = partial(restore_lost_mail, site.store, site.cluster_id, site.target, names)
    with pytest.raises(ClusterError, match="no shard had a forced recovery"):
        await restore()
    site.target.map.shards[0].configuration_version = FORCED_VERSION
    result = await restore()
    # Only --all reads the request IDs, which show that the mailbox has survived and was deleted.
    recreated = 1 if names else 0
    assert [(each.account_id, each.mailboxes) for each in result.accounts] == [("alice", recreated)]
    assert sorted(each.split()[0] for each in result.notes) == ["gone", "reused"]
    assert len(await client.list_mailboxes("reused")) == 1


async def test_a_restore_has_the_attributes_of_mailraft_and_of_applications(site):
    """Together they exceed the limit of either. A mailbox of another account keeps its own."""
    client = site.client
    own = {f"key{number}": "value" for number in range(limits.ATTRIBUTES_MAX)}
    of_account = own | {"mailraft.migration": "moved::"}
    of_inbox = own | {"imap-subscribed:Gone": ""}
    await client.create_account("bob", attributes=of_account)
    await client.update_mailbox("bob", "INBOX", attributes=of_inbox)
    await client.create_mailbox("bob", "Orders")
    orders = await client.create_mailbox("alice", "Orders", attributes=own)
    await site.back_up()
    await client.delete_account("bob")
    await site.restore("bob")
    assert dict((await client.get_account("bob")).attributes) == of_account
    assert dict((await client.get_mailbox("bob", "INBOX")).attributes) == of_inbox
    await site.restore("bob", into="alice")
    assert dict((await client.get_mailbox("alice", orders.id)).attributes) == own
