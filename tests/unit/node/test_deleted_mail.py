"""Deleted mail leaves the logs and files of real nodes, but nothing that is still needed does."""

import os

import pytest

from background import run_tasks
from cold_cluster import MINUTE_MS, SHARD, run_cold_cluster
from file_search import find_files_with
from indexed_node import ACCOUNT, make_message, run_indexed_node
from mailraft.client import errors
from mailraft.internal.v1 import command_pb2
from mailraft.node.engine import archive_holds
from mailraft.node.engine.archive_holds import ArchiveHolds
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.queries import queries
from mailraft.node.peers import digests
from mailraft.node.runtime import erasure_schedule, full_disk_purge
from mailraft.v1 import mailbox_pb2
from mailraft.wire import feature_levels, tokens
from mailraft.wire.slots import SLOTS
from splitting import MIDDLE, ManualSplit, choose_names
from three_nodes import wait_until
from waiting import spy_on

HOUR_MS = 60 * MINUTE_MS


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """Let the erasure run without pauses."""
    monkeypatch.setattr(erasure_schedule, "PAUSE_FACTOR", 0)
    monkeypatch.setattr(digests, "QUERY_TIMEOUT_S", 20)  # A slow peer would count as stopped.


@pytest.fixture
async def cluster(tmp_path):
    """Yield a cluster of one node."""
    async with run_cold_cluster(tmp_path) as cluster:
        yield cluster


async def purge(cluster):
    """Run the tasks of all nodes until they have no more work."""
    await cluster.wait_converged()
    for node in cluster.running.values():
        node._replicas_to_maintain = lambda _worklist=None, node=node: node.replicas()
    for name in ("digests", "full disk purge", "log expiry", "erasure"):
        await run_tasks(name)
        await cluster.settle()


async def add_secret(cluster):
    """Give bob a message between two of alice's, and return the markers of its subject and body."""
    subject = os.urandom(16).hex().encode()
    body = os.urandom(50_000)
    await cluster.add_mail(1, size_bytes=5_000)
    await cluster.mail.create_account("bob")
    await cluster.mail.append("bob", [b"Subject: " + subject + b"\r\n\r\n" + body])
    await cluster.add_mail(1, size_bytes=5_000)
    return subject, body[2_000:2_032]


async def delete_secret(cluster):
    """Delete bob's account, and let the grace period of its body pass."""
    await cluster.mail.delete_account("bob", force=True)
    cluster.advance_clock(rules.BODY_GRACE_MS + MINUTE_MS)
    await cluster.run_maintenance()


def fill_disk(cluster):
    """Make the leader's disk count as full, although it has working space."""
    cluster.node._space.update(DiskUsage(1 << 30, 0))


def count_recoverable(cluster):
    """Return the number of messages that can be undeleted."""
    accounts, _ = queries.list_accounts(cluster.replica.view, "", 10)
    return sum(record.kept_messages for _, record in accounts)


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_deleted_mail_leaves_the_files_of_an_idle_shard(tmp_path, count):
    """A leader, a follower and a witness keep no trace of the subject or the body."""
    async with run_cold_cluster(tmp_path, count, witness=count > 1) as cluster:
        markers = await add_secret(cluster)
        kept = await cluster.list_mail()
        assert all(find_files_with(tmp_path, each) for each in markers)
        await delete_secret(cluster)
        if count > 1:
            last = cluster.replica.applied_index
            await wait_until(lambda: cluster.store(count).log_range(SHARD)[0] >= last)
        await purge(cluster)
        # Tables are compressed, so their rows are searched too.
        assert not any(markers[0] in value for _, value in cluster.store().rows(SHARD))
        await wait_until(lambda: not find_files_with(tmp_path, *markers))
        assert await cluster.list_mail() == kept


async def test_entries_leave_the_log_after_a_day(cluster):
    """Only the old entries are compacted, and their live bodies stay."""
    await cluster.add_mail(2)
    last_old = cluster.replica.applied_index
    cluster.advance_clock(23 * HOUR_MS)
    await cluster.add_mail(2)
    await purge(cluster)
    assert cluster.store().log_range(SHARD)[0] == 1
    cluster.advance_clock(2 * HOUR_MS)
    await purge(cluster)
    assert cluster.store().log_range(SHARD)[0] == last_old
    assert len(await cluster.list_mail()) == 4


@pytest.mark.slow
async def test_a_stopped_replica_delays_the_removal_by_at_most_a_day(tmp_path):
    """The replica then receives a snapshot, and erases its own old copy."""
    async with run_cold_cluster(tmp_path, 3) as cluster:
        markers = await add_secret(cluster)
        await cluster.wait_converged()
        follower = cluster.leader % 3 + 1
        await cluster.stop(follower)
        await delete_secret(cluster)
        await purge(cluster)
        assert len(cluster.list_local_bodies()) == 3
        cluster.advance_clock(25 * HOUR_MS)
        await purge(cluster)
        assert len(cluster.list_local_bodies()) == 2
        await cluster.start(follower)
        await purge(cluster)
        await wait_until(lambda: not find_files_with(tmp_path, *markers))


async def test_the_log_is_kept_for_the_backup_service_across_a_restart(cluster):
    """Neither a deletion nor a jump of the clock removes entries that are not archived."""
    await add_secret(cluster)
    cluster.node.archive_holds.record_read(SHARD, 3)
    await delete_secret(cluster)
    await purge(cluster)
    await cluster.stop(1)
    cluster.advance_clock(100 * HOUR_MS)
    await cluster.start(1)
    await wait_until(lambda: cluster.leader)
    await purge(cluster)
    assert cluster.store().log_range(SHARD)[0] == 3
    cluster.node.archive_holds.record_read(SHARD, cluster.replica.applied_index)
    await purge(cluster)
    assert len(cluster.list_local_bodies()) == 2


@pytest.mark.slow
async def test_followers_keep_the_log_for_the_backup_service_too(tmp_path):
    """The archive can continue from any replica if the leader is lost."""
    async with run_cold_cluster(tmp_path, 3) as cluster:
        await add_secret(cluster)
        cluster.node.archive_holds.record_read(SHARD, 3)
        await delete_secret(cluster)
        await purge(cluster)
        assert [cluster.store(each).log_range(SHARD)[0] for each in (1, 2, 3)] == [3, 3, 3]


@pytest.mark.parametrize("is_stuck", [False, True])
async def test_only_a_service_that_keeps_up_renews_its_hold(cluster, is_stuck):
    """A service that cannot write to its store does not keep deleted mail forever."""
    await cluster.add_mail(1)
    index = cluster.replica.applied_index - is_stuck
    now_s = 0.0
    holds = ArchiveHolds(cluster.store(), lambda: now_s)
    holds.record_read(SHARD, index)
    now_s += archive_holds.HOLD_S
    holds.record_read(SHARD, index)
    assert holds.limit(SHARD, 99, archive_holds.HOLD_S) == (99 if is_stuck else index)


@pytest.mark.parametrize("obstacle", [None, "free space", "too recent", "feature level"])
async def test_a_full_disk_shortens_the_grace_period(cluster, monkeypatch, obstacle):
    """A body goes after a minute, once all nodes can apply that."""
    if obstacle == "feature level":
        monkeypatch.setattr(feature_levels, "EARLY_PURGE", feature_levels.LEVEL + 1)
    await add_secret(cluster)
    if obstacle != "free space":
        fill_disk(cluster)
    await cluster.mail.delete_account("bob", force=True)
    if obstacle != "too recent":
        cluster.advance_clock(2 * MINUTE_MS)
    await purge(cluster)
    assert len(cluster.list_local_bodies()) == (3 if obstacle else 2)


async def test_an_abandoned_upload_stays_until_it_expires(cluster):
    """A full disk does not shorten the time in which an upload can be used."""
    await cluster.mail.create_account("alice")
    content = os.urandom(5_000)
    await cluster.mail.upload("alice", content)
    fill_disk(cluster)
    cluster.advance_clock(rules.UPLOAD_WINDOW_MS - 10 * MINUTE_MS)
    await purge(cluster)
    assert cluster.list_local_bodies()
    assert find_files_with(cluster.directory, content[2_000:2_032])
    cluster.advance_clock(20 * MINUTE_MS)
    await purge(cluster)
    await wait_until(lambda: not find_files_with(cluster.directory, content[2_000:2_032]))


@pytest.mark.parametrize("obstacle", [None, "free space", "setting"])
async def test_a_shorter_window_is_retroactive_only_on_request(cluster, obstacle):
    """It takes both a full disk and the setting, and a mailbox's own window is still respected."""
    await cluster.mail.expunge_messages("alice", await cluster.add_mail(1))
    own_window = mailbox_pb2.Retention(undelete_window_ms=HOUR_MS)
    for name, retention in (("Plain", mailbox_pb2.Retention()), ("Legal", own_window)):
        mailbox = await cluster.mail.create_mailbox("alice", name)
        await cluster.mail.update_mailbox("alice", mailbox.id, retention=retention)
        await cluster.mail.append("alice", [make_message(name)], mailbox.id)
        await cluster.mail.delete_mailbox("alice", mailbox.id, force=True)
    if obstacle != "free space":
        fill_disk(cluster)
    cluster.policy.undelete_window_ms = MINUTE_MS
    cluster.policy.purge_when_full = obstacle != "setting"
    cluster.advance_clock(2 * MINUTE_MS)
    await purge(cluster)
    assert count_recoverable(cluster) == (3 if obstacle else 1)


async def test_an_outdated_purge_command_removes_nothing(cluster):
    """The state machine checks the window itself, and skips live and unknown messages."""
    ids = await cluster.add_mail(2)
    await cluster.mail.expunge_messages("alice", ids[:1])
    numbers = [tokens.parse_message_id(ids[0]) + each for each in range(3)]
    command = command_pb2.Command(purge_expunged={"account_id": "alice", "messages": numbers})
    await cluster.replica.propose(command, deadline_s=cluster.node.now_s() + 20)
    assert count_recoverable(cluster) == 1
    assert len(await cluster.list_mail()) == 1


async def test_a_message_that_is_purged_out_of_order_leaves_the_search_index(tmp_path):
    """An earlier message that can still be undeleted does not hide the purge from the index."""
    async with run_indexed_node(tmp_path) as node:
        ids = await node.append([make_message("waiting"), make_message("secret")])
        await node.mail.expunge_messages(ACCOUNT, ids)
        await node.index.fill()
        assert b"secret" in node.read_index_text().lower()
        retention = mailbox_pb2.Retention(undelete_window_ms=0)
        await node.mail.update_mailbox(ACCOUNT, "INBOX", retention=retention)
        numbers = [tokens.parse_message_id(ids[1])]
        command = command_pb2.Command(purge_expunged={"account_id": ACCOUNT, "messages": numbers})
        replica = node.server.replica_for_account(ACCOUNT)
        await replica.propose(command, deadline_s=node.server.now_s() + 20)
        await node.index.fill()
        assert b"secret" not in node.read_index_text().lower()
        assert b"waiting" in node.read_index_text().lower()


async def test_expiry_and_cold_storage_work_on_a_full_disk(cluster):
    """Both remedies free local bodies while new mail is rejected."""
    await cluster.add_mail(3)
    fill_disk(cluster)
    with pytest.raises(errors.DiskFullError):
        await cluster.mail.append("alice", [make_message("new")], deadline_s=2)
    retention = mailbox_pb2.Retention(max_messages=1, undelete_window_ms=0)
    await cluster.mail.update_mailbox("alice", "INBOX", retention=retention)
    await cluster.run_maintenance()
    await cluster.move_all()
    await purge(cluster)
    assert not cluster.list_local_bodies()
    assert len(await cluster.list_mail()) == 1


async def test_an_early_purge_respects_the_windows_of_all_mailboxes(cluster):
    """A message that was in two mailboxes is kept for the longer of their windows."""
    ids = await cluster.add_mail(2)
    legal = await cluster.mail.create_mailbox("alice", "Legal")
    retention = mailbox_pb2.Retention(undelete_window_ms=HOUR_MS)
    await cluster.mail.update_mailbox("alice", legal.id, retention=retention)
    await cluster.mail.copy_messages("alice", ids[:1], legal.id)
    await cluster.mail.expunge_messages("alice", ids)
    fill_disk(cluster)
    cluster.policy.undelete_window_ms = MINUTE_MS
    cluster.policy.purge_when_full = True
    cluster.advance_clock(2 * MINUTE_MS)
    await purge(cluster)
    assert count_recoverable(cluster) == 1


@pytest.mark.parametrize("interruption", [None, "setting", "error"])
async def test_an_early_purge_reads_all_pages_of_all_accounts(cluster, monkeypatch, interruption):
    """It uses each account's own window, and stops as soon as the operator turns it off."""
    monkeypatch.setattr(full_disk_purge, "STEP_MESSAGES", 2)
    offsets = {}
    for account in ("alice", "bob", "carol"):
        ids = await cluster.add_mail(3, account=account)
        await cluster.mail.expunge_messages(account, ids)
        offsets[account] = tokens.parse_message_id(ids[0]) - 1
    for account in ("alice", "carol"):
        await cluster.mail.update_account(account, undelete_window_ms=MINUTE_MS)
    fill_disk(cluster)
    cluster.policy.purge_when_full = True
    cluster.advance_clock(2 * MINUTE_MS)
    run_command = full_disk_purge.FullDiskPurger._run_command
    pages = []

    async def run_and_interrupt(purger, replica, command):
        action = command.purge_expunged
        pages.append([each - offsets[action.account_id] for each in action.messages])
        count = await run_command(purger, replica, command)
        if interruption == "error":
            raise errors.NoLeaderError("the leader has changed")
        cluster.policy.purge_when_full = interruption is None
        return count

    monkeypatch.setattr(full_disk_purge.FullDiskPurger, "_run_command", run_and_interrupt)
    await purge(cluster)
    assert pages == ([[1, 2]] if interruption else [[1, 2], [3]] * 2)
    assert count_recoverable(cluster) == (7 if interruption else 3)


async def test_one_round_collects_all_bodies_on_a_full_disk(cluster, monkeypatch):
    """The round repeats the command while bodies remain, and proposes none without them."""
    await cluster.add_mail(3)
    await cluster.mail.delete_account("alice", force=True)
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
    fill_disk(cluster)
    cluster.advance_clock(2 * MINUTE_MS)
    with spy_on(full_disk_purge.FullDiskPurger, "_run_command") as run_command:
        await purge(cluster)
    assert run_command.call_count == 2
    assert not cluster.list_local_bodies()


async def test_a_child_keeps_its_log_for_a_stopped_backup_service(cluster):
    """The service has never read the child, but will need its log from the first entry."""
    await cluster.add_mail(1)
    cluster.node.archive_holds.record_read(SHARD, cluster.replica.applied_index)
    split = ManualSplit(cluster, slot=MIDDLE)
    await split.begin()
    await split.commit()
    split.publish()
    await split.find_leader(split.child)
    [account] = choose_names(1, range(MIDDLE, SLOTS))
    await cluster.add_mail(1, account=account)
    base, last = cluster.store().log_range(split.child)
    cluster.advance_clock(25 * HOUR_MS)
    await purge(cluster)
    assert cluster.store().log_range(split.child)[0] == base
    cluster.node.archive_holds.record_read(split.child, last)
    await purge(cluster)
    assert cluster.store().log_range(split.child)[0] == last
