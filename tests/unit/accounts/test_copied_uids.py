"""Tests that a renamed or recreated account keeps the UIDs of its messages, and reuses none."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest

from damage_sweep import BackedUpSite, run_target
from intercepted_calls import Killed, intercept_calls, kill_at_call
from mailraft.accounts import lost_uids, uid_gaps
from mailraft.accounts.copy import messages
from mailraft.accounts.copy.mirror import AccountMirror
from mailraft.accounts.copy.source import DamagedMessageError
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.uid_gaps import UID_GAP_MIN, choose_uid_after_gap, has_uid_gap
from mailraft.client import MessageView
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.restore import restore_cluster
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.wire import feature_levels
from site_builder import InProcessSite

ANN, AMY = "ann", "amy"
# The subjects by UID, and the UIDNEXT, of each mailbox that `create_mail` leaves.
ORIGINAL = {
    "INBOX": ({2: "b", 3: "c", 5: "e", 6: "f"}, 8),
    "Work": ({1: "f", 3: "b", 4: "c", 6: "w"}, 7),
    "Emptied": ({}, 2),
}


@pytest.fixture
async def site(tmp_path):
    """Yield a node with the account ann, and an empty backup store."""
    async with run_target(tmp_path / "old") as (target, node):
        await create_mail(target.client)
        yield BackedUpSite(target, node, DirectoryStore(tmp_path / "store", create=True))


async def append(client, name, subject, mailbox="INBOX"):
    """Append a message, and return its ID."""
    [stored] = await client.append(name, [f"Subject: {subject}\r\n\r\n".encode()], mailbox)
    return stored.message_id


async def create_mail(client):
    """Create the account ann, whose UIDs have gaps, also between messages in two mailboxes."""
    await client.create_account(ANN)
    work, emptied = [await client.create_mailbox(ANN, each) for each in ("Work", "Emptied")]
    ids = {each: await append(client, ANN, each) for each in "abcdefg"}
    for each in "fabcd":
        await client.update_memberships(ANN, [ids[each]], add=[work.id])
    await append(client, ANN, "w", work.id)
    ids["x"] = await append(client, ANN, "x", emptied.id)
    await client.expunge_messages(ANN, [ids[each] for each in "adgx"])


async def read_uids(client, name):
    """Return the subjects by UID, and the UIDNEXT, of each mailbox."""
    found = {}
    for mailbox in await client.list_mailboxes(name):
        subjects = {}
        async for each in client.iter_messages(name, mailbox.id, view=MessageView.ENVELOPE):
            [uid] = [item.uid for item in each.memberships if item.mailbox_id == mailbox.id]
            subjects[uid] = each.derived.envelope.subject
        found[mailbox.name] = subjects, mailbox.uid_next
    return found


async def open_mirror(client):
    """Return a new mirror from ann to amy."""
    return AccountMirror(client, ANN, await client.get_account(AMY))


@pytest.mark.parametrize("level", [feature_levels.UNIQUE_IDS - 1, feature_levels.LEVEL])
async def test_a_rename_keeps_uids_and_uidnext(tmp_path, level):
    """The UIDVALIDITY changes all the same."""
    async with InProcessSite(tmp_path, feature_level=level) as site:
        client = site.connect()
        await create_mail(client)
        assert await read_uids(client, ANN) == ORIGINAL
        inbox = await client.get_mailbox(ANN, "INBOX")
        await rename_account(client, ANN, AMY)
        assert await read_uids(client, AMY) == ORIGINAL
        assert (await client.get_mailbox(AMY, "INBOX")).uid_validity > inbox.uid_validity


async def test_uidnext_is_raised_only_where_an_append_cannot_skip(site):
    """That is before a message that already has a copy, and at the end of a mailbox."""
    await site.client.create_account(AMY)
    raised = []

    async def record(request):
        if type(request).__name__ == "UpdateMailboxRequest" and request.mailbox.uid_next:
            raised.append(request.mailbox.uid_next)

    with await open_mirror(site.client) as mirror, intercept_calls(record):
        await mirror.catch_up()
    assert raised == [8, 3, 2]


@pytest.mark.slow
async def test_a_killed_mirror_keeps_uids(site, monkeypatch):
    """Wherever the first run is killed, the second gives each message the UID of its original."""
    monkeypatch.setattr(messages, "APPEND_MESSAGES_MAX", 2)
    client = site.client
    for number in itertools.count(1):
        await client.create_account(AMY)
        with await open_mirror(client) as mirror:
            try:
                with kill_at_call(number, after=True):
                    await mirror.catch_up()
            except Killed:
                pass
            else:
                break
        with await open_mirror(client) as mirror:
            await mirror.catch_up()
        assert await read_uids(client, AMY) == ORIGINAL
        await client.delete_account(AMY, force=True)


async def test_a_resumed_mirror_follows_a_new_uid(site):
    """The last message of a mailbox has left it and returned, which does not change the order."""
    client = site.client
    await client.create_account(AMY)
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    last = (await client.list_messages(ANN)).messages[-1]
    await client.update_memberships(ANN, [last.id], remove=["INBOX"])
    await client.update_memberships(ANN, [last.id], add=["INBOX"])
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    assert (await read_uids(client, AMY))["INBOX"] == ({2: "b", 3: "c", 5: "e", 8: "f"}, 9)


async def test_a_delivery_to_the_target_takes_a_uid(site):
    """The copies follow it under other UIDs, and the other mailboxes are not affected."""
    client = site.client
    await client.create_account(AMY)
    pending = ["one", "two"]

    async def deliver(request):
        while type(request).__name__ == "AppendMessagesRequest" and pending:
            await append(client, AMY, pending.pop(0))

    with await open_mirror(client) as mirror, intercept_calls(deliver):
        await mirror.catch_up()
    inbox = dict(enumerate(["one", "two", *"bcef"], 1)), 7
    assert await read_uids(client, AMY) == ORIGINAL | {"INBOX": inbox}


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_recreated_account_keeps_uids_and_leaves_a_gap(site, tmp_path, is_moved):
    """Clients may know UIDs that were assigned after the backup. A repetition changes nothing."""
    await site.back_up()
    await site.client.delete_account(ANN, force=True)
    async with run_target(tmp_path / "new") as (new, _):
        results = []
        for _ in range(2):
            if is_moved:
                await restore_cluster(site.store, site.cluster_id, new)
            else:
                await site.restore(ANN)
            results.append(await read_uids(new.client if is_moved else site.client, ANN))
    assert results[0] == results[1]
    for name, (subjects, uid_next) in ORIGINAL.items():
        assert results[0][name][0] == subjects
        assert results[0][name][1] >= uid_next + UID_GAP_MIN


async def test_a_restore_records_the_uids_that_a_mailbox_may_lack(site):
    """While it is unfinished, or has skipped a damaged message, that is every UID."""
    await site.back_up()
    await site.client.delete_account(ANN, force=True)

    async def read_lost():
        ranges = await lost_uids.read_ranges(site.client, ANN)
        mailboxes = await site.client.list_mailboxes(ANN)
        return {each.name: ranges[each.uid_validity] for each in mailboxes}

    async def kill(request):
        if type(request).__name__ == "AppendMessagesRequest":
            raise Killed

    with pytest.raises(Killed), intercept_calls(None, kill):
        await site.restore(ANN)
    assert await read_lost() == dict.fromkeys(ORIGINAL, range(1, 2**32))
    damage = DamagedMessageError("lost")
    with mock.patch.object(BackupSnapshotSource, "read_body", side_effect=damage):
        await site.restore(ANN, accept_partial=True)
    assert await read_lost() == dict.fromkeys(ORIGINAL, range(1, 2**32))
    await site.restore(ANN)
    found = await read_uids(site.client, ANN)
    expected = {name: range(ORIGINAL[name][1], found[name][1]) for name in ORIGINAL}
    assert await read_lost() == expected
    await append(site.client, ANN, "new")
    await site.restore(ANN)
    assert await read_lost() == expected


async def test_a_mailbox_with_newer_mail_does_not_keep_uids(site):
    """A client that recognized the restored messages would never fetch the one with UID 1."""
    await site.back_up()
    await site.client.delete_account(ANN, force=True)
    await site.client.create_account(ANN)
    await append(site.client, ANN, "new")
    await site.restore(ANN)
    found = await read_uids(site.client, ANN)
    assert found["INBOX"] == (dict(enumerate(["new", *"bcef"], 1)), 6)
    assert found["Work"][0] == ORIGINAL["Work"][0]


def test_a_later_gap_is_larger_and_leaves_uids(monkeypatch):
    """A second recovery from one state continues above the first."""
    monkeypatch.setattr(uid_gaps.time, "time", lambda: 0.0)
    assert choose_uid_after_gap(7) == 7 + UID_GAP_MIN
    monkeypatch.setattr(uid_gaps.time, "time", lambda: 60.0)
    assert choose_uid_after_gap(7) == 7 + UID_GAP_MIN + 6_000
    assert choose_uid_after_gap(2**32 - 11) == 2**32 - 6
    assert has_uid_gap(2**32 - 11, 2**32 - 6)
    assert has_uid_gap(7, 7 + UID_GAP_MIN)
    assert not has_uid_gap(7, 6 + UID_GAP_MIN)
