"""A consumer of new mail learns of a rename, and the webhook example skips no event."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from examples import webhook

from api_site import ApiSite, run_api_site
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.client import ChangeCause, Client, ObjectType
from mailraft.v1.common_pb2 import MAILBOX_ROLE_INBOX
from mailraft.v1.feed_pb2 import WatchFeedRequest, WatchFeedResponse
from mailraft.v1.feed_pb2_grpc import FeedServiceStub
from submission_feed import read_until_now, start_feed

OLD = "shop@old.test"
NEW = "shop@new.test"
RAW = b"Subject: Order\r\n\r\nText\r\n"
DELIVERED = [ChangeCause.DELIVERED]


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ApiSite]:
    """Yield a store that has the account OLD."""
    async with run_api_site(tmp_path, gateways=0) as site:
        await site.connect().create_account(OLD)
        yield site


async def read_response(api: ApiSite, cursor: str, **event_filter: Any) -> WatchFeedResponse:
    """Return the first response to a plain stub that has more than a cursor."""
    request = WatchFeedRequest(cursor=cursor, filter=event_filter)
    call = FeedServiceStub(api.open_channel()).WatchFeed(request, timeout=20)
    while True:
        response = await call.read()
        if response.events or response.account_deletions:
            call.cancel()
            return response


async def test_every_filter_reports_a_rename(api: ApiSite) -> None:
    """It reports neither the deletion of another account, nor the copies of the messages."""
    mail = api.connect()
    await mail.deliver(RAW, to=[OLD])
    cursor = await start_feed(mail)
    await mail.create_account("other")
    await mail.delete_account("other")
    await AccountRename(mail, OLD, NEW).run()
    for event_filter in (
        {"account_ids": [OLD], "causes": DELIVERED},
        {"account_ids": [OLD], "types": [ObjectType.MESSAGE]},
        {"account_ids": [OLD], "mailbox_roles": [MAILBOX_ROLE_INBOX]},
        {"domains": ["old.test"], "causes": DELIVERED},
    ):
        response = await read_response(api, cursor, **event_filter)
        assert [each.account_id for each in response.account_deletions] == [OLD]
        assert not response.events
    response = await read_response(api, cursor, account_ids=[OLD], kinds=["CHANGE_KIND_DESTROYED"])
    assert not response.account_deletions


async def test_the_client_warns_and_continues(
    api: ApiSite, caplog: pytest.LogCaptureFixture
) -> None:
    """The filter matches the next account with the old name, as it did in earlier releases."""
    mail = api.connect()
    async with aclosing(mail.watch_feed(causes=DELIVERED, account_ids=[OLD])) as responses:
        await anext(responses)
        await AccountRename(mail, OLD, NEW).run(keep_old_address=False)
        await mail.deliver(RAW, to=[NEW])
        await mail.create_account(OLD)
        await mail.deliver(RAW, to=[OLD])
        async for response in responses:
            if response.events:
                break
    assert [each.account_id for each in response.events] == [OLD]
    assert caplog.text.count(f"{OLD} was renamed or deleted") == 1


async def test_the_webhook_receives_unreadable_mail(
    api: ApiSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ID stays the same, so that the receiver still recognizes a repetition."""
    post = Mock()
    monkeypatch.setattr(webhook, "post", post)
    mail = api.connect()
    cursor = await start_feed(mail)
    await mail.deliver(RAW, to=[OLD])
    [event] = await read_until_now(mail, cursor)

    def announce() -> dict[str, str]:
        post.reset_mock()
        with Client(api.addresses["node"], certs=api.certs) as client:
            webhook.announce(client, event, Mock())
        return post.call_args.args[1]

    complete = await asyncio.to_thread(announce)
    assert complete["subject"] == "Order"
    empty = complete | {"subject": "", "preview": ""}
    await mail.expunge_messages(OLD, [event.message_id])
    assert await asyncio.to_thread(announce) == empty | {"error": "MESSAGE_NOT_FOUND"}
    await AccountRename(mail, OLD, NEW).run(keep_old_address=False)
    assert await asyncio.to_thread(announce) == empty | {"error": "ACCOUNT_NOT_FOUND"}
    await mail.create_account(OLD)
    await mail.deliver(RAW, to=[OLD])
    assert await asyncio.to_thread(announce) == empty | {"error": "ACCOUNT_NOT_FOUND"}
