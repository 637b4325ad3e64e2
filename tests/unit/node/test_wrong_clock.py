"""A wrong date on a single host expires nothing early, and blocks nothing after its correction."""

from __future__ import annotations

import time
from contextlib import aclosing
from email.utils import formatdate

import pytest
from tests.unit.gateway.test_lmtp_delivery import DELIVERED, send

from damage_sweep import run_target
from document_audit import audit_documents
from mailraft.accounts.addresses import former_names
from mailraft.accounts.addresses.directory import DirectoryEntry, with_forwarding
from mailraft.client import Ack, MailboxRole, PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.lost_account import describe_old_account, find_successor
from mailraft.cluster.backup.restoring.replay import load_shard
from mailraft.cluster.backup.restoring.restore import restore_cluster
from mailraft.internal.v1 import clock_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.clock import repair
from mailraft.node.runtime.housekeeper import Housekeeper
from mailraft.v1 import cluster_pb2, mailbox_pb2
from mailraft.wire import expiry
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite, ManualNode

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
YEAR_MS = 365 * DAY_MS
PERIOD_MS = 4 * HOUR_MS  # This is the undelete window, the retention and the age of Trash.
MAIL = b"Subject: hello\r\n\r\ntext\r\n"


class Host:
    """A node and a client that share one adjustable wall clock."""

    def __init__(self, node, client):
        self.node = node
        self.client = client
        self.now_ms = time.time_ns() // 1_000_000

    @property
    def view(self):
        return self.node.replica_for_account("ann").view

    async def jump(self, offset_ms):
        """Change the clock, and run all background work that is then due."""
        self.now_ms += offset_ms
        node = self.node
        policy = cluster_pb2.LevelPolicy(**dict.fromkeys(expiry.SETTINGS.values(), PERIOD_MS))
        keeper = Housekeeper(
            node.replicas,
            now_s=node.now_s,
            stamp_ms=node.stamp_ms,
            settle=node.settle,
            policy=lambda: policy,
        )
        while await keeper.run_round() or await node.shard_clocks.run_round():
            pass

    async def wait(self, duration_ms):
        """Let time pass while the node runs."""
        for _ in range(duration_ms // HOUR_MS):
            await self.jump(HOUR_MS)

    async def deliver(self, **options):
        receipt = await self.client.deliver(MAIL, to=["ann"], **options)
        receipt.raise_for_failures()

    async def list_ids(self, mailbox="INBOX"):
        return [each.id async for each in self.client.iter_messages("ann", mailbox)]

    async def list_expunged(self):
        return [each.message.id async for each in self.client.list_expunged_messages("ann")]


@pytest.fixture
async def old_host(tmp_path, monkeypatch):
    """Yield a host whose shard records no jumps yet, as under 0.6.0."""
    async with InProcessSite(tmp_path, node_class=ManualNode) as site:
        host = Host(site.running[1], site.connect())
        monkeypatch.setattr(time, "time_ns", lambda: host.now_ms * 1_000_000)
        monkeypatch.setattr(repair, "ROWS_PER_STEP", 7)
        await host.client.create_account("ann", undelete_window_ms=PERIOD_MS)
        yield host


@pytest.fixture
async def host(old_host):
    """Return a host whose shard records the jumps of its clock."""
    await old_host.jump(0)
    return old_host


# Each case has the changes of the clock before and after the event that starts a period.
wrong_clocks = pytest.mark.parametrize(
    ("before_ms", "after_ms"),
    [(0, [YEAR_MS]), (0, [YEAR_MS, -YEAR_MS]), (YEAR_MS, [-YEAR_MS]), (-DAY_MS, [DAY_MS])],
    ids=["outage", "ahead later", "ahead", "behind"],
)


@wrong_clocks
async def test_deleted_mail_is_kept_for_its_window(host, before_ms, after_ms):
    """Messages and mailboxes can be undeleted for their whole window, and are then purged."""
    await host.jump(before_ms)
    await host.deliver()
    await host.deliver()
    ids = await host.list_ids()
    await host.client.expunge_messages("ann", ids)
    mailbox = await host.client.create_mailbox("ann", "Work")
    await host.client.delete_mailbox("ann", mailbox.id)
    for offset_ms in after_ms:
        await host.jump(offset_ms)
    await host.wait(PERIOD_MS - HOUR_MS)
    assert sorted(await host.list_expunged()) == sorted(ids)
    assert await host.client.list_deleted_mailboxes("ann")
    await host.client.undelete_messages("ann", ids[:1])
    assert await host.list_ids() == ids[:1]
    await host.wait(3 * HOUR_MS)
    assert not await host.client.list_deleted_mailboxes("ann")
    assert len([*host.view.scan(keys.blob(0, 0), keys.request_bucket(0))]) == 1


@wrong_clocks
@pytest.mark.parametrize("mailbox", ["INBOX", "Trash"])
async def test_mail_expires_after_its_true_age(host, mailbox, before_ms, after_ms):
    """A retention rule and the age for Trash are neither shortened nor suspended."""
    await host.jump(before_ms)
    await host.deliver()
    if mailbox == "Trash":
        trash = await host.client.create_mailbox("ann", mailbox, role=MailboxRole.TRASH)
        mailbox = trash.id
        await host.client.move_messages("ann", await host.list_ids(), mailbox, source="INBOX")
    else:
        rule = mailbox_pb2.Retention(expunge_after_ms=PERIOD_MS)
        inbox = await host.client.get_mailbox("ann", mailbox)
        await host.client.update_mailbox("ann", inbox.id, retention=rule)
    for offset_ms in after_ms:
        await host.jump(offset_ms)
    await host.wait(PERIOD_MS - HOUR_MS)
    assert await host.list_ids(mailbox)
    await host.wait(2 * HOUR_MS)
    assert not await host.list_ids(mailbox)


async def test_a_retry_is_recognized_after_a_rewind(host):
    """A jump beyond the deduplication window removes no stored reply."""
    request_id = request_ids.next()
    await host.deliver(request_id=request_id)
    await host.jump(YEAR_MS)
    with pytest.raises(errors.RequestIdTooOldError):
        await host.deliver(request_id=request_id)
    assert host.node.shard_clocks.build_report().client_ahead_ms < -364 * DAY_MS
    await host.jump(1000 - YEAR_MS)
    await host.deliver(request_id=request_id)
    assert len(await host.list_ids()) == 1


async def test_a_write_with_a_wrong_time_is_not_acknowledged(host, monkeypatch):
    """Even at the level ACCEPTED, a client whose clock is ahead learns of the rejection."""
    monkeypatch.setattr(host.node, "policy", lambda: cluster_pb2.LevelPolicy(allow_accepted=True))
    request_id = (host.now_ms + HOUR_MS).to_bytes(6) + request_ids.next()[6:]
    with pytest.raises(errors.BadFieldError, match="clock"):
        await host.client.create_mailbox("ann", "Work", request_id=request_id, ack=Ack.ACCEPTED)


async def test_a_shard_that_an_old_release_pushed_ahead_recovers(old_host):
    """A forgotten request is not repeated, but mail that an MTA has deferred is stored once."""
    host = old_host
    request_id = request_ids.next()
    await host.deliver(request_id=request_id)
    deferred = b"Received: by mx id 1; %b\r\n" % formatdate(localtime=True).encode() + MAIL
    host.now_ms += YEAR_MS
    await host.deliver()
    await host.jump(HOUR_MS - YEAR_MS)
    await host.deliver()
    with pytest.raises(errors.RequestIdTooOldError):
        await host.deliver(request_id=request_id)
    for _ in range(2):
        assert await send(host.client, deferred, [b"ann"]) == [DELIVERED]
    assert len(await host.list_ids()) == 4


async def test_only_an_operator_rewinds_beyond_the_recorded_jumps(host):
    """A clock that falls behind redates nothing, and is reported until somebody confirms it."""
    keeper = host.node.shard_clocks
    await host.jump(-YEAR_MS)
    await keeper.RewindClocks(
        clock_pb2.RewindClocksRequest(time_ms=host.now_ms, validate_only=True), None
    )
    assert keeper.build_report().ahead_ms == YEAR_MS
    await keeper.RewindClocks(clock_pb2.RewindClocksRequest(time_ms=host.now_ms), None)
    assert not keeper.build_report().ahead_groups
    await host.deliver()


async def test_documents_and_freezes_return_to_the_present(host):
    """Earlier documents survive a jump, and locks, retries and freezes do not wait for its date."""
    client = host.client
    await client.write_documents("ann", [PutDocument("a/old", expire_time_ms=host.now_ms + DAY_MS)])
    await host.jump(YEAR_MS)
    lock = PutDocument("a/lock", expire_time_ms=host.now_ms + 30_000)
    retry = PutDocument("a/retry", due_time_ms=host.now_ms + 30_000)
    await client.write_documents("ann", [lock, retry])
    await client.update_account("ann", freeze_ms=60_000)
    await host.jump(-YEAR_MS)
    with pytest.raises(errors.OverloadedError, match="frozen"):
        await client.create_mailbox("ann", "New")
    await host.wait(HOUR_MS)
    await host.deliver()
    assert [each.name async for each in client.list_documents("ann")] == ["a/old", "a/retry"]
    assert (await client.get_account("ann")).documents == 2
    due = client.list_due_documents(1, ["a"], due_by_time_ms=host.now_ms)
    assert [each.document.name async for each in due] == ["a/retry"]
    audit_documents(host.view)


async def test_a_deletion_at_a_wrong_date_is_redated(host):
    """A deleted name lies in the past again, and its second owner cannot pass for the first."""
    client = host.client
    await host.jump(YEAR_MS)
    await client.create_account("old")
    await client.delete_account("old")
    await former_names.record_former_name(client, "ann", "old")
    await host.jump(1000)
    await client.create_account("old")
    await client.delete_account("old")
    await host.jump(-YEAR_MS)
    await client.create_account("old")
    assert (await client.get_account("old")).predecessor_deleted_time_ms == host.now_ms
    assert not await former_names.is_former_name(client, "ann", "old", host.now_ms)


async def test_no_former_name_is_recorded_while_the_clock_stands_still(host):
    """All deletions of a name get the same time while the nodes are behind."""
    stopped_ms = host.now_ms
    await host.jump(-2 * HOUR_MS)
    await host.client.create_account("old")
    await host.client.delete_account("old")
    await former_names.record_former_name(host.client, "ann", "old")
    assert not await former_names.is_former_name(host.client, "ann", "old", stopped_ms)


async def test_a_deleted_account_from_a_wrong_date_is_not_taken_for_lost(host, tmp_path):
    """The deletion counts, although it seems to precede the creation."""
    client = host.client
    store = DirectoryStore(tmp_path / "backups", create=True)
    await host.jump(YEAR_MS)
    await client.create_account("gone")
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        manifest = await create(nodes, store)
    await host.jump(-YEAR_MS)
    await client.delete_account("gone")
    with load_shard(store, manifest, 1) as shard:
        snapshot = read_account(shard, "gone")
        _, reason = await find_successor(client, snapshot, describe_old_account(snapshot, []))
    assert "deleted" in reason


async def test_a_cursor_from_a_wrong_date_misses_no_change(host):
    """WatchShard reports the changes after a rewind, although their times precede the cursor."""
    await host.jump(YEAR_MS)
    async with aclosing(host.client.watch_shard(1)) as stream:
        cursor = (await anext(stream)).cursor
    await host.jump(1000 - YEAR_MS)
    await host.deliver()
    changed = set()
    async with aclosing(host.client.watch_shard(1, cursor)) as stream:
        async for response in stream:
            changed.update(each.id for each in response.changes)
            if response.cursor != cursor:
                break
    assert changed >= set(await host.list_ids())


async def test_a_restore_drops_a_reused_former_name_from_a_wrong_date(host, tmp_path):
    """The second owner of a name cannot open the account that the first one was renamed to."""
    client = host.client
    for name, offset_ms in (("kept", 0), ("reused", YEAR_MS)):
        await host.jump(offset_ms)
        await client.create_account(name)
        await client.delete_account(name)
        await former_names.record_former_name(client, "ann", name)
    await host.jump(-YEAR_MS)
    await client.create_account("reused")
    await client.delete_account("reused")
    store = DirectoryStore(tmp_path / "backups", create=True)
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        manifest = await create(nodes, store)
    async with run_target(tmp_path / "new") as (target, _):
        await restore_cluster(store, manifest.cluster_id, target)
        assert await former_names.is_former_name(target.client, "ann", "kept", 0)
        assert not await former_names.is_former_name(target.client, "ann", "reused", 0)


async def test_forwarding_from_a_wrong_date_stays_older_than_a_later_deletion(host, monkeypatch):
    """The next owner of a target's name gets no mail, even when the wrong date has come."""
    monkeypatch.setattr(time, "time", lambda: host.now_ms / 1000)
    client = host.client
    await client.create_account("bob")
    await host.jump(2 * HOUR_MS)
    attributes = with_forwarding(await client.get_account("ann"), ["bob"])
    await client.update_account("ann", attributes=attributes)
    await host.jump(-2 * HOUR_MS)
    await client.delete_account("bob")
    await client.create_account("bob")
    await host.wait(2 * HOUR_MS)
    holder = DirectoryEntry.from_account(await client.get_account("ann"))
    successor = await client.get_account("bob")
    assert 0 < holder.targets_set_ms <= successor.predecessor_deleted_time_ms


async def test_an_upload_from_a_wrong_date_lasts_for_its_window(host):
    """Its record and its body are neither removed early nor kept until the wrong date."""
    prefix = keys.upload(account_key_prefix("ann"))

    def count_rows():
        uploads = list(host.view.scan(prefix, keys.prefix_end(prefix)))
        blobs = list(host.view.scan(keys.blob(0, 0), keys.request_bucket(0)))
        return len(uploads), len(blobs)

    await host.jump(YEAR_MS)
    await host.client.upload("ann", MAIL)
    await host.jump(-YEAR_MS)
    [(_, stored)] = host.view.scan(prefix, keys.prefix_end(prefix))
    upload = record_pb2.UploadRecord.FromString(stored)
    assert upload.expires_ms == host.now_ms + rules.UPLOAD_WINDOW_MS
    await host.wait(rules.UPLOAD_WINDOW_MS - HOUR_MS)
    await host.jump(HOUR_MS - 1)
    assert count_rows() == (1, 1)
    await host.wait(HOUR_MS)
    assert count_rows() == (0, 0)
