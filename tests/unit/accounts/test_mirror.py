"""Tests that a mirror equals its source, whatever the user does and wherever it is killed."""

from __future__ import annotations

import os
import random
from contextlib import suppress

import pytest

from imap_gateway import run_single_node
from intercepted_calls import Killed, intercept_calls, kill_at_call
from mailraft.accounts.copy import journal, messages, quota
from mailraft.accounts.copy.mirror import AccountMirror, CopySupersededError, finish_handover
from mailraft.accounts.copy.target import read_state
from mailraft.accounts.queue.entries import QueueEntry, now_ms
from mailraft.client import AsyncClient, DeleteDocument, PutDocument, errors
from random_user import RandomUser, read_contents
from threaded_mail import read_threads, store_unlinked_thread

SEEDS = range(int(os.environ.get("MAILRAFT_MIRROR_SEEDS", "2")))


@pytest.fixture
async def client(request, tmp_path):
    """Yield a client of a node with the accounts old and new, at the given feature level."""
    async with (
        run_single_node(tmp_path / "node", getattr(request, "param", None)) as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await client.create_account("old")
        await client.create_account("new")
        yield client


async def open_mirror(client):
    """Return a new mirror of the account old."""
    return AccountMirror(client, "old", await client.get_account("new"))


async def check_equal(client):
    """Assert that both accounts have the same contents, under different UIDVALIDITY values."""
    assert await read_contents(client, "new") == await read_contents(client, "old")
    old, new = [
        {(each.name, each.uid_validity) for each in await client.list_mailboxes(account)}
        for account in ("old", "new")
    ]
    assert not old & new


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", SEEDS)
async def test_random_changes_and_kills(client, monkeypatch, seed):
    """Whenever the source is still in the returned state, the target equals it."""
    monkeypatch.setattr(messages, "APPEND_MESSAGES_MAX", 2)
    monkeypatch.setattr(journal, "PAIRS_PER_DOCUMENT", 3)
    rng = random.Random(seed)
    user, rate = RandomUser(client, "old", rng), 0.0

    async def interfere(request):
        while rng.random() < rate:
            await user.act()
        if type(request).__name__ == "ListChangesRequest" and rng.random() < 0.1:
            raise errors.StateTooOldError

    for _ in range(25):
        await user.act()
    for _ in range(8):
        with await open_mirror(client) as mirror:
            for _ in range(3):
                rate = rng.choice([0, 0.1, 0.3])
                for _ in range(rng.randrange(6)):
                    await user.act()
                try:
                    number = rng.choice([rng.randint(1, 30), 10**6])
                    with kill_at_call(number, after=rng.random() < 0.5, meanwhile=interfere):
                        state = await mirror.catch_up()
                except Killed:
                    if rng.random() < 0.7:
                        break
                else:
                    if state == await read_state(client, "old"):
                        await check_equal(client)
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    await check_equal(client)


async def test_objects_that_the_change_feed_omits(client):
    """A message and a document that are created and destroyed between two passes do not remain."""
    await client.append("old", [b"Subject: kept\r\n\r\n"])
    ids = []

    async def create(request):
        if type(request).__name__ == "ListMailboxesRequest" and not ids:
            ids.append((await client.append("old", [b"Subject: draft\r\n\r\n"]))[0].message_id)
            await client.write_documents("old", [PutDocument("webmail/draft")])

    with await open_mirror(client) as mirror:
        with intercept_calls(create):
            await mirror.catch_up()
        await check_equal(client)
        await client.expunge_messages("old", ids)
        await client.write_documents("old", [DeleteDocument("webmail/draft")])
        await mirror.catch_up()
    await check_equal(client)


async def test_reused_and_swapped_names(client):
    """A name can be deleted and created again, and two mailboxes can swap names and places."""
    work, first = [await client.create_mailbox("old", each) for each in ("Work", "A")]
    second = await client.create_mailbox("old", "B", parent_id=first.id)
    for each in (work, first, second):
        await client.append("old", [f"Subject: {each.name}\r\n\r\n".encode()], each.id)
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
        await client.delete_mailbox("old", work.id, force=True)
        await client.create_mailbox("old", "Work")
        await client.update_mailbox("old", second.id, parent_id="")
        await client.update_mailbox("old", first.id, name="B", parent_id=second.id)
        await client.update_mailbox("old", second.id, name="A")
        await mirror.catch_up()
    await check_equal(client)


async def test_uid_validities_stay_apart_after_a_kill(client):
    """A copy that a killed run has just created cannot share a value with a later original."""
    work = await client.create_mailbox("old", "Work")
    await client.update_mailbox("new", "INBOX", uid_validity=work.uid_validity + 5)

    async def kill(request):
        if type(request).__name__ == "CreateMailboxRequest":
            raise Killed

    with await open_mirror(client) as mirror, pytest.raises(Killed), intercept_calls(None, kill):
        await mirror.catch_up()
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    assert (await client.find_mailbox("new", "Work")).uid_validity > work.uid_validity + 1_000


async def test_each_mailbox_keeps_its_order(client):
    """Two mailboxes can hold the same messages in opposite orders, and a move changes the order."""
    other = await client.create_mailbox("old", "Other")
    appended = await client.append("old", [b"Subject: %d\r\n\r\n" % each for each in range(3)])
    ids = [each.message_id for each in appended]
    await client.copy_messages("old", ids[:0:-1], other.id)
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
        await check_equal(client)
        await client.move_messages("old", ids[:1], other.id, source="INBOX")
        await client.move_messages("old", ids[:1], "INBOX", source=other.id)
        await mirror.catch_up()
    await check_equal(client)


async def test_mail_of_the_target_survives_a_resumption(client):
    """A new mirror expunges the copy of an expunged message, but no identical delivered one."""
    raw = b"Subject: same\r\n\r\n"
    [original] = await client.append("old", [raw])
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    [delivered] = await client.append("new", [raw])
    await client.write_documents("new", [PutDocument("queue/smtp/own", due_time_ms=5)])
    await client.expunge_messages("old", [original.message_id])
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    await finish_handover(client, "new")
    assert [each.id async for each in client.iter_messages("new")] == [delivered.message_id]
    assert [each.name async for each in client.list_documents("new", "queue/")] == [
        "queue/smtp/own"
    ]
    assert not [each async for each in client.list_documents("new", "copy/")]


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize("change", ["append", "flag"])
async def test_an_older_mirror_cannot_write(client, change, is_finished):
    """Once a newer mirror has started, the writes of the older one fail."""
    [first] = await client.append("old", [b"Subject: first\r\n\r\n"])
    with await open_mirror(client) as older, await open_mirror(client) as newer:
        await older.catch_up()
        await newer.catch_up()
        if is_finished:
            await finish_handover(client, "new")
        before = await read_contents(client, "new")
        if change == "append":
            await client.append("old", [b"Subject: second\r\n\r\n"])
        else:
            await client.modify_keywords("old", [first.message_id], add=["$seen"])
        with pytest.raises(CopySupersededError):
            await older.catch_up()
    assert await read_contents(client, "new") == before


async def test_queued_mail_is_released_without_its_source(client):
    """The copy of a queued mail has no due time until the handover, and then the original one."""
    entry = QueueEntry(now_ms(), "nonce", size_bytes=4, chunks=1).encode()
    queue = [PutDocument("queue/smtp/1", entry, due_time_ms=5), PutDocument("queue/smtp/1/0")]
    await client.write_documents("old", queue)
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
        assert not any([each.due_time_ms async for each in client.list_documents("new")])
        await mirror.schedule_fallback()
    await client.delete_account("old")
    for _ in range(2):
        await finish_handover(client, "new")
        due = {each.name: each.due_time_ms async for each in client.list_documents("new")}
        assert due == {"queue/smtp/1": 5, "queue/smtp/1/0": 0}


@pytest.mark.parametrize("client", [3, 4, 5], indirect=True)
async def test_quotas_are_ignored(client):
    """Small and uploaded messages exceed both limits, and the quota stays as it was."""
    await client.update_account("new", max_bytes=10, max_messages=1)
    await client.append("old", [b"A: 1\r\n\r\n", b"A: 2\r\n\r\n" + b"x" * 1_100_000, b"A: 3\r\n"])
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    await check_equal(client)
    account = await client.get_account("new")
    assert (account.quota.max_bytes, account.quota.max_messages, account.attributes) == (10, 1, {})
    with pytest.raises(errors.OverQuotaError):
        await client.append("new", [b"A: 4\r\n"])


@pytest.mark.slow
@pytest.mark.parametrize("client", [4], indirect=True)
async def test_a_kill_leaves_a_quota(client):
    """Below feature level 5, a killed run leaves a tight quota, and the next one puts it back."""
    await client.update_account("new", max_messages=1)
    await client.append("old", [b"A: 1\r\n", b"A: 2\r\n"])
    was_raised = False
    for number in range(6, 22):
        with await open_mirror(client) as mirror, suppress(Killed), kill_at_call(number):
            await mirror.catch_up()
        account = await client.get_account("new")
        assert account.quota.max_messages in (1, 2)
        was_raised |= quota.ATTRIBUTE in account.attributes
    assert (was_raised, account.quota.max_messages, account.attributes) == (True, 1, {})
    await check_equal(client)


async def test_an_unchanged_source_costs_one_call(client):
    """A rename of many small accounts stays cheap."""
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
        with kill_at_call(2):
            await mirror.catch_up()


async def test_a_thread_stays_together_without_its_link(client):
    """Messages are copied into one thread although the message that linked them is gone."""
    await store_unlinked_thread(client, "old")
    with await open_mirror(client) as mirror:
        await mirror.catch_up()
    assert await read_threads(client, "new") == ["ab", "x"]
