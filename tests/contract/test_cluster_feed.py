"""The events, causes, filters and scopes of WatchFeed, through a node and a router."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from functools import partial
from unittest import mock

import pytest

from api_site import run_api_site
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import ChangeCause, ChangeKind, Client, NewMessage, ObjectType, errors
from mailraft.cluster.ops.certs import authority
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.router.server.feed import _FeedMerger
from mailraft.v1.common_pb2 import MAILBOX_ROLE_DRAFTS, MAILBOX_ROLE_INBOX
from mailraft.v1.feed_pb2 import WatchFeedRangeRequest, WatchFeedResponse
from mailraft.wire.server.access import Role
from mailraft.wire.slots import SLOTS
from three_nodes import wait_until

RAW = b"Subject: hello\r\n\r\nText\r\n"
ANN = "ann@example.org"
BOB = "bob@example.com"


@pytest.fixture
async def site(tmp_path):
    """Run a node and a router with two accounts."""
    async with run_api_site(tmp_path, gateways=0) as running:
        mail = running.connect()
        for name in (ANN, BOB):
            await mail.create_account(name)
        yield running


async def read_cursor(mail, **options):
    """Return a cursor at the present."""
    async with aclosing(mail.watch_feed(**options)) as responses:
        return (await anext(responses)).cursor


async def read_events(mail, cursor, count, **options):
    """Return at least `count` events after a cursor."""
    events = []
    async with asyncio.timeout(30), aclosing(mail.watch_feed(cursor, **options)) as responses:
        while len(events) < count:
            events += (await anext(responses)).events
    return events


def summarize(event):
    """Return the kind, the cause, and the roles of the current and the former mailboxes."""
    return (
        ChangeKind(event.kind).name,
        ChangeCause(event.cause).name,
        [each.role for each in event.mailboxes],
        [each.role for each in event.removed_from],
    )


async def test_events_describe_each_change_as_it_was(site):
    """They are complete although the account is gone before the consumer reads them."""
    mail = site.connect()
    cursor = await read_cursor(mail)
    drafts = await mail.create_mailbox(ANN, "Drafts", role=MAILBOX_ROLE_DRAFTS)
    [receipt] = (await mail.deliver(RAW, to=[ANN])).recipients
    ids = [receipt.message_id]
    await mail.modify_keywords(ANN, ids, add=["$seen"])
    await mail.move_messages(ANN, ids, drafts.id, source="INBOX")
    await mail.copy_messages(ANN, ids, "INBOX")
    await mail.expunge_messages(ANN, ids)
    await mail.undelete_messages(ANN, ids)
    await mail.delete_mailbox(ANN, drafts.id, force=True)
    await mail.delete_account(ANN, force=True)
    await mail.create_account(ANN)
    consumer = site.connect(via="router")
    events = await read_events(consumer, cursor, 12)
    inbox = [MAILBOX_ROLE_INBOX]
    draft = [MAILBOX_ROLE_DRAFTS]
    messages = [each for each in events if each.type == ObjectType.MESSAGE]
    assert [*map(summarize, messages)] == [
        ("CREATED", "DELIVERED", inbox, []),
        ("UPDATED", "FLAGS_CHANGED", inbox, []),
        ("UPDATED", "MOVED", draft, inbox),
        ("UPDATED", "COPIED", draft + inbox, []),
        ("DESTROYED", "EXPUNGED", [], draft + inbox),
        ("CREATED", "UNDELETED", draft + inbox, []),
        ("UPDATED", "MAILBOX_DELETED", inbox, draft),
    ]
    assert {(each.message_id, each.thread_id) for each in messages} == {
        (receipt.message_id, receipt.thread_id)
    }
    assert messages[0].state == receipt.state
    assert [(each.type, each.kind) for each in events if not each.cause] == [
        (ObjectType.MAILBOX, ChangeKind.CREATED),
        (ObjectType.MAILBOX, ChangeKind.DESTROYED),
        (ObjectType.ACCOUNT, ChangeKind.DESTROYED),
        (ObjectType.ACCOUNT, ChangeKind.CREATED),
        (ObjectType.MAILBOX, ChangeKind.CREATED),
    ]
    current = (await consumer.get_account(ANN)).incarnation
    assert events[0].incarnation != events[-1].incarnation == current


async def test_only_deliveries_look_like_new_mail(site):
    """Drafts, imports and renames have their own causes, but a delivered blob does not."""
    mail = site.connect()
    drafts = await mail.create_mailbox(ANN, "Drafts", role=MAILBOX_ROLE_DRAFTS)
    cursor = await read_cursor(mail)
    await mail.deliver(RAW + b"line\r\n" * 200_000, to=[ANN])
    await mail.append(ANN, [RAW], drafts.id)
    await mail.append(ANN, [NewMessage(RAW, ("$Draft",))])
    await mail.append(ANN, [RAW], drafts.id, cause=ChangeCause.IMPORTED)
    await mail.append(BOB, [RAW])
    await rename_account(mail, BOB, "robert@example.com")
    with pytest.raises(errors.BadFieldError, match="cause"):
        await mail.append(ANN, [RAW], cause=ChangeCause.EXPIRED)
    events = await read_events(mail, cursor, 6, types=[ObjectType.MESSAGE])
    assert [ChangeCause(each.cause).name for each in events] == [
        "DELIVERED",
        "DRAFT_SAVED",
        "DRAFT_SAVED",
        "IMPORTED",
        "APPENDED",
        "RENAMED",
    ]


async def test_a_merged_thread_does_not_look_like_new_mail(site):
    """The message that a delivery moves to another thread has its own cause."""
    mail = site.connect()
    threads = set()
    for name in (b"a", b"b"):
        receipt = await mail.deliver(b"Message-ID: <%s@x>\r\n" % name + RAW, to=[ANN])
        threads.add(receipt.recipients[0].thread_id)
    cursor = await read_cursor(mail)
    await mail.deliver(b"References: <a@x> <b@x>\r\n" + RAW, to=[ANN])
    new, moved = sorted(await read_events(mail, cursor, 2), key=lambda each: each.kind)
    assert (new.cause, moved.cause) == (ChangeCause.DELIVERED, ChangeCause.THREAD_MERGED)
    assert {moved.thread_id, moved.previous_thread_id} == threads
    assert new.thread_id == moved.thread_id


async def test_each_filter_selects_its_events(site):
    """A filter that can never match is an error."""
    mail = site.connect()
    work = await mail.create_mailbox(BOB, "Work")
    [old] = await mail.append(BOB, [RAW], work.id)
    cursor = await read_cursor(mail)
    await mail.modify_keywords(BOB, [old.message_id], add=["$seen"])
    await mail.deliver(RAW, to=[ANN])
    for options in (
        {"causes": [ChangeCause.DELIVERED]},
        {"kinds": [ChangeKind.CREATED]},
        {"account_ids": [ANN], "domains": ["example.net"]},
        {"domains": ["Example.ORG"]},
        {"mailbox_roles": [MAILBOX_ROLE_INBOX]},
    ):
        assert [each.account_id for each in await read_events(mail, cursor, 1, **options)] == [ANN]
    for options in (
        {"causes": [99]},
        {"types": [ObjectType.THREAD]},
        {"domains": ["@example.org"]},
        {"partition": 1},
    ):
        with pytest.raises(errors.BadFieldError, match=next(iter(options))):
            await read_cursor(mail, **options)


@pytest.mark.parametrize("via", ["node", "router"])
async def test_a_limited_certificate_gets_only_its_accounts(site, via):
    """This holds even with the cursor of an unlimited caller."""
    mail = site.connect()
    cursor = await read_cursor(mail)
    await mail.deliver(RAW, to=[BOB, ANN])
    authority.issue(
        site.certs, "domain", Role.SERVICE, permissions=["read"], domains=["example.org"]
    )
    authority.issue(site.certs, "pattern", Role.SERVICE, accounts=["ann*"])
    for name in ("domain", "pattern"):
        limited = site.connect(name, via)
        assert [each.account_id for each in await read_events(limited, cursor, 1)] == [ANN]
        with pytest.raises(errors.AccountNotAllowedError):
            await read_cursor(limited, account_ids=[BOB])


@pytest.mark.parametrize("via", ["node", "router"])
async def test_a_filtered_feed_advances_and_ends_with_its_consumer(site, via, monkeypatch):
    """The cursor moves without a matching event, and closing the feed releases the shard."""
    monkeypatch.setattr("mailraft.wire.feed.HEARTBEAT_S", 0.02)
    mail = site.connect(via=via)
    with mock.patch.object(Replica, "listen", autospec=True, side_effect=Replica.listen) as listen:
        async with aclosing(mail.watch_feed(account_ids=[ANN])) as responses:
            first = await anext(responses)
            await mail.deliver(RAW, to=[BOB])
            while (response := await anext(responses)).cursor == first.cursor:
                pass
            assert not response.events
    replica = listen.call_args.args[0]
    await wait_until(lambda: not replica._watchers)


async def test_a_range_ends_when_its_shard_loses_a_slot(site, monkeypatch):
    """The stream issues no position from after a split."""
    mail = site.connect()
    request = WatchFeedRangeRequest(shard=1, last_slot=SLOTS - 1)
    async with aclosing(mail._transport.stream(request, 30)) as pages:
        first = await anext(pages)
        monkeypatch.setattr(ownership, "read_slots", lambda _: range(SLOTS - 1))
        await mail.deliver(RAW, to=[ANN])
        async for page in pages:
            assert page == first


async def test_the_client_resumes_and_reports_an_outage(site, monkeypatch):
    """A stream that cannot be reopened does not look like an absence of mail."""
    mail = site.connect()
    requested = []

    async def stream(request, _deadline_s, _start_timeout_s):
        requested.append(request.cursor)
        if len(requested) == 1:
            yield WatchFeedResponse(cursor="first")
        raise errors.ShuttingDownError

    monkeypatch.setattr(mail._transport, "stream", stream)
    async with aclosing(mail.watch_feed()) as responses:
        assert not (await anext(responses)).delayed
        assert await anext(responses) == WatchFeedResponse(cursor="first", delayed=True)
    assert requested == ["", "first"]
    with pytest.raises(errors.ShuttingDownError):
        await read_cursor(mail)


@pytest.mark.parametrize("is_blocking", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_the_client_reports_servers_that_do_not_resume(site, monkeypatch, is_blocking):
    """The report does not wait for the stream's deadline, and no event is lost after it."""
    monkeypatch.setattr("mailraft.client.watching.FEED_RESUME_TIMEOUT_S", 0.05)
    for package in ("aio", "sync"):
        monkeypatch.setattr(f"mailraft.client.{package}.changes._FEED_DEADLINE_S", 600)
    mail = site.connect()
    async with AsyncExitStack() as stack:
        if is_blocking:
            blocking = stack.enter_context(
                Client(site.addresses["node"], certs=site.certs, name="admin")
            )
            read = partial(asyncio.to_thread, next, blocking.watch_feed())
        else:
            responses = await stack.enter_async_context(aclosing(mail.watch_feed()))
            read = partial(anext, responses)
        with mock.patch.object(_FeedMerger, "read_response", side_effect=errors.ShuttingDownError):
            first = await read()
            with mock.patch.object(_FeedMerger, "start", side_effect=asyncio.Event().wait):
                report = await asyncio.wait_for(read(), 20)
        assert report == WatchFeedResponse(cursor=first.cursor, delayed=True)
        await mail.deliver(RAW, to=[ANN])
        while not (response := await read()).events:
            pass
        assert not response.delayed
