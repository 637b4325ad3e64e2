"""Tests of restoring single folders, accounts above their quota, and accounts that are in use."""

from __future__ import annotations

import os
import random
from datetime import UTC, datetime, timedelta

import pytest

from imap_gateway import run_single_node
from intercepted_calls import Killed, intercept_calls, kill_at_call
from mailraft.accounts.copy import messages
from mailraft.accounts.expiry import list_expiry, set_expiry
from mailraft.client import AsyncClient, NewMessage
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import RestoreTarget, restore_account
from mailraft.cluster.backup.restoring.snapshot_source import MailboxAbsentAtTimeError
from mailraft.wire.credentials import Insecure
from managesieve_client import PASSWORD_HASH
from random_user import RandomUser, read_contents
from threaded_mail import read_threads, store_unlinked_thread

SEEDS = range(int(os.environ.get("MAILRAFT_MIRROR_SEEDS", "1")))


@pytest.fixture
async def client(tmp_path):
    """Yield a client of a node with the account anna."""
    async with (
        run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await client.create_account("anna")
        yield client


@pytest.fixture
async def back_up(client, tmp_path):
    """Yield a function that makes a backup, and returns a function that restores anna from it."""
    store = DirectoryStore(tmp_path / "store", create=True)
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:

        async def run():
            await create(nodes, store)
            target = RestoreTarget(client, nodes)
            return lambda **options: restore_account(
                store, nodes.map.cluster_id, target, "anna", **options
            )

        yield run


async def append(client, mailbox_id, *subjects):
    """Append a message for each subject, and return their ids."""
    raws = [f"Subject: {each}\r\n\r\n".encode() for each in subjects]
    return [each.message_id for each in await client.append("anna", raws, mailbox_id)]


async def read_subjects(client, account="anna"):
    """Return the subjects of each mailbox in UID order, by path."""
    mailboxes, _ = await read_contents(client, account)
    return {
        path: [raw.split()[1].decode() for raw, *_ in listed]
        for path, (_, listed) in mailboxes.items()
    }


async def test_one_folder(client, back_up):
    """A folder returns with its subfolders and in its order, and nothing else changes."""
    work = await client.create_mailbox("anna", "Work")
    projects = await client.create_mailbox("anna", "Projects", parent_id=work.id)
    old = await client.create_mailbox("anna", "Old", parent_id=projects.id)
    [first, lost] = await append(client, "INBOX", "c", "lost")
    await append(client, work.id, "parent")
    [moved, _] = await append(client, projects.id, "a", "b")
    await client.move_messages("anna", [first], projects.id, source="INBOX")
    await append(client, old.id, "d")
    restore = await back_up()
    await client.move_messages("anna", [moved], "INBOX", source=projects.id)
    await client.expunge_messages("anna", [lost])
    for each in (old, projects, work):
        await client.delete_mailbox("anna", each.id, force=True)
    await append(client, "INBOX", "new")

    preview = (await restore(mailbox="Work/Projects", dry_run=True)).preview
    assert [(each.mailbox, each.subjects) for each in preview] == [
        ("Work/Projects", ["a", "b", "c"]),
        ("Work/Projects/Old", ["d"]),
    ]
    assert await read_subjects(client) == {"INBOX": ["a", "new"]}
    for appended in (3, 0):
        assert (await restore(mailbox="Work/Projects")).appended == appended
        assert await read_subjects(client) == {
            "INBOX": ["a", "new"],
            "Work": [],
            "Work/Projects": ["a", "b", "c"],
            "Work/Projects/Old": ["d"],
        }
    with pytest.raises(MailboxAbsentAtTimeError, match="did you mean 'Work'"):
        await restore(mailbox="Wrk")


async def test_an_account_above_its_quota(client, back_up):
    """All mail returns, also into another account, and the quotas stay as they were."""
    await append(client, "INBOX", "a", "b", "c")
    await client.update_account("anna", max_bytes=20, max_messages=1)
    restore = await back_up()
    await client.delete_account("anna", force=True)
    await client.create_account("bob", max_messages=1)
    for name in ("anna", "bob"):
        await restore(into=name)
        account = await client.get_account(name)
        assert (account.usage.messages, account.quota.max_messages) == (3, 1)


async def test_changes_during_a_restore_in_place(client, back_up):
    """New mail and new folders are kept, even if a deleted folder makes the restore start over."""
    work = await client.create_mailbox("anna", "Work")
    ids = await append(client, work.id, "a", "b")
    restore = await back_up()
    await client.expunge_messages("anna", ids)
    await append(client, "INBOX", "later")
    pending = [work.id]

    async def interfere(request):
        if type(request).__name__ == "AppendMessagesRequest" and pending:
            await client.delete_mailbox("anna", pending.pop())
            await client.create_mailbox("anna", "New")
            await append(client, "INBOX", "meanwhile")

    with intercept_calls(interfere):
        await restore()
    assert await read_subjects(client) == {"INBOX": ["meanwhile"], "New": [], "Work": ["a", "b"]}


async def test_mail_that_arrives_while_the_backup_is_read(client, back_up):
    """A restore in place keeps the mail that is delivered right after its first call."""
    restore, pending = await back_up(), ["meanwhile"]

    async def deliver(_):
        if pending:
            await append(client, "INBOX", pending.pop())

    with intercept_calls(None, deliver):
        await restore()
    assert await read_subjects(client) == {"INBOX": ["meanwhile"]}


async def test_a_folder_that_is_moved_during_a_restore(client, back_up):
    """The restore starts over if the user puts the future parent of a folder below that folder."""
    parent = await client.create_mailbox("anna", "Parent")
    child = await client.create_mailbox("anna", "Child", parent_id=parent.id)
    restore, pending = await back_up(), [child.id]
    await client.update_mailbox("anna", child.id, parent_id="")

    async def interfere(request):
        if type(request).__name__ == "UpdateMailboxRequest" and pending:
            await client.update_mailbox("anna", parent.id, parent_id=pending.pop())

    with intercept_calls(interfere):
        await restore()
    assert list(await read_subjects(client)) == ["INBOX", "Parent", "Parent/Child"]


@pytest.mark.slow
async def test_a_killed_restore_completes_the_passwords(client, back_up):
    """An account that a killed restore has created gets its remaining passwords."""
    for name in ("phone", "laptop"):
        await client.set_password("anna", PASSWORD_HASH, name=name)
    restore = await back_up()
    await client.delete_account("anna")

    async def kill(request):
        if type(request).__name__ == "SetPasswordRequest":
            raise Killed

    with pytest.raises(Killed), intercept_calls(None, kill):
        await restore()
    await restore()
    assert len(await client.list_passwords("anna")) == 2
    assert not (await client.get_account("anna")).attributes


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", SEEDS)
async def test_random_accounts_and_kills(client, back_up, monkeypatch, seed):
    """Repeated restores converge on the backup, and in a new account also on its order."""
    monkeypatch.setattr(messages, "APPEND_MESSAGES_MAX", 2)
    rng = random.Random(seed)
    user = RandomUser(client, "anna", rng)
    for _ in range(40):
        await user.act()
    expected, restore = await read_contents(client, "anna"), await back_up()

    async def restore_with_kills(**options):
        for number in range(6, 1_000, 4):
            try:
                with kill_at_call(number + rng.randrange(4), after=rng.random() < 0.5):
                    return await restore(**options)
            except Killed:
                continue
        raise AssertionError("the restore never completed")

    def ignore_order(contents):
        return {
            path: (properties, sorted((*each[:3], sorted(each[3].items())) for each in listed))
            for path, (properties, listed) in contents[0].items()
        }, contents[1]

    await restore_with_kills(into="bob")
    assert await read_contents(client, "bob") == expected
    for _ in range(30):
        await user.act()

    async def interfere(_):
        if rng.random() < 0.1:
            await user.act()

    # A restore must also get through while the user changes the target.
    with intercept_calls(interfere):
        await restore(keep_new=seed % 2 == 1)
    await restore_with_kills()
    assert ignore_order(await read_contents(client, "anna")) == ignore_order(expected)


async def test_a_restore_turns_no_expiry_on(client, back_up):
    """Ages return only with a whole account, and the dry run has the same notes on them."""

    async def read_ages(account):
        return {
            e.path: e.effective_ms for e in await list_expiry(client, account) if e.effective_ms
        }

    async def count_notes(**options):
        predicted = (await restore(dry_run=True, **options)).notes
        notes = [each for each in (await restore(**options)).notes if "expir" in each]
        assert notes == [each for each in predicted if "expir" in each]
        return len(notes)

    week_ms = 7 * 86_400_000
    news = await client.create_mailbox("anna", "News")
    for each in ("INBOX", news.id):
        await set_expiry(client, "anna", each, week_ms)
    await client.create_account("bob")
    await client.append("bob", [b"Subject: old\r\n\r\n"], "INBOX")
    restore = await back_up()
    await set_expiry(client, "anna", "INBOX", 0)
    await client.delete_mailbox("anna", news.id)
    assert await count_notes() == await count_notes(into="bob") == 2
    assert await read_ages("anna") == await read_ages("bob") == {}
    await client.delete_account("anna")
    assert await count_notes() == 2
    assert await read_ages("anna") == {"INBOX": week_ms, "News": week_ms}


async def test_a_restored_message_returns_to_its_thread(client, back_up):
    """A message joins the rest of its thread, although no header links them any more."""
    message_id = await store_unlinked_thread(client, "anna")
    restore = await back_up()
    await restore(into="copy")
    assert await read_threads(client, "copy") == ["ab", "x"]
    await client.expunge_messages("anna", [message_id])
    await restore()
    assert await read_threads(client, "anna") == ["ab", "x"]
    await client.create_account("partial")
    first = min((await client.list_messages("anna")).messages, key=lambda each: each.id)
    received = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=first.internal_time_ms)
    raw = await client.fetch_body("anna", first.id)
    await client.append("partial", [NewMessage(raw, internal_time=received)])
    await restore(into="partial")
    assert await read_threads(client, "partial") == ["ab", "x"]
