"""Tests of `restore account --from-copy`, and of what `unsafe drop-copies` says about a copy."""

from __future__ import annotations

import asyncio
import shutil
import tracemalloc
from dataclasses import replace
from email.utils import formatdate
from random import Random

import pytest

from cold_cluster import ColdCluster
from filtered_mail import run_filtering_gateway
from mailraft.accounts.copy import messages as copied_messages
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.queue.entries import EntryRef, build_entry
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import DeleteDocument, MailboxRole, NewMessage, PutDocument
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.from_copies import restore_from_copy
from mailraft.cluster.ops.recovery import ForcedRecovery
from mailraft.cluster.process import compose
from mailraft.node.cold.access import ColdOptions
from mailraft.node.common.interfaces import Configuration, replica_id
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.errors import StoreLockedError
from mailraft.node.engine.store import NodeStore
from mailraft.wire import errors, feature_levels
from mailraft.wire.slots import SLOTS
from recovered_site import RecoveredSite, build_message, hash_files
from sending_site import ANN, TOMORROW_MS, SendingSite, list_states
from splitting import MIDDLE, ManualSplit, choose_names

pytestmark = pytest.mark.slow

QUICK_ELECTIONS = RaftSettings(heartbeat_s=0.01).scale_timeouts(0.1)

NODE_SETTINGS = """
node = 1
data_dir = "node"
listen_address = "127.0.0.1:7400"
map_file = "map.json"
insecure = true
"""


@pytest.fixture(autouse=True)
def _skip_lease_wait(monkeypatch):
    """Let the only node lead at once after a restart, because no other one can hold a lease."""
    monkeypatch.setattr("mailraft.node.server.read_promise_bound_s", lambda _: 0.0)


@pytest.fixture
async def site(tmp_path):
    """Yield a site on which alice has the message "old"."""
    async with RecoveredSite(tmp_path, consensus=QUICK_ELECTIONS) as site:
        await site.client.create_account("alice")
        [site.old_id] = await site.deliver("alice", "old")
        yield site


async def test_lost_mail_is_previewed_and_restored_once(site):
    """Surviving UIDs stay, the copy is not modified, and `drop-copies` follows the progress."""
    await site.cut()
    await site.deliver("alice", "lost 1", "lost 2")
    old = await site.save()
    await site.recover()
    await site.deliver("alice", "new")
    kept = site.keep(old)
    before = await site.list_uids("alice")
    [found] = await site.check_copies()
    assert (found["state"], found["missing"]) == ("missing", {"alice": 2})
    files = hash_files(old) | hash_files(kept)
    preview = await site.restore(old, "--all --dry-run")
    assert "INBOX: 2 messages\n  lost 1\n  lost 2\n" in preview
    assert await site.list_uids("alice") == before
    assert "appended=2" in await site.restore(kept)
    for copy in (old, kept, site.data_dir(1)):
        assert "appended=0" in await site.restore(copy, "alice")
    assert hash_files(old) | hash_files(kept) == files
    assert await site.list_mail("alice") == {"INBOX": ["lost 1", "lost 2", "new", "old"]}
    assert before["INBOX"].items() <= (await site.list_uids("alice"))["INBOX"].items()
    [found] = await site.check_copies()
    assert found["state"] == "none"
    output = (await site.run("unsafe drop-copies --dry-run")).output
    assert "flags, moves and deletions of messages were not compared" in output


async def lose(site, *subjects):
    """Let a recovery lose some deliveries to alice, and return the directory that has them."""
    await site.cut()
    await site.deliver("alice", *subjects)
    old = await site.save()
    await site.recover()
    return old


async def test_entries_that_were_not_applied_are_restored(site):
    """A follower has acknowledged them. They create an account, and change and delete rows."""
    await site.cut()
    behind = await site.save()
    await site.client.create_account("bob")
    await site.deliver("bob", "for bob")
    lost, gone = await site.deliver("alice", "lost", "gone")
    await site.client.expunge_messages("alice", [gone])
    work = await site.client.create_mailbox("alice", "Work")
    await site.client.move_messages("alice", [lost], work.id, source="INBOX")
    site.extend_log(behind, await site.save())
    await site.recover()
    site.keep(behind)
    [found] = await site.check_copies()
    assert found["missing"] == {"alice": 1, "bob": 1}
    await site.restore(behind)
    assert await site.list_mail("alice") == {"INBOX": ["old"], "Work": ["lost"]}
    assert await site.list_mail("bob") == {"INBOX": ["for bob"]}


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
async def test_replicas_are_restored_in_any_order(site, order):
    """The first is behind the survivor. A message that the old site has deleted is not needed."""
    copies = [await site.save()]
    await site.deliver("alice", "survivor")
    await site.cut()
    await site.client.create_account("bob")
    await site.deliver("bob", "first")
    _, gone = await site.deliver("alice", "twice", "gone")
    copies.append(await site.save())
    await site.deliver("bob", "second")
    await site.deliver("alice", "twice")
    await site.client.expunge_messages("alice", [gone, site.old_id])
    copies.append(await site.save())
    await site.recover()
    for number in order:
        await site.restore(copies[number])
    # A restore deletes nothing, so "gone" stays if it was restored before its deletion was seen.
    expected = ["gone"] * (order[0] == 0) + ["old", "survivor", "twice", "twice"]
    assert await site.list_mail("alice") == {"INBOX": expected}
    assert await site.list_mail("bob") == {"INBOX": ["first", "second"]}


async def test_a_message_that_the_old_site_has_undeleted_is_restored(site):
    """The replica that is behind has it as expunged."""
    await site.cut()
    ids = await site.deliver("alice", "lost")
    await site.client.expunge_messages("alice", ids)
    behind = await site.save()
    await site.client.undelete_messages("alice", ids)
    ahead = await site.save()
    await site.recover()
    for copy in (behind, ahead):
        await site.restore(copy)
    assert await site.list_mail("alice") == {"INBOX": ["lost", "old"]}


@pytest.mark.parametrize("is_backup_first", [True, False])
async def test_a_backup_and_a_copy_restore_the_same_mail_once(site, tmp_path, is_backup_first):
    """Neither brings back what the user has purged, whether it survived or was restored."""
    await site.cut()
    await site.client.create_account("bob")
    await site.deliver("bob", "for bob")
    await site.deliver("alice", "lost", "purged")
    async with site.open_target() as target:
        await create(target.nodes, DirectoryStore(tmp_path / "store", create=True))
    old = await site.save()
    await site.recover()
    await site.purge("alice", "old")
    sources = [f"--store {tmp_path / 'store'}", f"--from-copy {old}"]
    first, second = sources if is_backup_first else reversed(sources)
    await site.run(f"restore account --all --before-recovery {first}")
    await site.purge("alice", "purged")
    for accounts in ("--all", "alice", "bob"):
        await site.run(f"restore account {accounts} --before-recovery {second}")
    assert await site.list_mail("alice") == {"INBOX": ["lost"]}
    assert await site.list_mail("bob") == {"INBOX": ["for bob"]}


async def test_later_deletions_and_moves_are_not_undone(site):
    """This holds for messages, mailboxes and documents, before and after the first restore."""
    client = site.client
    moved, flagged = await site.deliver("alice", "moved", "flagged")
    archive = await client.create_mailbox("alice", "Archive")
    empty = await client.create_mailbox("alice", "Empty")
    await client.write_documents("alice", [PutDocument("notes/old")])
    await site.cut()
    await site.client.modify_keywords("alice", [site.old_id, moved, flagged], add=["$flagged"])
    await site.client.write_documents("alice", [PutDocument("notes/lost")])
    await site.client.create_mailbox("alice", "Lost")
    await site.deliver("alice", "lost")
    old = await site.save()
    await site.recover()
    client = site.client
    await site.purge("alice", "old")
    await client.move_messages("alice", [moved], archive.id, source="INBOX")
    await client.delete_mailbox("alice", empty.id)
    await client.write_documents("alice", [DeleteDocument("notes/old")])
    await site.restore(old)
    mail = {"INBOX": ["flagged", "lost"], "Archive": ["moved"], "Lost": []}
    assert await site.list_mail("alice") == mail
    assert (await client.get_message("alice", flagged)).keywords == ["$flagged"]
    assert [e.name async for e in client.list_documents("alice", "notes/")] == ["notes/lost"]
    await site.purge("alice", "lost")
    [lost] = [each for each in await client.list_mailboxes("alice") if each.name == "Lost"]
    await client.delete_mailbox("alice", lost.id)
    await client.write_documents("alice", [DeleteDocument("notes/lost")])
    await site.restore(old)
    assert await site.list_mail("alice") == {"INBOX": ["flagged"], "Archive": ["moved"]}
    assert not [each async for each in client.list_documents("alice", "notes/")]
    site.keep(old)
    assert [each["state"] for each in await site.check_copies()] == ["none"]


async def test_both_sites_have_given_one_uid_to_different_messages(site):
    """The survivor had entries that were not committed, and the old majority has replaced them."""
    await site.cut()
    await site.deliver("alice", "distant", "purged")
    tail = await site.save()
    await site.rewind()
    await site.deliver("alice", "near 1", "near 2")
    old = await site.save()
    await site.recover(tail=tail)
    await site.purge("alice", "purged")
    for copy in (old, tail):
        await site.restore(copy)
    uids = (await site.list_uids("alice"))["INBOX"]
    assert list(uids.values()) == ["old", "distant", "near 1", "near 2"]
    assert (uids[1], uids[2]) == ("old", "distant")


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_delivery_that_the_mta_repeats_is_stored_once(site, tmp_path, has_backup):
    """The retry may come before or after the restore, and may have other trace fields."""

    def build_received(subject):
        return f"Received: by mx; {date}\r\n".encode() + build_message(subject)

    async def send(subject, *accounts):
        async with run_filtering_gateway(site.addresses["node"]) as gateway:
            to = [f"{each}@example.org" for each in accounts]
            replies = await gateway.send(build_received(subject), *to)
        assert all(each.startswith("250") for each in replies), replies

    date = formatdate()
    await site.client.create_account("bob")
    await site.cut()
    await site.deliver("alice", "same bytes")
    await send("before", "alice", "bob")
    await send("after", "alice")
    source = f"--from-copy {await site.save()}"
    if has_backup:
        source = f"--store {tmp_path / 'store'}"
        async with site.open_target() as target:
            await create(target.nodes, DirectoryStore(tmp_path / "store", create=True))
    await site.recover()
    await site.deliver("alice", "same bytes")
    await send("before", "alice")
    await site.run(f"restore account --all --before-recovery {source}")
    await send("after", "alice")
    assert await site.list_mail("alice") == {"INBOX": ["after", "before", "old", "same bytes"]}
    assert await site.list_mail("bob") == {"INBOX": ["before"]}


async def test_mail_follows_a_renamed_mailbox_and_avoids_a_recreated_one(site):
    """The newer mailbox may be shared with other people."""
    ids = {}
    for name, parent, role in (
        ("Renamed", "", MailboxRole.NONE),
        ("Recreated", "", MailboxRole.TRASH),
        ("Child", "Recreated", MailboxRole.NONE),
    ):
        options = {"parent_id": ids.get(parent, ""), "role": role}
        ids[name] = (await site.client.create_mailbox("alice", name, **options)).id
        await site.client.append("alice", [NewMessage(build_message("survivor"))], ids[name])
    await site.cut()
    ids["Lost"] = (await site.client.create_mailbox("alice", "Lost", parent_id=ids["Renamed"])).id
    for name, mailbox_id in ids.items():
        await site.client.append("alice", [NewMessage(build_message(name))], mailbox_id)
    old = await site.save()
    await site.recover()
    await site.client.update_mailbox("alice", ids["Renamed"], name="New")
    for name in ("Child", "Recreated"):
        await site.client.delete_mailbox("alice", ids[name], force=True)
    await site.client.create_mailbox("alice", "Recreated")
    assert "New: 1 messages\n  Renamed\nNew/Lost: 1" in await site.restore(old, "--all --dry-run")
    assert "its lost mail is in 'Recreated (restored)'" in await site.restore(old)
    await site.restore(old)
    assert await site.list_mail("alice") == {
        "INBOX": ["old"],
        "New": ["Renamed", "survivor"],
        "Recreated": [],
        "Recreated (restored)": ["Recreated"],
        "Recreated (restored)/Child": ["Child"],
        "New/Lost": ["Lost"],
    }
    # The Trash might expire the restored mail.
    restored = await site.client.find_mailbox("alice", "Recreated (restored)")
    assert restored.role == int(MailboxRole.NONE)


async def test_an_account_without_a_successor_is_named_and_gets_no_mail(site):
    """Only an account that has lost mail is a failure. `--into` then restores just that mail."""
    for name in ("deleted", "reused", "idle", "bob"):
        await site.client.create_account(name)
        await site.deliver(name, "old")
    await site.cut()
    await site.client.create_account("both")
    for name in ("alice", "deleted", "reused", "both"):
        await site.deliver(name, "lost")
    await rename_account(site.client, "bob", "rob")
    old = await site.save()
    await site.recover()
    await site.purge("alice", "old")
    await rename_account(site.client, "alice", "anna")
    for name in ("deleted", "reused", "idle"):
        await site.client.delete_account(name, force=True)
    for name in ("reused", "both"):
        await site.client.create_account(name)
    output = await site.restore(old, status=1)
    failed = {line.partition(":")[0] for line in output.splitlines() if "were not restored" in line}
    assert failed == {"alice", "deleted", "reused", "both", "rob"}
    assert "--into anna" in output
    assert "intact" not in output
    assert "idle" not in output
    for name, reason in (("both", "it has been created again"), ("rob", "the recovery has lost")):
        assert f"{name}: 1 messages were not restored, because {reason}" in output
    assert output.count("--into ACCOUNT") == 4
    await site.restore(old, "reused", status=1)
    assert "not found" in await site.restore(old, "nobody", status=1)
    for name in ("reused", "both"):
        assert await site.list_mail(name) == {"INBOX": []}
    names = {each.account_id async for each in site.client.list_accounts()}
    assert names == {"anna", "bob", "both", "reused"}
    await site.restore(old, "alice --into anna")
    assert await site.list_mail("anna") == {"INBOX": ["lost"]}
    assert "no mail is missing" in await site.restore(old, "alice")
    await site.restore(old, "reused --into reused")
    assert "no mail is missing" in await site.restore(old, "reused")
    site.keep(old)
    [found] = await site.check_copies()
    assert found["missing"].keys() == {"deleted", "both", "rob"}
    assert "restore it with --into" in (await site.run("unsafe drop-copies --dry-run")).stderr


async def test_drop_copies_names_the_nodes_that_did_not_respond(site, monkeypatch):
    """They are the ones that may have copies."""
    make_plan = ForcedRecovery.make_plan

    async def make_plan_with_silent_node(self):
        return replace(await make_plan(self), unreachable=[1])

    monkeypatch.setattr(ForcedRecovery, "make_plan", make_plan_with_silent_node)
    assert "n1 did not respond" in (await site.run("unsafe drop-copies --dry-run")).output


async def test_a_restored_account_stays_deleted(site):
    """It had existed only at the old site."""
    await site.cut()
    await site.client.create_account("bob")
    await site.deliver("bob", "lost")
    old = await site.save()
    await site.recover()
    await site.restore(old)
    await site.client.delete_account("bob", force=True)
    assert "deleted or renamed since" in await site.restore(old, status=1)
    with pytest.raises(errors.AccountNotFoundError):
        await site.client.get_account("bob")


async def test_outgoing_mail_is_named_and_not_sent(site):
    """A mail that the new site has sent is not named, although the old site was still trying."""

    def build_changes(entry_id, **attributes):
        ref = EntryRef("alice", "", "smtp", entry_id)
        return [build_entry(ref, attributes, 1), PutDocument(ref.get_chunk_name(0), b"x")]

    async def list_queue():
        return [each.name async for each in site.connect().list_documents("alice", "queue/")]

    sent = build_changes("sent", recipient="sent@example.com")
    await site.client.write_documents("alice", sent)
    await site.cut()
    await site.client.write_documents("alice", sent[:1])
    redirect = build_changes("redirect", recipient="r@example.com", return_path="a@example.com")
    await site.client.write_documents("alice", redirect)
    old = await site.save()
    await site.recover()
    await site.client.write_documents("alice", [DeleteDocument(each.name) for each in sent])
    output = await site.restore(old)
    assert "not sent: queue/smtp/redirect to r@example.com, which is the only copy" in output
    assert "sent@example.com" not in output
    assert not await list_queue()
    site.keep(old)
    assert [each["queued"] for each in await site.check_copies()] == [1]
    output = await site.restore(old, "--all --requeue")
    assert output.count("requeued=1") == 2
    assert await list_queue() == [each.name for each in redirect]
    assert [each["queued"] for each in await site.check_copies()] == [0]
    await site.client.write_documents("alice", [DeleteDocument(each.name) for each in redirect])
    await site.restore(old, "--all --requeue")
    assert not await list_queue()


async def test_scheduled_mail_is_not_sent(site):
    """A submission that the old site has cancelled is cancelled again."""
    await site.client.create_account(ANN)
    cancelled = await SendingSite(site.client).send(send_time_ms=TOMORROW_MS)
    await site.cut()
    await SendingSite(site.client).cancel(cancelled.id)
    lost = await SendingSite(site.client).send(send_time_ms=TOMORROW_MS)
    old = await site.save()
    await site.recover()
    output = await site.restore(old)
    assert "1 scheduled mails will not be sent" in output
    assert f"not sent: queue/submit/{lost.id}" in output
    sending = SendingSite(site.connect())
    assert not [each for each in await sending.list_queue() if lost.id in each.name]
    states = [list_states(await sending.get(submission_id=e.id))[0] for e in (cancelled, lost)]
    assert states == ["CANCELLED", "UNKNOWN"]


async def test_cold_bodies_come_from_the_bucket_or_from_the_cluster(site, tmp_path, monkeypatch):
    """All bodies are cold in the copy. The cluster has that of a survivor and of its duplicate."""
    await site.cut()
    await site.deliver("alice", "lost")
    work = await site.client.create_mailbox("alice", "Work")
    await site.client.copy_messages("alice", [site.old_id], work.id, duplicate=True)
    old = await site.save()
    cold = ColdCluster(tmp_path / "cold", data_dir=old)
    cold.map.cluster_id = site.map.cluster_id
    async with cold:
        await cold.move_all()
        assert not cold.list_local_bodies()
    await site.recover()
    assert (await site.restore(old, "--all --dry-run", status=1)).count("in cold storage") == 1
    output = await site.restore(old, status=1)
    assert "1 messages or accounts could not be restored" in output
    assert "is in cold storage; to read it, add --node-config" in output
    assert await site.list_mail("alice") == {"INBOX": ["old"], "Work": ["old"]}
    settings = tmp_path / "node.toml"
    settings.write_text(NODE_SETTINGS)
    options = ColdOptions(cold.bucket.url, cold.key_file, open_bucket=lambda: cold.bucket)
    monkeypatch.setattr(compose, "build_cold_options", lambda _: options)
    with monkeypatch.context() as patch:
        for name in list(cold.objects):
            patch.delitem(cold.objects, name)
        output = await site.restore(old, f"--all --node-config {settings}", status=1)
        assert "cannot be read" in output
    await site.restore(old, f"--all --node-config {settings}")
    assert await site.list_mail("alice") == {"INBOX": ["lost", "old"], "Work": ["old"]}


@pytest.mark.running_tasks("housekeeper")
@pytest.mark.parametrize("where", ["old site", "old log", "new site"])
async def test_a_split_changes_nothing(site, where):
    """Accounts of both halves get their mail, even if the split is among the unapplied entries."""
    names = [*choose_names(1, range(MIDDLE)), *choose_names(1, range(MIDDLE, SLOTS))]
    for name in names:
        await site.client.create_account(name)
        await site.deliver(name, "old")
    await site.cut()
    behind = await site.save()
    for name in names:
        await site.deliver(name, "lost")
    if where != "new site":
        await ManualSplit(site).run()
    old = await site.save()
    if where == "old log":
        site.extend_log(behind, old)
        old = behind
    await site.recover()
    if where == "new site":
        await ManualSplit(site).run()
    for name in names:
        await site.purge(name, "old")
    site.keep(old)
    assert [each["missing"] for each in await site.check_copies()] == [dict.fromkeys(names, 1)]
    assert "another node" not in await site.restore(old)
    for name in names:
        assert await site.list_mail(name) == {"INBOX": ["lost"]}


async def test_two_recoveries(site):
    """The second one also loses what the first restore has written."""
    await site.cut()
    await site.client.create_account("bob")
    await site.deliver("bob", "first")
    await site.deliver("alice", "first")
    first = await site.save()
    await site.recover()
    await site.deliver("alice", "between")
    await site.cut()
    await site.restore(first)
    await site.deliver("alice", "second")
    await site.deliver("bob", "second")
    second = await site.save()
    await site.recover()
    await site.purge("alice", "old", "between")
    for copy in (second, first, second):
        await site.restore(copy)
    for name in ("alice", "bob"):
        assert await site.list_mail(name) == {"INBOX": ["first", "second"]}


async def test_a_recovery_without_divergence_points(site, monkeypatch):
    """Below feature level 8, messages are compared by their contents, and the restore says so."""
    monkeypatch.setattr(feature_levels, "DIVERGENCE_POINTS", feature_levels.LEVEL + 1)
    old = await lose(site, "lost")
    await site.client.expunge_messages("alice", [site.old_id])
    assert "has not recorded which messages survived" in await site.restore(old)
    assert "has not recorded" not in await site.restore(old)
    assert await site.list_mail("alice") == {"INBOX": ["lost"]}


async def test_an_interrupted_restore_resumes(site, monkeypatch):
    """The user purges the one message that the first run has stored."""
    old = await lose(site, "lost 1", "lost 2")
    append = CopyTarget.append

    async def append_and_fail(*arguments):
        await append(*arguments)
        raise errors.UnavailableError("for a test")

    with monkeypatch.context() as patch:
        patch.setattr(copied_messages, "APPEND_MESSAGES_MAX", 1)
        patch.setattr(CopyTarget, "append", append_and_fail)
        await site.restore(old, status=3)
    await site.purge("alice", "lost 1")
    await site.restore(old)
    assert await site.list_mail("alice") == {"INBOX": ["lost 2", "old"]}


async def test_two_restores_at_once_store_each_message_once(site, monkeypatch):
    """Both have compared the account before either writes. The old node cannot start meanwhile."""
    old = await lose(site, "lost 1", "lost 2")
    append = CopyTarget.append
    arrived = []
    both = asyncio.Event()

    async def append_together(*arguments):
        arrived.append(arguments)
        if len(arrived) == 2:
            with pytest.raises(StoreLockedError):
                site.open_store(old)
            both.set()
        await both.wait()
        return await append(*arguments)

    monkeypatch.setattr(CopyTarget, "append", append_together)
    async with site.open_target() as first, site.open_target() as second:
        results = await asyncio.gather(*(restore_from_copy(old, each) for each in (first, second)))
    assert [each.failed for each in results] == [[], []]
    assert await site.list_mail("alice") == {"INBOX": ["lost 1", "lost 2", "old"]}


async def test_a_damaged_body_is_named_and_comes_from_another_copy(site):
    """The other messages are restored at once."""
    noise = Random(1).randbytes(5_000)
    await site.cut()
    await site.client.deliver(build_message("damaged") + noise, to=["alice"])
    await site.deliver("alice", "intact")
    await site.save()  # The restart moves the bodies into a blob file.
    old = await site.save()
    other = await site.save()
    await site.recover()
    for path in old.glob("db/*.blob"):
        path.write_bytes(path.read_bytes().replace(noise[-100:], bytes(100)))
    for arguments in ("--all --dry-run", "--all", "--all"):
        assert "is damaged in this copy" in await site.restore(old, arguments, status=1)
    assert await site.list_mail("alice") == {"INBOX": ["intact", "old"]}
    await site.restore(other)
    assert await site.list_mail("alice") == {"INBOX": ["damaged", "intact", "old"]}


@pytest.mark.parametrize("pattern", ["MANIFEST-*", "*.sst"])
async def test_an_unreadable_copy_is_never_reported_as_empty(site, pattern):
    """Dropping it remains possible, with a warning."""
    kept = site.keep(await lose(site, "lost"))
    for path in kept.glob(f"db-copy/{pattern}"):
        size_bytes = path.stat().st_size
        path.unlink()  # The file may be a hard link.
        path.write_bytes(Random(1).randbytes(size_bytes))
    assert "cannot be read" in await site.restore(kept, status=1)
    assert [each["state"] for each in await site.check_copies()] == ["unchecked"]
    result = await site.run("unsafe drop-copies", stdin="drop copies of n1\n")
    assert "could not be checked" in result.stdout
    assert "can lose mail; first run on its host: mailraft restore account" in result.stderr
    assert not kept.exists()


async def test_the_lost_end_of_a_write_ahead_log_is_reported(site):
    """RocksDB opens such a store without an error."""
    old = await lose(site, "lost")
    shutil.rmtree(old / "db")
    shutil.copytree(site.distant / "db", old / "db")
    assert "has lost the end of its write-ahead log" in await site.restore(old, status=1)


async def test_directories_from_which_nothing_can_be_restored(site, tmp_path):
    """Each is refused with its cause. The log of a witness may have mail, so it is a failure."""
    assert "no shard had a forced recovery" in await site.restore(await site.save(), status=1)
    await lose(site, "lost")
    NodeStore.open(tmp_path / "foreign", cluster_id="another", node=1).close()
    refusals = {
        tmp_path / "nowhere": "neither a kept copy nor",
        tmp_path / "foreign": "belongs to the cluster another",
        await site.save(): "no replica from before a forced recovery",
        site.data_dir(1): "belongs to a running node, which has no kept copies",
    }
    for directory, text in refusals.items():
        assert text in await site.restore(directory, status=2)
    witness = replica_id(1, 1, witness=True)
    with site.open_store(tmp_path / "witness") as store:
        store.create_group(1, witness, Configuration(1, (witness,)))
    output = await site.restore(tmp_path / "witness", status=1)
    assert "is a witness" in output
    assert "shard 1 must be restored from another node" in output
    site.keep(tmp_path / "witness")
    assert [each["state"] for each in await site.check_copies()] == ["unchecked"]
    assert await site.list_mail("alice") == {"INBOX": ["old"]}


async def test_memory_does_not_grow_with_the_bodies(site):
    """The unapplied log of the copy has 40 MB of mail."""
    await site.cut()
    behind = await site.save()
    rng = Random(1)
    for number in range(40):
        await site.client.deliver(
            build_message(str(number)) + rng.randbytes(1_000_000), to=["alice"]
        )
    site.extend_log(behind, await site.save())
    await site.recover()
    async with site.open_target() as target:
        tracemalloc.start()
        try:
            result = await restore_from_copy(behind, target, dry_run=True)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert [each.appended for each in result.accounts] == [40]
    assert peak_bytes < 20_000_000
