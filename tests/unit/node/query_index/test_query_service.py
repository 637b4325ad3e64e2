"""Tests the limits of queries, and the events that the model in tests/sim/query_model lacks."""

import asyncio
import threading
from contextlib import ExitStack

import grpc
import pytest

from indexed_node import ACCOUNT, in_body, run_indexed_node
from mailraft.client import MailboxRole, NewMessage, errors
from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import derivation
from mailraft.node.query_index import account_index, cache, saver, steps
from mailraft.node.query_index.cache import QueryCache
from mailraft.node.query_index.table import QueryTable
from mailraft.node.services import base
from mailraft.node.services.reading import mailboxes, query_runner
from mailraft.node.services.reading.text_matcher import TextMatcher
from mailraft.v1 import batch_pb2, mailbox_pb2, message_pb2, search_pb2
from mailraft.wire import tokens
from plain_stubs import ProcessStubs
from three_nodes import wait_until

BY_DATE = [search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SENT_TIME)]


def make_mail(subject, thread=None, sender="bob"):
    """Return a message that belongs to the named thread."""
    return (
        f"From: {sender}@example.org\r\nSubject: {subject}\r\n"
        f"References: <{thread or subject}@example.org>\r\n\r\nabout {subject}\r\n"
    ).encode()


async def list_subjects(node, mailbox="INBOX", **options):
    """Return the subjects of the first page of a list."""
    page = await node.mail.query_messages(ACCOUNT, mailbox, **options)
    return [each.message.derived.envelope.subject for each in page.rows]


def count_loads(node, source):
    """Return how often the node has loaded an account from the store or from a file."""
    return node.registry.get_sample_value("mailraft_query_cache_loads_total", {"source": source})


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node whose account has the messages a, b and c, and counts as large."""
    monkeypatch.setattr(cache, "LARGE_ACCOUNT_MESSAGES", 2)
    monkeypatch.setattr(saver, "ACCOUNTS_PER_S", 1_000_000)
    async with run_indexed_node(tmp_path) as node:
        node.ids = await node.append([make_mail(each) for each in "abc"])
        yield node


@pytest.fixture
async def stubs(node):
    """Yield plain stubs for the node."""
    async with grpc.aio.insecure_channel(
        (await node.mail.cluster_map()).nodes[0].address
    ) as channel:
        yield ProcessStubs(channel)


async def test_a_thread_row_includes_the_reply_in_another_mailbox(node):
    """A reply changes the summary of a row, and only that row is reported as changed."""
    sent = await node.mail.create_mailbox(ACCOUNT, "Sent", role=MailboxRole.SENT)
    page = await node.mail.query_messages(ACCOUNT, collapse_threads=True)
    await node.mail.append(
        ACCOUNT, [NewMessage(make_mail("reply", "b", "alice"), ["$seen"])], sent.id
    )
    changes = await node.mail.list_query_changes(
        ACCOUNT, since_state=page.state, collapse_threads=True
    )
    [row] = changes.added
    assert (changes.removed_ids, row.position, changes.total) == ([node.ids[1]], 1, 3)
    thread = row.thread
    assert (thread.total_messages, thread.unread_messages, thread.matching_messages) == (2, 1, 1)
    assert [each.mailbox for each in thread.participants] == ["alice", "bob"]
    assert thread.preview == "about reply"
    changes = await node.mail.list_query_changes(ACCOUNT, since_state=page.state)
    assert (changes.removed_ids, changes.added) == ([], [])


async def test_refusals_say_what_to_call(node):
    """Too many changes, a trimmed history and a missing anchor each have their own error."""
    state = (await node.mail.query_messages(ACCOUNT)).state
    await node.mail.expunge_messages(ACCOUNT, node.ids[:2])
    with pytest.raises(errors.LimitReachedError, match="call QueryMessages"):
        await node.mail.list_query_changes(ACCOUNT, since_state=state, max_changes=1)
    with pytest.raises(errors.BadFieldError, match="since_state"):
        await node.mail.list_query_changes(ACCOUNT, since_state="")
    for anchor in (node.ids[0], "Mfvvvvvvvvvvvv", "Tfvvvvvvvvvvvv", "?"):
        with pytest.raises(errors.MessageNotFoundError, match="another anchor"):
            await node.mail.query_messages(ACCOUNT, anchor=anchor, collapse_threads=True)
    with pytest.raises(errors.FilterUnsupportedError, match="UID without a mailbox"):
        await list_subjects(node, None, sort=[{"property": search_pb2.SORT_PROPERTY_UID}])
    await node.append([make_mail("d")])
    await node.advance_clock(3 * rules.CHANGES_KEPT_MS)
    with pytest.raises(errors.StateTooOldError):
        await node.mail.list_query_changes(ACCOUNT, since_state=state)
    assert await list_subjects(node) == ["d", "c"]


async def test_a_response_that_is_full_lowers_the_limit(node, monkeypatch):
    """A short page is never mistaken for the end, and changes are never truncated."""
    state = (await node.mail.query_messages(ACCOUNT)).state
    await node.append([make_mail("d"), make_mail("e")])
    monkeypatch.setattr(base, "REPLY_MAX_BYTES", 10)
    page = await node.mail.query_messages(ACCOUNT)
    assert (len(page.rows), page.limit, page.total) == (1, 1, 5)
    with pytest.raises(errors.LimitReachedError):
        await node.mail.list_query_changes(ACCOUNT, since_state=state)


async def test_a_large_deleted_mailbox_disappears_at_once(node, monkeypatch):
    """Messages that await their removal are in no list, summary or count."""
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 250)
    old = await node.mail.create_mailbox(ACCOUNT, "Old")
    for _ in range(3):
        await node.mail.append(ACCOUNT, [make_mail("old", "a")] * 200, old.id)
    await node.append([NewMessage(make_mail("both"), mailboxes=[old.id, "INBOX"])])
    await node.mail.modify_keywords(ACCOUNT, node.ids, add=["$seen"])
    page = await node.mail.query_messages(ACCOUNT, None)
    assert (await node.mail.get_mailbox(ACCOUNT, "INBOX", thread_counts=True)).unread_threads == 2
    await node.mail.delete_mailbox(ACCOUNT, old.id, force=True)
    assert await list_subjects(node, None) == await list_subjects(node) == ["both", "c", "b", "a"]
    assert (await node.mail.get_mailbox(ACCOUNT, "INBOX", thread_counts=True)).unread_threads == 1
    with pytest.raises(errors.StateTooOldError, match="still being emptied"):
        await node.mail.list_query_changes(ACCOUNT, None, since_state=page.state)
    for _ in range(4):
        await node.advance_clock(1)
    changes = await node.mail.list_query_changes(ACCOUNT, None, since_state=page.state)
    assert (len(changes.removed_ids), len(changes.added), changes.total) == (601, 1, 4)


async def test_a_recreated_account_inherits_nothing(node):
    """The cached table, the file and the states of a deleted account are not used again."""
    state = (await node.mail.query_messages(ACCOUNT)).state
    await node.server.table_saver.run_round()
    await node.mail.delete_account(ACCOUNT, force=True)
    await node.create_account()
    await node.append([make_mail("x"), make_mail("y")])
    assert await list_subjects(node) == ["y", "x"]
    with pytest.raises(errors.StateTooOldError):
        await node.mail.list_query_changes(ACCOUNT, since_state=state)
    await node.mail.delete_account(ACCOUNT, force=True)
    await node.server.table_saver.run_round()
    assert list((node.directory / saver.TABLES_DIRECTORY).iterdir()) == []


async def test_a_waiting_query_does_not_see_the_next_incarnation(node):
    """A call for one account never returns the mail of a later account with the same name."""
    with node.server.query_cache.use(account_key_prefix(ACCOUNT), 0) as index:
        async with index.lock:
            waiting = asyncio.create_task(list_subjects(node))
            await wait_until(lambda: index.users.total() == 2)
            await node.mail.delete_account(ACCOUNT, force=True)
            await node.create_account()
            await node.append([make_mail("private")])
    with pytest.raises(errors.AccountNotFoundError):
        await waiting


@pytest.mark.parametrize("damage", [None, 1, 70, -20, "truncated"])
async def test_a_saved_table_is_used_only_if_it_is_intact(node, damage):
    """After a restart, a table comes from its file and the later changes, or from the store."""
    await node.server.table_saver.run_round()
    await node.mail.expunge_messages(ACCOUNT, node.ids[1:2])
    await node.append([make_mail("d")])
    await node.stop()
    [path] = (node.directory / saver.TABLES_DIRECTORY).iterdir()
    content = bytearray(path.read_bytes())
    assert (path.stat().st_mode & 0o777, b"about" in content) == (0o600, False)
    if isinstance(damage, int):
        content[damage] ^= 2
    path.write_bytes(content[:-56] if damage == "truncated" else content)
    await node.start()
    assert await list_subjects(node) == ["d", "c", "a"]
    assert (count_loads(node, "file"), count_loads(node, "store")) == ((0, 1) if damage else (1, 0))


async def test_a_new_parser_changes_the_order(node):
    """Dates that are parsed again take effect, although the change log does not name them."""
    assert await list_subjects(node, sort=BY_DATE) == ["a", "b", "c"]
    derived = message_pb2.Derived(parser_version=99, envelope={"subject": "c", "sent_time_ms": 1})
    action = command_pb2.DeriveAgain(
        account_id=ACCOUNT, parser_version=99, done_before=derivation.END
    )
    number = tokens.parse_message_id(node.ids[2])
    action.messages.add(message=number, derived=derived.SerializeToString())
    command = command_pb2.Command(time_ms=node.server.wall_ms(), derive_again=action)
    await node.server.replica_for_account(ACCOUNT).propose(
        command, deadline_s=node.server.now_s() + 20
    )
    assert await list_subjects(node, sort=BY_DATE) == ["c", "a", "b"]


async def test_a_repeated_call_continues_the_work(node, monkeypatch):
    """The texts that were read before a call was cancelled are not read again."""
    monkeypatch.setattr(query_runner, "TURN_ROWS", 1)
    decide_batch, is_stalled = TextMatcher.decide_batch, asyncio.Event()

    async def stall_once(self, records, within_s):
        if records[0].message == tokens.parse_message_id(node.ids[2]) and not is_stalled.is_set():
            is_stalled.set()
            await asyncio.Event().wait()
        return await decide_batch(self, records, within_s)

    monkeypatch.setattr(TextMatcher, "decide_batch", stall_once)
    first = asyncio.create_task(list_subjects(node, only=in_body("about")))
    await is_stalled.wait()
    first.cancel()
    assert await list_subjects(node, only=in_body("about"), deadline_s=30) == ["c", "b", "a"]
    assert node.texts_read == 3


async def test_only_changed_messages_are_read(node, monkeypatch):
    """A delivery adds one row to the table, and indexed text is not read at all."""
    await node.index.fill()
    node.texts_read, encoded, encode = 0, [], QueryTable.encode
    assert await list_subjects(node, only=in_body("about b")) == ["b"]
    monkeypatch.setattr(QueryTable, "encode", lambda *each: encoded.append(each) or encode(*each))
    await node.append([make_mail("bb")])
    assert await list_subjects(node, only=in_body("about b")) == ["bb", "b"]
    assert (len(encoded), node.texts_read) == (1, 1)


async def test_memory_is_bounded(node, monkeypatch):
    """Old accounts and lists are evicted, and too many large builds are rejected."""
    indexes, prefix = node.server.query_cache, account_key_prefix(ACCOUNT)
    monkeypatch.setattr(account_index, "LISTS_MAX", 2)
    for size in range(5):
        await list_subjects(node, only=search_pb2.MessageFilter(size_min_bytes=size))
    with indexes.use(prefix, 3) as index:
        assert len(index.lists) == 2
    indexes.max_bytes = 1
    await node.mail.create_account("bob")
    assert (await node.mail.query_messages("bob", collapse_threads=True)).total == 0
    assert prefix not in indexes
    with indexes.use(b"1", 10**7), indexes.use(b"2", 10**7):
        with pytest.raises(errors.OverloadedError), indexes.use(b"3", 10**7):
            pass
        assert await list_subjects(node) == ["c", "b", "a"]


def test_the_builds_of_one_account_leave_capacity_for_others():
    """An account that is refused another build has not used up the node's limit."""
    indexes = QueryCache()
    with ExitStack() as builds:

        def build_until_refused():
            for number in range(10_000):
                builds.enter_context(indexes.use(b"1", 10**5, mailboxes=frozenset([number])))

        with pytest.raises(errors.OverloadedError):
            build_until_refused()
        with indexes.use(b"2", 10**5):
            assert b"2" in indexes


async def test_thread_counts_never_hold_up_a_caller_that_did_not_ask(node, stubs, monkeypatch):
    """Plain stubs get the counts by default, unless they are slow. The Python client declines."""
    assert (await node.mail.get_mailbox(ACCOUNT, "INBOX")).total_threads == 0
    assert count_loads(node, "store") == 0
    monkeypatch.setattr(mailboxes, "COUNTS_WAIT_S", 20)
    request = mailbox_pb2.ListMailboxesRequest(account_id=ACCOUNT)
    items = [{"list_mailboxes": request}, {"query_messages": {"account_id": ACCOUNT}}]
    listed, page = (await stubs.batches.Execute(batch_pb2.ExecuteRequest(items=items))).results
    assert (listed.list_mailboxes.mailboxes[0].total_threads, page.query_messages.total) == (3, 3)
    assert listed.list_mailboxes.threads_counted
    monkeypatch.setattr(mailboxes, "COUNTS_WAIT_S", 0.01)
    with node.server.query_cache.use(account_key_prefix(ACCOUNT), 0) as index:
        async with index.lock:
            response = await stubs.mailboxes.ListMailboxes(request)
    assert (response.threads_counted, response.mailboxes[0].total_messages) == (False, 3)


async def test_a_cancelled_call_waits_for_its_thread():
    """The next call must not get the index while a worker thread is still changing it."""
    release = threading.Event()
    task = asyncio.create_task(steps.run_in_thread(lambda: release.wait(20)))
    for _ in range(5):
        await asyncio.sleep(0)
        task.cancel()
    assert not task.done()
    release.set()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_every_kind_of_condition_can_be_negated(node):
    """none_of lists exactly the other messages, also for a condition that needs the record."""
    marked = NewMessage(make_mail("the marked one", sender="carl"), ["$seen"])
    await node.mail.append(ACCOUNT, [marked])
    page = await node.mail.query_messages(ACCOUNT, only={"has_keyword": "$seen"})
    message = page.rows[0].message
    inbox = await node.mail.get_mailbox(ACCOUNT, "INBOX")
    one = {"the marked one"}
    others = set("abc")
    everything = one | others
    uids = {"mailbox_id": inbox.id, "uid_validity": inbox.uid_validity}
    cases = {
        "all_of": ({"filters": [in_body("marked"), {"has_keyword": "$seen"}]}, one),
        "any_of": ({"filters": [in_body("marked"), {"deleted": True}]}, one),
        "none_of": ({"filters": [in_body("marked")]}, others),
        "in_mailbox_id": (inbox.id, everything),
        "in_other_than": ({"ids": [inbox.id]}, set()),
        "has_keyword": ("$seen", one),
        "not_keyword": ("$seen", others),
        "deleted": (False, everything),
        "size_min_bytes": (message.size_bytes, one),
        "size_below_bytes": (message.size_bytes, others),
        "received": ({"from_ms": 1}, everything),
        "saved": ({"from_ms": 1}, everything),
        "sent": ({"from_ms": 1 << 50}, set()),
        "header": ({"name": "from", "value": "carl"}, one),
        "text": (in_body("marked").text, one),
        "search": ({"text": "from:carl marked"}, one),
        "has_attachment": (False, everything),
        "thread_id": (message.thread_id, one),
        "modseq_min": (inbox.highest_modseq, one),
        "uid_set": (uids | {"ranges": [4, 4]}, one),
        "ids": ({"ids": [message.id]}, one),
        "all_in_thread_have_keyword": ("$seen", one),
        "some_in_thread_have_keyword": ("$seen", one),
        "none_in_thread_have_keyword": ("$seen", others),
    }
    assert set(cases) == set(search_pb2.MessageFilter.DESCRIPTOR.fields_by_name)
    for kind, (value, expected) in cases.items():
        condition = search_pb2.MessageFilter(**{kind: value})
        negation = search_pb2.MessageFilter(none_of={"filters": [condition]})
        assert set(await list_subjects(node, only=condition)) == expected, kind
        assert set(await list_subjects(node, only=negation)) == everything - expected, kind


async def test_an_expunged_message_leaves_the_file_of_an_idle_shard(clock, node):
    """An old file is replaced without a further write, and the message can still be undeleted."""
    await node.mail.modify_keywords(ACCOUNT, node.ids[1:2], add=["confidential"])
    await node.server.table_saver.run_round()
    await node.mail.expunge_messages(ACCOUNT, node.ids[1:2])
    await node.server.table_saver.run_round()
    [path] = (node.directory / saver.TABLES_DIRECTORY).iterdir()
    assert b"confidential" in path.read_bytes()
    clock.advance(max(saver.AGE_MAX_S, saver.RESCAN_S))
    await node.server.table_saver.run_round()
    assert b"confidential" not in path.read_bytes()
    await node.stop()
    await node.start()
    await node.mail.undelete_messages(ACCOUNT, node.ids[1:2])
    assert await list_subjects(node) == ["b", "c", "a"]  # It has a new UID.
    assert count_loads(node, "file") == 1
