"""Tests the sort keys of text: their order, their files, and their removal after a purge."""

import errno
import json
import random
from dataclasses import astuple
from datetime import UTC, datetime

import grpc
import numpy as np
import pytest
import xxhash

from background import run_tasks_until
from indexed_node import ACCOUNT, UNDELETE_WINDOW_MS, in_body, run_indexed_node
from mailraft.accounts.submissions.access import call_store
from mailraft.client import NewMessage, errors
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.splits import ownership
from mailraft.node.query_index import account_index, cache, saver, table_files
from mailraft.node.query_index.sort_keys import RowKeys
from mailraft.node.query_index.text_column import TextColumn
from mailraft.node.services.reading import query_runner, search
from mailraft.v1 import query_pb2, search_pb2
from mailraft.wire import tokens

BY_SUBJECT = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SUBJECT)
BY_SENDER = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_FROM)
PREFIX = account_key_prefix(ACCOUNT)


def make_mail(word):
    """Return a message that has a word as its subject and its sender."""
    return f"From: {word}@example.org\r\nSubject: {word}\r\n\r\ntext\r\n".encode()


async def list_subjects(node, *sort):
    """Return the subjects of the INBOX in an order."""
    page = await node.mail.query_messages(ACCOUNT, sort=sort)
    return [each.message.derived.envelope.subject for each in page.rows]


async def sort_uids(node, uids, *keys):
    """Return UIDs of the INBOX in an ascending order of IMAP SORT."""
    inbox = await node.mail.get_mailbox(ACCOUNT, "INBOX")
    criteria = [(each, False) for each in keys]
    return await node.mail.sort_uids(
        ACCOUNT, inbox.id, uids, criteria, uid_validity=inbox.uid_validity
    )


def get_path(node):
    """Return the path of the only saved table."""
    [path] = (node.directory / saver.TABLES_DIRECTORY).iterdir()
    return path


def read_files(node):
    """Return the contents of all saved tables, in lower case."""
    paths = (node.directory / saver.TABLES_DIRECTORY).glob("*.table")
    return b"".join(each.read_bytes() for each in paths).lower()


async def purge_secret(node):
    """Expunge the second message, and let its undelete window end."""
    await node.mail.expunge_messages(ACCOUNT, node.ids[1:2])
    await node.advance_clock(2 * UNDELETE_WINDOW_MS)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node that has saved the table of the messages zebra, secret and apple."""
    monkeypatch.setattr(cache, "LARGE_ACCOUNT_MESSAGES", 2)
    monkeypatch.setattr(account_index, "UPDATE_ROWS", 2)
    async with run_indexed_node(tmp_path) as node:
        node.ids = await node.append([make_mail(each) for each in ("zebra", "secret", "apple")])
        await node.server.table_saver.run_round()
        assert read_files(node).count(b"secret") == 2
        yield node


@pytest.mark.parametrize("seed", range(5))
def test_ranks_compare_like_the_keys(seed):
    """Ranks follow keys and their prefixes while rows are added, dropped and saved."""
    rng = random.Random(seed)
    column = TextColumn()
    keys = []
    for _ in range(40):
        added = [bytes(rng.choices(b"a\xff", k=rng.randrange(7))) for _ in range(rng.randrange(6))]
        column.codes = np.pad(column.codes, (0, len(added)))
        column.store(len(keys) + np.arange(len(added)), added)
        keys += added
        if rng.random() < 0.2:
            kept = np.flatnonzero([rng.random() < 0.7 for _ in keys])
            keys = [keys[each] for each in kept]
            column = TextColumn.from_buffers(column.select(kept).to_buffers())
        for length in (0, 2, 4):
            prefixes = [each[: length or None] for each in keys]
            expected = list(map(sorted(set(prefixes)).index, prefixes))
            _, ranks = np.unique(column.rank(np.arange(len(keys)), length), return_inverse=True)
            assert ranks.tolist() == expected


async def test_the_first_sort_after_a_restart_reads_only_new_messages(node, monkeypatch):
    """The saved keys serve every order by subject or sender."""
    await node.append([make_mail("mango")])
    await node.stop()
    await node.start()
    extracted = []
    extract = RowKeys.extract
    monkeypatch.setattr(RowKeys, "extract", lambda *each: extracted.append(1) or extract(*each))
    for sort in ([BY_SUBJECT], [BY_SENDER], [BY_SENDER, BY_SUBJECT]):
        assert await list_subjects(node, *sort) == ["apple", "mango", "secret", "zebra"]
    assert len(extracted) == 2


async def test_a_purge_is_followed_without_a_query(node):
    """A file is rewritten at the purge and not before, and it keeps its age and its other rows."""
    before = get_path(node).stat()
    await node.mail.expunge_messages(ACCOUNT, node.ids[1:2])
    await node.server.table_saver.eraser.run_round()
    assert b"secret" in read_files(node)
    await node.advance_clock(2 * UNDELETE_WINDOW_MS)
    await node.server.table_saver.eraser.run_round()
    assert b"secret" not in read_files(node)
    assert get_path(node).stat().st_mtime == pytest.approx(before.st_mtime, abs=1e-5)
    assert await list_subjects(node, BY_SUBJECT) == ["apple", "zebra"]
    assert b"zebra" in read_files(node)


async def test_a_restart_does_not_forget_a_purge(node):
    """The background task finds an earlier purge, and the unfinished file of a crash."""
    await purge_secret(node)
    await node.stop()
    unfinished = get_path(node).with_suffix(".table-new")
    unfinished.write_bytes(get_path(node).read_bytes())
    await node.start()
    await run_tasks_until(lambda: b"secret" not in read_files(node), "query index purge")
    assert not unfinished.exists()


async def test_a_file_from_before_the_last_check_is_checked_again(node):
    """The saver may finish writing a state in which a purged message still existed."""
    outdated = get_path(node).read_bytes()
    await purge_secret(node)
    table_eraser = node.server.table_saver.eraser
    await table_eraser.run_round()
    async with table_eraser.lock_files(PREFIX):
        get_path(node).write_bytes(outdated)
    await table_eraser.run_round()
    assert b"secret" not in read_files(node)


@pytest.mark.parametrize(
    "event", ["deletion", "recreation", "split", "full disk", "format", "crash"]
)
async def test_text_does_not_stay_in_a_file_that_is_of_no_use(node, monkeypatch, event):
    """A file is deleted if its account has left, or if it cannot be read or rewritten."""

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    await node.server.table_saver.eraser.run_round()
    if event in ("deletion", "recreation"):
        await node.mail.delete_account(ACCOUNT, force=True)
    if event == "recreation":
        await node.create_account()
    elif event == "split":
        monkeypatch.setattr(ownership, "read_slots", lambda _: range(0))
    elif event == "full disk":
        await purge_secret(node)
        monkeypatch.setattr(table_files, "_serialize", fail)
    elif event == "format":
        monkeypatch.setattr(table_files, "FORMAT_VERSION", "another")
    elif event == "crash":
        get_path(node).rename(get_path(node).with_suffix(".table-new"))
    await node.server.table_saver.eraser.run_round()
    assert list((node.directory / saver.TABLES_DIRECTORY).iterdir()) == []


async def test_an_undeleted_message_gets_its_key_back(clock, node):
    """A row that is inserted among saved rows does not shift their keys."""
    await node.mail.expunge_messages(ACCOUNT, node.ids[:1])
    clock.advance(saver.AGE_MAX_S)
    await node.server.table_saver.run_round()
    assert b"zebra" not in read_files(node)
    await node.mail.undelete_messages(ACCOUNT, node.ids[:1])
    assert await list_subjects(node, BY_SUBJECT) == ["apple", "secret", "zebra"]


async def test_a_file_of_0_6_0_is_used_and_gets_keys(node):
    """An upgrade does not make the node build the table again."""
    await node.stop()
    table, progress = table_files.TableFiles(get_path(node).parent).load(PREFIX)
    lines = f"{json.dumps([1, *astuple(progress)])}\n{json.dumps(table.labels)}\n"
    content = lines.encode() + table.rows.tobytes()
    get_path(node).write_bytes(content + xxhash.xxh3_64_digest(content))
    await node.start()
    await node.server.table_saver.eraser.run_round()
    await node.server.table_saver.run_round()
    assert b"secret" in read_files(node)
    assert not node.registry.get_sample_value(
        "mailraft_query_cache_loads_total", {"source": "store"}
    )


async def test_a_file_also_serves_the_lists_that_hide_deleted_messages(node):
    """The flags in the file apply, although the change log after it does not mention them."""
    await node.mail.update_memberships(ACCOUNT, node.ids[1:2], deleted={"INBOX": True})
    get_path(node).unlink()
    await node.server.table_saver.run_round()
    loads = ("mailraft_query_cache_loads_total", {"source": "file"})
    loads_before = node.registry.get_sample_value(*loads)
    query = query_pb2.MessageQuery(sort=[BY_SUBJECT], hide_deleted=True)
    request = query_pb2.QueryMessagesRequest(account_id=ACCOUNT, query=query, ids_only=True)
    assert (await call_store(node.mail, request)).message_ids == [node.ids[2], node.ids[0]]
    assert node.registry.get_sample_value(*loads) == loads_before + 1
    assert await list_subjects(node, BY_SUBJECT) == ["apple", "secret", "zebra"]


async def test_page_tokens_are_those_of_0_6_0(node):
    """A token holds the key and the number of a message, and outlasts that message."""
    scope = "SearchMessages", ACCOUNT, "", BY_SUBJECT.SerializeToString().hex(), ""
    number = tokens.parse_message_id(node.ids[1])
    token = tokens.encode_page_token(scope, b"secret\0" + number.to_bytes(8))
    page = await node.mail.search_messages(ACCOUNT, sort=[BY_SUBJECT], page_size=2)
    assert page.next_page_token == token
    await purge_secret(node)
    page = await node.mail.search_messages(ACCOUNT, sort=[BY_SUBJECT], page_token=token)
    assert [each.id for each in page.messages] == node.ids[:1]


async def test_a_slow_sorted_search_returns_empty_pages(node, monkeypatch):
    """A search that cannot complete its list before the deadline continues on the next page."""
    monkeypatch.setattr(search, "REPLY_RESERVE_S", 3600)
    monkeypatch.setattr(search, "REPLY_RESERVE_SHARE", 1)
    monkeypatch.setattr(query_runner, "TURN_ROWS", 1)
    request = search_pb2.SearchMessagesRequest(
        account_id=ACCOUNT, sort=[BY_SUBJECT], filter=in_body("text")
    )
    pages = await node.search_pages(request)
    assert [[each.id for each in page.messages] for page in pages] == [[], [], node.ids[::-1]]


async def test_imap_ties_are_in_the_order_of_uids(node):
    """IMAP compares whole seconds and long subjects, and ignores the numbers of messages."""
    long = "x" * 200
    first, _ = await node.append(
        [
            NewMessage(make_mail(f"{long}a"), internal_time=datetime.fromtimestamp(5.1, UTC)),
            NewMessage(make_mail(f"{long}b"), internal_time=datetime.fromtimestamp(5.9, UTC)),
        ]
    )
    assert await sort_uids(node, [1, 4, 5], "SUBJECT") == [4, 5, 1]
    await node.mail.expunge_messages(ACCOUNT, [first])
    await node.mail.undelete_messages(ACCOUNT, [first])
    assert await sort_uids(node, [4, 5, 6], "ARRIVAL") == [5, 6]
    assert await sort_uids(node, [4, 5, 6], "DATE", "SUBJECT") == [6, 5]
    assert await sort_uids(node, [], "CC") == []


async def test_a_short_imap_sort_does_not_read_the_account(node):
    """Only a sort of a considerable part of an account builds its table."""
    get_path(node).unlink()
    await node.append([make_mail("more")] * 7)
    assert await sort_uids(node, [1, 3], "FROM") == [3, 1]
    assert PREFIX not in node.server.query_cache
    assert await sort_uids(node, [1, 2, 3], "FROM") == [3, 2, 1]
    assert PREFIX in node.server.query_cache


async def test_a_bad_imap_sort_is_rejected(node):
    """The error names the cause."""
    for uids, keys, cause in (
        ([2, 1], ["TO"], "ascending"),
        (range(1, 100_002), ["TO"], "at most 100000"),
        ([1], [], "1 to 9"),
        ([1], ["thread"], "one of ARRIVAL"),
        ([1], ["SIZE"], "a size for each"),
    ):
        with pytest.raises(errors.BadFieldError, match=cause):
            await sort_uids(node, uids, *keys)
    with pytest.raises(errors.UidValidityMismatchError):
        await node.mail.sort_uids(ACCOUNT, "INBOX", [1], [("TO", False)], uid_validity=1)


async def test_an_imap_sort_omits_a_message_that_leaves_during_the_call(node, monkeypatch):
    """An expunged row gets no key, so it would otherwise be sorted to the front."""
    read_table = query_runner.QueryRunner.read_table

    async def expunge_and_read(*arguments, **options):
        await node.mail.expunge_messages(ACCOUNT, node.ids[1:2])
        return await read_table(*arguments, **options)

    monkeypatch.setattr(query_runner.QueryRunner, "read_table", expunge_and_read)
    assert await sort_uids(node, [1, 2, 3], "SUBJECT") == [3, 1]


async def test_a_short_deadline_does_not_empty_a_sorted_page(node, monkeypatch):
    """A search gets several turns even if its deadline is shorter than the usual reserve."""
    monkeypatch.setattr(search, "REPLY_RESERVE_S", 3600)
    get_path(node).unlink()
    page = await node.mail.search_messages(ACCOUNT, sort=[BY_SUBJECT], deadline_s=30)
    assert [each.id for each in page.messages] == node.ids[::-1]


async def test_a_turn_that_misses_the_deadline_ends_a_sorted_page(node, monkeypatch):
    """Only a call without progress fails, so a caller never follows empty pages forever."""
    decide = query_runner.QueryRunner._decide
    turns = [decide]

    def decide_once(*arguments):
        if not turns:
            raise TimeoutError
        return turns.pop()(*arguments)

    monkeypatch.setattr(query_runner, "TURN_ROWS", 1)
    monkeypatch.setattr(query_runner.QueryRunner, "_decide", decide_once)
    request = search_pb2.SearchMessagesRequest(
        account_id=ACCOUNT, sort=[BY_SUBJECT], filter=in_body("text")
    )
    page = await node.stub.SearchMessages(request)
    assert page.next_page_token
    assert not page.messages
    request.page_token = page.next_page_token
    assert await node.stub.SearchMessages(request).code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_the_text_of_a_deleted_mailbox_is_erased(node):
    """The messages of a deleted mailbox are expunged and purged by the housekeeper."""
    mailbox = await node.mail.create_mailbox(ACCOUNT, "Old")
    await node.mail.move_messages(ACCOUNT, node.ids[1:2], source="INBOX", to=mailbox.id)
    await node.mail.delete_mailbox(ACCOUNT, mailbox.id, force=True)
    for _ in range(2):
        await node.advance_clock(2 * UNDELETE_WINDOW_MS)
        await node.server.table_saver.eraser.run_round()
    assert b"secret" not in read_files(node)
    assert b"zebra" in read_files(node)
