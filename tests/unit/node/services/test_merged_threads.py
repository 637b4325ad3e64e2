"""Tests what the callers of a node see when threads are merged."""

import pytest

from imap_gateway import run_single_node
from indexed_node import ACCOUNT, run_indexed_node
from mailraft.client import AsyncClient, NewMessage, errors
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.messages import thread_merges
from mailraft.node.query_index import table
from mailraft.v1.search_pb2 import MessageFilter, SortKey
from threaded_mail import make_reply, read_threads

OLDEST_FIRST = [SortKey()]


@pytest.fixture
async def node(tmp_path):
    """Yield a node without automatic maintenance."""
    async with run_indexed_node(tmp_path) as node:
        yield node


async def test_an_earlier_id_resolves_in_every_read(node):
    """Filters, anchors and BatchGetThreads accept the ID of a thread that was merged."""
    mail = node.mail
    first, second = await mail.append(ACCOUNT, [make_reply("a"), make_reply("b")])
    in_thread = MessageFilter(thread_id=second.thread_id)
    assert (await mail.query_messages(ACCOUNT, only=in_thread)).total == 1
    await node.append([make_reply("cab")])
    assert (await mail.query_messages(ACCOUNT, only=in_thread)).total == 3
    assert len((await mail.list_messages(ACCOUNT, only=in_thread)).messages) == 3
    assert len([each async for each in mail.iter_search(ACCOUNT, in_thread)]) == 3
    page = await mail.query_messages(ACCOUNT, collapse_threads=True, anchor=second.thread_id)
    assert [each.thread.id for each in page.rows] == [first.thread_id]
    [thread] = await mail.get_threads(ACCOUNT, [second.thread_id])
    assert len(thread.message_ids) == 3


async def test_a_cached_page_of_another_mailbox_follows(node):
    """A listing shows the new thread although the HIGHESTMODSEQ of its mailbox is unchanged."""
    sent = await node.mail.create_mailbox(ACCOUNT, "Sent")
    [first] = await node.mail.append(ACCOUNT, [make_reply("a")])
    [second] = await node.mail.append(ACCOUNT, [make_reply("b")], sent.id)
    for _ in range(3):
        await node.mail.list_messages(ACCOUNT, sent.id)
    await node.append([make_reply("cab")])
    [listed] = (await node.mail.list_messages(ACCOUNT, sent.id)).messages
    assert (listed.thread_id, listed.original_thread_id) == (first.thread_id, second.thread_id)


async def test_a_merge_fails_no_conditional_write(node):
    """Only a change to the keywords or the memberships conflicts with `unchanged_since`."""
    _, second = await node.mail.append(ACCOUNT, [make_reply("a"), make_reply("b")])
    modseq = second.memberships[0].modseq
    await node.append([make_reply("cab")])
    result = await node.mail.modify_keywords(
        ACCOUNT, [second.message_id], add=["$seen"], unchanged_since=modseq
    )
    assert len(result.changed) == 1


async def test_an_append_returns_the_final_threads(node):
    """A thread that exists only within one append is never shown."""
    appended = await node.mail.append(ACCOUNT, [make_reply(each) for each in ("a", "b", "cab")])
    assert len({each.thread_id for each in appended}) == 1
    listed = (await node.mail.list_messages(ACCOUNT)).messages
    assert [each.original_thread_id for each in listed] == ["", "", ""]


@pytest.mark.parametrize("condition", ["none", "in thread", "not in thread"])
@pytest.mark.parametrize("collapse", [False, True])
async def test_lists_follow_a_merge_in_several_steps(node, monkeypatch, condition, collapse):
    """During and after a merge, applying the changes of a list gives the result of a search."""
    mail = node.mail
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 3)
    monkeypatch.setattr(table, "UNSORTED_ROWS_MAX", 0)
    appended = await mail.append(ACCOUNT, [make_reply(each) for each in "aaaaxbbb"])
    in_thread = MessageFilter(thread_id=appended[-1].thread_id)
    chosen = {
        "in thread": in_thread,
        "not in thread": MessageFilter(none_of={"filters": [in_thread]}),
    }.get(condition)
    options = {"only": chosen, "collapse_threads": collapse, "sort": OLDEST_FIRST}
    page = await mail.query_messages(ACCOUNT, **options)
    messages = [each.message for each in page.rows]

    async def check(threads):
        nonlocal page
        page = await mail.list_query_changes(ACCOUNT, since_state=page.state, **options)
        messages[:] = [each for each in messages if each.id not in page.removed_ids]
        for row in page.added:
            messages.insert(row.position, row.message)
        found = mail.iter_search(ACCOUNT, chosen, collapse_threads=collapse, sort=OLDEST_FIRST)
        assert [(m.id, m.thread_id) for m in messages] == [(m.id, m.thread_id) async for m in found]
        inbox = await mail.get_mailbox(ACCOUNT, "INBOX", thread_counts=True)
        assert inbox.total_threads == threads

    await check(3)
    await mail.deliver(make_reply("cab"), [ACCOUNT])
    await check(3)
    await node.advance_clock(1)
    await check(2)


async def test_a_thread_reference_displaces_no_header_reference(node):
    """A message with the most IDs allowed joins the threads of its last ID and its reference."""
    ids = ["c", "a", *map(str, range(rules.THREAD_KEYS_MAX - 2))]
    linking = NewMessage(make_reply(ids), thread_reference="b@example.org")
    await node.append([make_reply("a"), make_reply("b"), linking])
    assert await read_threads(node.mail, ACCOUNT) == ["abc"]
    with pytest.raises(errors.BadFieldError, match="without angle brackets"):
        await node.append([NewMessage(make_reply("d"), thread_reference="<b@example.org>")])


async def test_level_5_neither_merges_nor_rejects(tmp_path):
    """While nodes of 0.6.0 may be running, a message joins the thread of its nearest reference."""
    async with (
        run_single_node(tmp_path, 5) as address,
        AsyncClient(address, insecure=True) as mail,
    ):
        await mail.create_account(ACCOUNT)
        second = NewMessage(make_reply("b"), thread_reference="a@example.org")
        await mail.append(ACCOUNT, [make_reply("a"), second])
        await mail.deliver(make_reply("cab"), [ACCOUNT])
        assert await read_threads(mail, ACCOUNT) == ["a", "bc"]


async def test_an_append_waits_for_the_merges_that_exceed_its_entry(node, monkeypatch):
    """The threads are complete when an append returns, even if its log entry could move nothing."""
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 0)
    await node.append([make_reply(each) for each in ("a", "b", "cab")])
    assert await read_threads(node.mail, ACCOUNT) == ["abc"]
