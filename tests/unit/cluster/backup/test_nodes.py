"""End-to-end tests of backup and restore on three real nodes in this process."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from mailraft.client import AsyncClient
from mailraft.client.options import Consistency, MailboxRole
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stream import GAP, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.errors import ClusterError
from mailraft.migrate.exports.exporter import Exporter, open_target
from mailraft.migrate.files import ExportFormat
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.messages.upload_limits import list_uploads
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from three_nodes import SHARD, run_three_nodes, wait_until
from three_nodes import ThreeNodes as Cluster

AccountListing = dict[tuple[str, ...], list[tuple[str, tuple[str, ...], int, bool]]]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Yield three running nodes with one shard."""
    running = Cluster(tmp_path / "nodes")
    for number in (1, 2, 3):
        await running.start(number)
    await wait_until(lambda: running.leader != 0)
    yield running
    for number in (1, 2, 3):
        await running.stop(number)


@pytest.fixture
async def mail(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of the cluster."""
    async with cluster.client() as client:
        yield client


@pytest.fixture
async def nodes(cluster: Cluster) -> AsyncIterator[BackupNodeClient]:
    """Yield the backup client for the cluster's nodes."""
    async with BackupNodeClient(cluster.map, Insecure()) as node_client:
        yield node_client


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    """Return an empty backup store."""
    return DirectoryStore(tmp_path / "store", create=True)


async def list_account(mail: AsyncClient, account: str) -> AccountListing:
    """Return, by mailbox path and in UID order, the message properties that a restore preserves."""
    mailboxes = {each.id: each for each in await mail.list_mailboxes(account)}
    listing: AccountListing = {}
    for mailbox in mailboxes.values():
        path, parent_id = [mailbox.name], mailbox.parent_id
        while parent_id:
            path, parent_id = [mailboxes[parent_id].name, *path], mailboxes[parent_id].parent_id
        rows = []
        async for each in mail.iter_messages(
            account, mailbox.id, consistency=Consistency.LINEARIZABLE, page_size=1000
        ):
            raw = await mail.fetch_body(account, each.id)
            deleted = next(m.deleted for m in each.memberships if m.mailbox_id == mailbox.id)
            row = (hashlib.sha256(raw).hexdigest(), tuple(each.keywords))
            rows.append((*row, each.internal_time_ms, deleted))
        listing[tuple(path)] = rows
    return listing


def sort_messages(listing: AccountListing) -> AccountListing:
    """Sort the messages of each mailbox, so that comparisons ignore their order."""
    return {path: sorted(rows) for path, rows in listing.items()}


def create_archiver(
    nodes: BackupNodeClient, store: DirectoryStore, reasons: list[str]
) -> LogArchiver:
    """Create a log archiver that appends the reason for each backup to `reasons`."""

    async def take() -> BackupManifest:
        return await create(nodes, store)

    return LogArchiver(nodes, store, take, on_backup=lambda _, reason: reasons.append(reason))


async def archive_all(stream: LogArchiver) -> None:
    """Archive every write that has been acknowledged so far."""
    await stream.step()
    stream.flush()


@pytest.mark.slow
async def test_a_cluster_is_restored_into_another(
    cluster: Cluster,
    mail: AsyncClient,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    tmp_path: Path,
) -> None:
    """A cluster restore recovers all archived writes, invalidates old states and raises
    UIDVALIDITY.
    """
    for name in ("alice", "bob"):
        await mail.create_account(name, attributes={"who": name})
    await mail.deliver(b"Subject: 0\r\n\r\n", to=["alice", "bob"])
    stream = create_archiver(nodes, store, [])
    await stream.begin()
    await mail.deliver(b"Subject: 1\r\n\r\n", to=["alice", "bob"], keywords=["$flagged"])
    receipt = await mail.deliver(b"Subject: 2\r\n\r\n", to=["alice"])
    await archive_all(stream)
    await mail.deliver(b"Subject: not archived\r\n\r\n", to=["alice"])
    old_state = receipt.recipients[0].state
    old_inbox = await mail.get_mailbox("alice", "INBOX")
    other = Cluster(tmp_path / "other")
    for number in (1, 2, 3):
        await other.start(number)
    try:
        await wait_until(lambda: other.leader != 0)
        async with (
            other.client() as other_client,
            BackupNodeClient(other.map, Insecure()) as node_client,
        ):
            target = RestoreTarget(other_client, node_client)
            result = await restore_cluster(store, cluster.map.cluster_id, target)
            assert (result.accounts, result.messages, result.appended, result.kept) == (2, 5, 5, 0)
            then = await list_account(mail, "alice")
            then["INBOX",].pop()
            assert await list_account(other_client, "alice") == then
            assert await list_account(other_client, "bob") == await list_account(mail, "bob")
            assert dict((await other_client.get_account("bob")).attributes) == {"who": "bob"}
            again = await restore_cluster(store, cluster.map.cluster_id, target)
            assert (again.messages, again.appended) == (5, 0)
            inbox = await other_client.get_mailbox("alice", "INBOX")
            assert inbox.uid_validity > old_inbox.uid_validity
            with pytest.raises(errors.StateTooOldError):
                await other_client.list_changes("alice", old_state)
            with pytest.raises(errors.StateTooOldError):
                await other_client.get_account("alice", min_state=old_state)
    finally:
        for number in (1, 2, 3):
            await other.stop(number)
    with pytest.raises(ClusterError, match="the cluster that was backed up"):
        await restore_cluster(store, cluster.map.cluster_id, RestoreTarget(mail, nodes))


@pytest.mark.slow
async def test_a_compacted_log_triggers_a_new_backup(tmp_path: Path, store: DirectoryStore) -> None:
    """If the log is compacted before it is archived, a new base backup covers the gap."""
    limits = CompactionLimits(entries_max=40)
    running = Cluster(tmp_path / "nodes", RaftSettings(compaction=limits))
    for number in (1, 2, 3):
        await running.start(number)
    try:
        await wait_until(lambda: running.leader != 0)
        async with running.client() as mail, BackupNodeClient(running.map, Insecure()) as nodes:
            await mail.create_account("alice")
            reasons: list[str] = []
            stream = create_archiver(nodes, store, reasons)
            await stream.begin()
            await archive_all(stream)
            archived_index = max(running.applied(each)[0] for each in running.running)
            for number in range(120):
                await mail.deliver(b"Subject: %d\r\n\r\n" % number, to=["alice"])
            # There is no gap as long as one follower, which applies later, still has the entries.
            await wait_until(lambda: min(map(running.base_index, running.running)) > archived_index)
            await stream.step()
            assert reasons == ["initial backup", GAP]
            await mail.deliver(b"Subject: last\r\n\r\n", to=["alice"])
            await archive_all(stream)
            with reconstruct_shard(store, running.map.cluster_id, SHARD, None) as then:
                account = read_account(then, "alice")
                assert account is not None
                assert len(account.messages) == 121
            assert verify(store, running.map.cluster_id).problems == []
    finally:
        for number in (1, 2, 3):
            await running.stop(number)


@pytest.mark.slow
async def test_an_account_is_restored_to_its_earlier_state(
    cluster: Cluster, mail: AsyncClient, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """Restoring in place or into another account recovers mailboxes, messages, keywords and
    flags.
    """
    await mail.create_account("alice", max_bytes=10_000_000)
    for number in range(20):
        await mail.deliver(b"Subject: %d\r\n\r\n%s" % (number, b"x" * 100), to=["alice"])
    reasons: list[str] = []
    stream = create_archiver(nodes, store, reasons)
    await stream.begin()
    work = await mail.create_mailbox("alice", "work", subscribed=True)
    deep = await mail.create_mailbox("alice", "deep", parent_id=work.id)
    ids = [each.id async for each in mail.iter_messages("alice")]
    await mail.modify_keywords("alice", ids[:5], add=["$seen", "mine"])
    inbox = await mail.get_mailbox("alice", "INBOX")
    await mail.move_messages("alice", ids[5:10], deep.id, source=inbox.id)
    await mail.update_memberships("alice", ids[:2], add=[work.id], deleted={work.id: True})
    await mail.append("alice", [b"Subject: large\r\n\r\n" + bytes(2_000_000)], work.id)
    await asyncio.sleep(0.01)
    at_ms, then = time.time_ns() // 1_000_000, await list_account(mail, "alice")
    await asyncio.sleep(0.01)
    await mail.expunge_messages("alice", ids[3:8])
    await mail.update_mailbox("alice", work.id, name="play")
    await mail.update_mailbox("alice", deep.id, parent_id="")
    await mail.create_mailbox("alice", "work", role=MailboxRole.JUNK)
    await mail.modify_keywords("alice", ids[:3], replace=["other"])
    await mail.deliver(b"Subject: later\r\n\r\n", to=["alice"])
    await archive_all(stream)
    before = await mail.get_account("alice")
    assert await list_account(mail, "alice") != then

    target = RestoreTarget(mail, nodes)
    preview = await restore_account(
        store, cluster.map.cluster_id, target, "alice", at_ms=at_ms, dry_run=True
    )
    assert (preview.appended, preview.expunged) == (5, 1)
    written = await restore_account(
        store, cluster.map.cluster_id, target, "alice", at_ms=at_ms, into="alice-then"
    )
    assert written.appended == 21
    into = await list_account(mail, "alice-then")
    assert sort_messages(into) == sort_messages(then)
    assert into["INBOX",] == then["INBOX",], "in the order of their UIDs"
    written = await restore_account(store, cluster.map.cluster_id, target, "alice", at_ms=at_ms)
    assert (written.appended, written.expunged) == (5, 1)
    assert sort_messages(await list_account(mail, "alice")) == sort_messages(then)
    assert (await mail.get_account("alice")).highest_modseq > before.highest_modseq
    again = await restore_account(store, cluster.map.cluster_id, target, "alice", at_ms=at_ms)
    assert (again.appended, again.changed, again.expunged, again.mailboxes) == (0, 0, 0, 0)
    assert reasons == ["initial backup"]
    assert verify(store, cluster.map.cluster_id).problems == []
    assert SHARD in nodes.groups
    later = time.time_ns() // 1_000_000 + 60_000
    with pytest.raises(NotArchivedError):
        await restore_account(store, cluster.map.cluster_id, target, "alice", at_ms=later)


@pytest.mark.slow
async def test_the_uploads_of_deliveries_are_backed_up_restored_and_exported(
    cluster: Cluster,
    mail: AsyncClient,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    tmp_path: Path,
) -> None:
    """The base backup and the archived log each have a used and an unused upload."""
    await mail.create_account("alice")
    stream = create_archiver(nodes, store, [])
    messages = [b"Subject: %d\r\n\r\n" % each + b"line\r\n" * 200_000 for each in range(2)]
    for raw, back_up in zip(messages, (stream.begin, partial(archive_all, stream)), strict=True):
        await mail.upload("alice", b"Unused: 1\r\n" + raw, for_delivery=True)
        await mail.deliver(raw, to=["alice"])
        await back_up()
    view = cluster.store(cluster.leader).view(SHARD)
    uploads = list_uploads(view, account_key_prefix("alice"))
    assert [each.record.for_delivery for each in uploads] == [True, True]
    cluster_id = cluster.map.cluster_id
    with reconstruct_shard(store, cluster_id, SHARD, None) as replayed:
        assert list_uploads(replayed.view, account_key_prefix("alice")) == uploads
    assert verify(store, cluster_id).problems == []
    listing = await list_account(mail, "alice")

    maildir = tmp_path / "maildir"
    await Exporter(mail, "alice", open_target(maildir, ExportFormat.MAILDIR), "").run()
    files = [*maildir.glob("**/cur/*"), *maildir.glob("**/new/*")]
    exported = sorted(each.read_bytes().splitlines() for each in files)
    assert exported == [each.splitlines() for each in messages]

    await restore_account(store, cluster_id, RestoreTarget(mail, nodes), "alice", into="copy")
    assert await list_account(mail, "copy") == listing
    async with (
        run_three_nodes(tmp_path / "other") as other,
        other.client() as other_mail,
        BackupNodeClient(other.map, Insecure()) as other_nodes,
    ):
        await restore_cluster(store, cluster_id, RestoreTarget(other_mail, other_nodes))
        assert await list_account(other_mail, "alice") == listing
