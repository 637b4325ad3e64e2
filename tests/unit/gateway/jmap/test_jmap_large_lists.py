"""A client that sets no limit, such as aerc, sees a whole mailbox and causes bounded work."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from unittest import mock

import pytest

from jmap_site import make_message
from mailraft.accounts.submissions.access import call_store
from mailraft.client import errors
from mailraft.common.pacing import Pacer
from mailraft.gateway.jmap.core.encoding import encode_response
from mailraft.gateway.jmap.core.request import Invocation
from mailraft.gateway.jmap.core.values import encode_json
from mailraft.gateway.jmap.methods import email_updates, emails
from mailraft.node.services.reading import messages, query
from mailraft.v1 import message_service_pb2, query_pb2
from mailraft.wire import limits

pytestmark = pytest.mark.asyncio(loop_scope="module")
MESSAGES = [make_message("a"), make_message("b", "a"), make_message("c")]


async def test_a_query_returns_more_ids_than_a_page_has_rows(site, user, monkeypatch):
    """Only the limit for IDs applies, and the response reports it."""
    await site.store.append(user.name, MESSAGES)
    monkeypatch.setattr(limits, "PAGE_SIZE_MAX", 1)
    ids = (await user.call("Email/query"))["ids"]
    assert len(ids) == 3
    monkeypatch.setattr(limits, "IDS_PAGE_SIZE_MAX", 2)
    page = await user.call("Email/query")
    assert (page["ids"], page["limit"]) == (ids[:2], 2)


async def test_the_bodies_of_a_large_account_are_read_only_by_id(site, user, monkeypatch):
    """Without IDs, Email/get refuses to parse many messages, but still returns their metadata."""
    await site.store.append(user.name, MESSAGES)
    assert len((await user.call("Email/get", properties=["bodyStructure"]))["list"]) == 3
    monkeypatch.setattr(emails, "BODIES_WITHOUT_IDS_MAX", 2)
    monkeypatch.setattr(limits, "IDS_PAGE_SIZE_MAX", 2)
    assert await user.fail("Email/get", properties=["bodyStructure"]) == "requestTooLarge"
    ids = [each["id"] for each in (await user.call("Email/get", properties=["subject"]))["list"]]
    assert len((await user.call("Email/get", ids=ids, properties=["bodyStructure"]))["list"]) == 3


@pytest.mark.parametrize("collapse", [False, True])
async def test_ids_only_returns_the_ids_of_the_rows(site, user, monkeypatch, collapse):
    """Both forms of a page agree, and only rows can have snippets."""
    monkeypatch.setattr(query, "_CHUNK_IDS", 1)
    await site.store.append(user.name, MESSAGES)
    request = query_pb2.QueryMessagesRequest(
        account_id=user.name, query={"collapse_threads": collapse}, position=1
    )
    rows = (await call_store(site.store, request)).rows
    assert rows
    request.ids_only = True
    page = await call_store(site.store, request)
    assert not page.rows
    assert page.message_ids == [each.message.id for each in rows]
    assert page.thread_ids == [each.message.thread_id for each in rows]
    request.include_snippets = True
    with pytest.raises(errors.BadFieldError, match="ids_only"):
        await call_store(site.store, request)


async def test_ids_only_needs_rights_in_the_whole_account(site, user):
    """A stored thread would reveal hidden messages to the grantee of one mailbox."""
    owner = await site.add_user()
    inbox = owner.mailboxes["inbox"]
    await site.share(owner.name, user.name, "lr", mailbox_id=inbox)
    view = site.store.for_principal((await site.store.resolve_user(user.name)).principal)
    request = query_pb2.QueryMessagesRequest(
        account_id=owner.name, query={"mailbox_id": inbox}, ids_only=True
    )
    with pytest.raises(errors.RightsMissingError):
        await call_store(view, request)
    await site.share(owner.name, user.name, "lr")
    assert (await call_store(view, request)).total == 0


async def test_missing_and_malformed_ids_do_not_displace_others(site, user, monkeypatch):
    """BatchGetMessages keeps the order of the request across the chunks in which it reads."""
    monkeypatch.setattr(messages, "_CHUNK_MESSAGES", 3)
    first, second, third = (e.message_id for e in await site.store.append(user.name, MESSAGES))
    request = message_service_pb2.BatchGetMessagesRequest(account_id=user.name)
    request.messages.ids.ids.extend(["malformed", third, first, "Mvvvv", second])
    page = await call_store(site.store, request)
    assert [each.id for each in page.messages] == [third, first, second]
    assert page.not_found_ids == ["malformed", "Mvvvv"]


async def test_a_long_request_yields_between_its_emails(site, user, monkeypatch):
    """No more than one Email is described, parsed or changed without a checkpoint."""
    await site.store.append(user.name, MESSAGES)
    ids = (await user.call("Email/query"))["ids"]
    events = []

    def record(owner, name):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: events.append(name) or real(*a, **k))

    async def checkpoint(_, **__):
        events.append("checkpoint")

    monkeypatch.setattr(Pacer, "checkpoint", checkpoint)
    record(emails, "describe_message")
    record(emails, "parse_email")
    record(email_updates, "apply_patch")
    await user.call("Email/get", ids=ids)
    await user.call("Email/set", update={each: {"keywords/a": True} for each in ids})
    steps = [each for each in events if each != "checkpoint"]
    assert Counter(steps) == {"describe_message": 3, "parse_email": 3, "apply_patch": 3}
    assert all("checkpoint" in pair for pair in pairwise(events))


@pytest.mark.parametrize("items", [["ü"] * 50_000, [{"a": "x" * 20_000}] * 20, []], ids=len)
async def test_a_large_response_is_encoded_in_steps(items):
    """The JSON is the same, and each step has a small part of it."""
    response = Invocation("Email/get", {"list": items, "notFound": None, "ids": [1]}, "c")
    pacer = mock.AsyncMock(Pacer)
    encoded = await encode_response(response, 10**6, pacer)
    assert encoded == encode_json(response)
    assert pacer.checkpoint.await_count > len(encoded) // 25_000
