"""Tests of thread conditions and of `collapse_threads` in SearchMessages."""

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    ServiceStubs,
    expect_error,
    fetch_all_pages,
    item,
    request_id,
    start_fake_node,
)
from tests.unit.node.services.test_search import DAY_MS, INBOX, Filter, Request, filter_list, text

from mailraft.node.mailstore.queries import search, threads
from mailraft.node.services.reading import search as search_service
from mailraft.v1 import mailbox_pb2, message_pb2, search_pb2
from mailraft.wire import errors

BODY = search_pb2.TEXT_FIELD_BODY
BY_SIZE = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SIZE, descending=True)
BY_UID = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_UID)
# The messages of threads a, b and c: name, day received, keywords, body, and whether the message is
# also in the other mailbox.
MESSAGES: tuple[tuple[str, int, list[str], str, bool], ...] = (
    ("a0", 9, ["$seen"], "apple", False),
    ("b0", 8, [], "pear apple", False),
    ("a1", 7, [], "pear", True),
    ("b1", 6, ["$seen"], "apple pie", True),
    ("a2", 5, ["$seen"], "apple tart", True),
    ("c0", 4, [], "plum", False),
)


async def create_sample_threads(calls: ServiceStubs) -> tuple[dict[str, str], str, str]:
    """Create the sample threads, and return the names by id and the ids of both mailboxes."""
    await calls.create(ALICE)
    created = await calls.mailboxes.CreateMailbox(
        mailbox_pb2.CreateMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox=mailbox_pb2.Mailbox(name="Other")
        )
    )
    inbox, other = message_pb2.MailboxTarget(role=INBOX), created.mailbox.id
    names = {}
    for name, day, keywords, body, also in MESSAGES:
        targets = [inbox, *([message_pb2.MailboxTarget(mailbox_id=other)] if also else [])]
        refers = "" if name.endswith("0") else f"References: <{name[0]}0@x>\r\n"
        raw = f"Subject: {name[0]}\r\nMessage-ID: <{name}@x>\r\n{refers}\r\n{body}".encode()
        stored = await calls.append(
            ALICE, item(raw, internal_time_ms=day * DAY_MS, keywords=keywords, targets=targets)
        )
        names[stored.messages[0].message_id] = name
    role = mailbox_pb2.GetMailboxRequest(account_id=ALICE, mailbox_role=INBOX)
    return names, (await calls.mailboxes.GetMailbox(role)).mailbox.id, other


async def search_names(
    calls: ServiceStubs, names: dict[str, str], request: Request
) -> tuple[str, list[search_pb2.SearchMessagesResponse]]:
    """Run a search to its last page, and return the names of the results and the responses."""
    result = await fetch_all_pages(calls.messages.SearchMessages, request)
    return " ".join(names[each.id] for page in result for each in page.messages), result


async def test_a_page_reads_a_bounded_number_of_thread_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A page that has reached its budget of thread members leaves the next thread for later."""
    monkeypatch.setattr(search, "EXAMINED_MAX", 2)
    async with start_fake_node() as (_, calls):
        names, inbox, _ = await create_sample_threads(calls)
        condition = Filter(some_in_thread_have_keyword="$seen")
        for collapsed, expected in ((False, "a0 b0 a1 b1 a2"), (True, "a0 b0")):
            request = Request(
                account_id=ALICE, mailbox_id=inbox, filter=condition, collapse_threads=collapsed
            )
            result, responses = await search_names(calls, names, request)
            assert result == expected
            # A page examines one index row and then the three members of thread a.
            assert max(page.examined_messages for page in responses) == 1 + 3
            assert len(responses) > len(MESSAGES) // 2


@pytest.mark.parametrize("page_size", [0, 1])
async def test_a_thread_shows_its_first_match(page_size: int) -> None:
    """A collapsed search returns the first match of each thread (RFC 8621 section 4.4.3).

    This holds for every sort order, mailbox and page size, and for text conditions.
    """
    unseen, seen = Filter(not_keyword="$seen"), Filter(has_keyword="$seen")
    apple, tart = text(BODY, "apple"), text(BODY, "tart")
    oldest = search_pb2.SortKey()
    async with start_fake_node() as (_, calls):
        names, inbox, other = await create_sample_threads(calls)
        for condition, mailbox_id, sort, expected in (
            (None, "", [], "a0 b0 c0"),
            (None, inbox, [oldest], "c0 a2 b1"),
            (None, other, [], "a1 b1"),
            (None, other, [BY_UID], "a1 b1"),
            (None, inbox, [BY_SIZE], "a2 b1 c0"),
            (unseen, "", [], "b0 a1 c0"),
            (unseen, inbox, [oldest], "c0 a1 b0"),
            (seen, other, [], "b1 a2"),
            (apple, "", [], "a0 b0"),
            (apple, inbox, [oldest], "a2 b1"),
            (apple, other, [], "b1 a2"),
            (tart, "", [], "a2"),
            (apple, inbox, [BY_SIZE], "a2 b1"),
            (Filter(any_of=filter_list(unseen, apple)), "", [], "a0 b0 c0"),
            (Filter(any_of=filter_list(unseen, tart)), "", [oldest], "c0 a2 b0"),
            (Filter(all_of=filter_list(seen, apple)), "", [], "a0 b1"),
            (Filter(none_of=filter_list(apple)), inbox, [], "a1 c0"),
        ):
            request = Request(
                account_id=ALICE,
                mailbox_id=mailbox_id,
                filter=condition,
                sort=sort,
                page_size=page_size,
                collapse_threads=True,
            )
            result, _ = await search_names(calls, names, request)
            assert result == expected, (condition, mailbox_id, sort)


async def test_collapsing_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A collapsed search that must read too much uses a list, and its tokens require collapsing."""
    async with start_fake_node() as (_, calls):
        names, _, _ = await create_sample_threads(calls)
        apple, tart = text(BODY, "apple"), text(BODY, "tart")
        request = Request(account_id=ALICE, filter=apple, collapse_threads=True)
        with monkeypatch.context() as patch:
            # To decide on a2, the search must read the text of a0 and a1, which precede it.
            patch.setattr(search_service, "TEXTS_MAX", 1)
            assert (await search_names(calls, names, request))[0] == "a0 b0"
            request = Request(account_id=ALICE, filter=tart, collapse_threads=True)
            assert (await search_names(calls, names, request))[0] == "a2"
        assert (await search_names(calls, names, request))[0] == "a2"
        with monkeypatch.context() as patch:
            patch.setattr(threads, "READ_MAX", 2)
            assert (await search_names(calls, names, request))[0] == "a2"
        request = Request(account_id=ALICE, page_size=1, collapse_threads=True)
        first = await calls.messages.SearchMessages(request)
        other = Request(account_id=ALICE, page_size=1, page_token=first.next_page_token)
        error = await expect_error(calls.messages.SearchMessages(other))
        assert isinstance(error, errors.BadPageTokenError)
