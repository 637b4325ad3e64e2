"""The API features that gateways need: raw headers, paths, UID ranges and changing watches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, Client, MessageView, WatchList, calls, errors
from mailraft.client.watching import AccountWatchProgress
from mailraft.common import pacing
from mailraft.node.mailstore.queries import queries, search, uid_gaps
from mailraft.node.services.reading import headers
from mailraft.node.services.reading import search as searches
from mailraft.passwords import hashes as passwords
from mailraft.v1 import change_pb2, common_pb2
from mailraft.v1.search_pb2 import MessageFilter, SearchMessagesResponse

MESSAGES = [b"X-Kind: %d\r\nSubject: \xe4\r\n\r\nX-Kind: 1\r\n" % (n // 5 % 2) for n in range(20)]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[str]:
    """Yield the address of a running node."""
    async with run_single_node(tmp_path) as address:
        yield address


@pytest.fixture
async def mail(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node where alice has the test messages and bob has none."""
    async with AsyncClient(node, insecure=True) as client:
        for account in ("alice", "bob"):
            await client.create_account(account)
        await client.append("alice", MESSAGES)
        yield client


async def make_uid_set(mail: AsyncClient, *ranges: int) -> common_pb2.UidSet:
    """Return a UID set with the given ranges in alice's INBOX."""
    inbox = await mail.get_mailbox("alice", "INBOX")
    return common_pb2.UidSet(mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=ranges)


async def test_selected_messages_are_yielded_across_pages(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any number of ids, or a UID set, yields each existing message once and in order."""
    monkeypatch.setattr(headers, "PAGE_MESSAGES_MAX", 3)

    async def list_ids(selection) -> list[str]:
        messages = mail.iter_selected_messages("alice", selection, view=MessageView.HEADER)
        return [each.id async for each in messages]

    ids = await list_ids(await make_uid_set(mail, 1, 100))
    assert len(set(ids)) == len(ids) == len(MESSAGES)
    unknown = [f"M{number}" for number in range(1_000, 2_100)]
    assert await list_ids([*ids[10:], *unknown, *ids]) == [*ids[10:], *ids[:10]]
    assert await list_ids([]) == []


async def test_headers_are_returned_verbatim(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The HEADER view returns raw headers across pages, and omits rather than cuts an oversized
    one.
    """
    monkeypatch.setattr(headers, "PAGE_MESSAGES_MAX", 3)
    odd = [b"A: b\n\ntext", b"\r\ntext", b"A: no end", b"A: " + b"x" * 70_000 + b"\r\n\r\n"]
    await mail.append("alice", odd)
    selection = await make_uid_set(mail, 20, 24)
    first = await mail.get_messages("alice", selection, view=MessageView.HEADER)
    token = first.next_page_token
    second = await mail.get_messages("alice", selection, view=MessageView.HEADER, page_token=token)
    found = [each.header for each in (*first.messages, *second.messages)]
    assert found == [b"X-Kind: 1\r\nSubject: \xe4\r\n\r\n", b"A: b\n\n", b"\r\n", odd[2], b""]
    one = await mail.get_message("alice", first.messages[0].id, view=MessageView.HEADER)
    assert one == first.messages[0]
    with pytest.raises(errors.BadFieldError, match="HEADER is supported only by GetMessage"):
        await mail.list_messages("alice", view=MessageView.HEADER)


@pytest.mark.slow
async def test_a_mailbox_is_found_by_its_exact_path(mail: AsyncClient) -> None:
    """get_mailbox_by_path compares names exactly, starting at the top level."""
    parent = await mail.create_mailbox("alice", "Archive")
    created = await mail.create_mailbox("alice", "20/26", parent_id=parent.id)
    assert await mail.get_mailbox_by_path("alice", ["Archive", "20/26"]) == created
    for names in (["20/26"], ["archive"], ["Archive", ""]):
        with pytest.raises(errors.MailboxNotFoundError):
            await mail.get_mailbox_by_path("alice", names)
    with pytest.raises(errors.BadFieldError):
        await mail.get_mailbox_by_path("alice", [])


async def test_search_uids_is_independent_of_paging(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """search_uids returns the same ranges wherever the server's pages end."""
    kind = MessageFilter(header={"name": "x-kind", "value": "1"})
    some = MessageFilter(all_of={"filters": [{"uid_set": await make_uid_set(mail, 7, 16)}, kind]})
    for examined_max in (1, 3, 100):
        monkeypatch.setattr(search, "EXAMINED_MAX", examined_max)
        monkeypatch.setattr(searches, "UIDS_MAX", 2 * examined_max)
        assert await mail.search_uids("alice", kind) == [(6, 10), (16, 20)]
        assert await mail.search_uids("alice", some) == [(7, 10), (16, 16)]


def test_uids_are_extracted_from_the_messages_of_an_old_node() -> None:
    """UID ranges are built from complete messages, which nodes before 0.4.0 return instead."""
    memberships = [{"mailbox_id": "F1", "uid": 3}, {"mailbox_id": "F2", "uid": 9}]
    found = [(1, 2)]
    calls.add_uids(found, SearchMessagesResponse(messages=[{"memberships": memberships}]), "F1")
    assert found == [(1, 3)]


async def test_a_search_among_uids_finds_each_once(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search within UID ranges finds each message once, despite page ends and overlapping
    ranges.
    """
    monkeypatch.setattr(search, "EXAMINED_MAX", 2)
    only = MessageFilter(uid_set=await make_uid_set(mail, 2, 4, 4, 5, 9, 9, 19, 2**32 - 1))
    assert await mail.search_uids("alice", only) == [(2, 5), (9, 9), (19, 20)]


async def test_uids_of_a_large_mailbox(mail: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """list_uids uses the recorded UID gaps while they are few, and scans the mailbox otherwise."""
    monkeypatch.setattr(queries, "UIDS_MAX", 2)
    monkeypatch.setattr(pacing, "TIME_SLICE_S", 0)
    with monkeypatch.context() as without_a_walk:
        without_a_walk.delattr(queries, "list_uid_ranges")
        assert await mail.list_uids("alice") == [(1, 20)]
        await mail.expunge_messages("alice", await make_uid_set(mail, 1, 1, 5, 6, 8, 8, 20, 20))
        assert await mail.list_uids("alice") == [(2, 4), (7, 7), (9, 19)]
    monkeypatch.setattr(uid_gaps, "GAPS_MAX", 3)
    await mail.expunge_messages("alice", await make_uid_set(mail, 10, 10))
    assert await mail.list_uids("alice") == [(2, 4), (7, 7), (9, 9), (11, 19)]


@pytest.mark.slow
async def test_accounts_are_added_and_removed_while_a_watch_runs(mail: AsyncClient) -> None:
    """A watch can start with an empty WatchList and follows later additions and removals."""
    accounts = WatchList()
    async with aclosing(mail.watch(accounts)) as events:
        asyncio.get_running_loop().call_later(0.01, accounts.add, "alice")
        assert (await anext(events)).account_id == "alice"
        accounts.remove("alice")
        accounts.add("bob")
        assert (await anext(events)).change.subscribed
        for account in ("alice", "bob"):
            await mail.deliver(MESSAGES[0], [account])
        assert (await anext(events)).account_id == "bob"


@pytest.mark.slow
@pytest.mark.usefixtures("mail")
async def test_a_watch_list_works_with_the_blocking_client(node: str) -> None:
    """In the blocking client, an account that is removed and added again gets a new
    subscription.
    """

    def watch() -> None:
        accounts = WatchList()
        with Client(node, insecure=True) as mail, closing(mail.watch(accounts)) as events:
            for added, removed in (("alice", "bob"), ("bob", "alice"), ("alice", "bob")):
                accounts.remove(removed)
                accounts.add(added)
                assert next(events).change.subscribed
                for account in (removed, added):
                    mail.deliver(MESSAGES[0], [account])
                assert next(events).account_id == added

    await asyncio.to_thread(watch)


def test_the_end_of_an_old_subscription_does_not_end_the_new_one() -> None:
    """The confirmation of an earlier unsubscribe does not end a newer subscription to the
    account.
    """
    accounts = WatchList()
    progress = AccountWatchProgress(accounts, [])
    for change in (accounts.add, accounts.remove, accounts.add):
        change("alice")
        assert len(progress.poll_requests()) == 1
    subscribed = change_pb2.WatchResponse(account_id="alice", change={"subscribed": True})
    ended = change_pb2.WatchResponse(account_id="alice", end={})
    assert [progress.process(each) for each in (subscribed, ended, subscribed)] == [
        False,
        False,
        True,
    ]


def test_a_new_stream_awaits_no_confirmation_from_the_old_one() -> None:
    """An account that was removed while the stream was broken can be watched again."""
    accounts = WatchList()
    progress = AccountWatchProgress(accounts, [])
    accounts.add("alice")
    progress.build_initial_requests()
    accounts.remove("alice")
    assert progress.build_initial_requests() == []
    accounts.add("alice")
    progress.poll_requests()
    subscribed = change_pb2.WatchResponse(account_id="alice", change={"subscribed": True})
    assert progress.process(subscribed)


@pytest.mark.slow
async def test_a_verified_password_is_cached_while_it_is_set(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A verified password needs no hashing again, but only for its account and until it changes."""
    for account in ("alice", "bob"):
        await mail.set_password(account, passwords.hash_password(f"of {account}"))
    await mail.check_password("alice", "of alice")
    monkeypatch.setattr(passwords, "matches", lambda *_: False)
    await mail.check_password("alice", "of alice")
    for account, wrong in (("bob", "of alice"), ("alice", "of bob")):
        with pytest.raises(errors.LoginFailedError):
            await mail.check_password(account, wrong)
    await mail.set_password("alice", passwords.hash_password("new"))
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "of alice")
