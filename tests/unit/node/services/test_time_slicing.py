"""Tests that long calls yield to the event loop fairly and still complete."""

from __future__ import annotations

import asyncio
import math
from unittest import mock

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    BOB,
    MAIL,
    FakeNode,
    delivery,
    item,
    request_id,
    start_fake_node,
)

from mailraft.common import pacing
from mailraft.node.services import time_slicing
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import messages
from mailraft.v1 import batch_pb2, delivery_pb2, message_service_pb2, search_pb2
from mailraft.wire.fairness.account_shares import current_account


@pytest.mark.parametrize("batched", [False, True])
async def test_a_call_with_many_messages_yields_between_them(
    batched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Appends, deliveries and batches check their time slice for each message."""
    count, checks = 20, 0
    real = pacing.Pacer.checkpoint

    async def counted(step: pacing.Pacer) -> None:
        nonlocal checks
        checks += 1
        await real(step)

    monkeypatch.setattr(pacing, "TIME_SLICE_S", 0.0)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        await calls.create(BOB)
        monkeypatch.setattr(pacing.Pacer, "checkpoint", counted)
        deliveries = [delivery(MAIL, ALICE, BOB) for _ in range(count)]
        if batched:
            request = batch_pb2.ExecuteRequest()
            for each in deliveries:
                one = delivery_pb2.DeliverMessagesRequest(deliveries=[each])
                request.items.add(deliver_messages=one)
            results = (await calls.batch.Execute(request)).results
            assert all(each.HasField("deliver_messages") for each in results)
        else:
            assert all(not one.code for each in await calls.deliver(*deliveries) for one in each)
            response = await calls.append(ALICE, *(item(MAIL) for _ in range(count)))
            assert len(response.messages) == count
        assert checks >= 2 * count


async def test_a_read_starts_at_once_unless_its_account_has_others_waiting():
    """A short search waits for no other account's scans, and cannot overtake its own account's."""
    scheduler = time_slicing.ReadScheduler()
    started = []

    async def start_read(account, *, is_first=True):
        current_account.set(account)
        await scheduler.wait_for_slice(HandlerCall(FakeNode(), math.inf), is_first=is_first)
        started.append((account, is_first))

    await asyncio.gather(
        start_read("busy", is_first=False), start_read("busy"), start_read("quiet")
    )
    assert started == [("quiet", True), ("busy", False), ("busy", True)]


async def test_a_read_ignores_the_writes_while_it_waits_for_a_result():
    """A query's first pause can be a wait for a thread or the search index, within its slice."""
    rows = {b"key": b"old"}
    live = mock.Mock(get=rows.get, pin=rows.copy)
    view = time_slicing.PinnableView(live)

    async def write():
        rows[b"key"] = b"new"

    def read():
        yield write()
        return view.get(b"key")

    call = HandlerCall(FakeNode(), math.inf)
    value = await time_slicing.ReadScheduler().run(read(), view, call)
    assert value == b"old"
    assert rows[b"key"] == b"new"


@pytest.mark.parametrize("selector", ["ids", "uid_set"])
@pytest.mark.parametrize(
    "options", [{}, {"body_page_bytes": 100_000}, {"include_imap_summaries": True}], ids=str
)
async def test_a_page_of_messages_pauses_and_shows_one_state(selector, options, monkeypatch):
    """BatchGetMessages yields between its chunks, and ignores the writes during the pauses."""
    monkeypatch.setattr(messages, "_CHUNK_MESSAGES", 2)
    monkeypatch.setattr(messages, "_CHUNK_UIDS", 2)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        stored = [each for [each] in await calls.deliver(*(delivery(MAIL, ALICE) for _ in "12345"))]
        ids = [each.message_id for each in stored]
        request = message_service_pb2.BatchGetMessagesRequest(account_id=ALICE, **options)
        if selector == "ids":
            request.messages.ids.ids.extend(ids)
        else:
            [membership] = stored[0].memberships
            request.messages.uid_set.mailbox_id = membership.mailbox_id
            request.messages.uid_set.uid_validity = membership.uid_validity
            request.messages.uid_set.ranges.extend([1, 3, 4, 9])
        before = await calls.messages.BatchGetMessages(request)
        keywords = []

        async def write_instead(_):
            keywords.append(f"k{len(keywords)}")
            change = message_service_pb2.ModifyKeywordsRequest(account_id=ALICE, add=keywords)
            change.request_id = request_id()
            change.messages.ids.ids.extend(ids)
            await calls.messages.ModifyKeywords(change)

        monkeypatch.setattr(pacing.Pacer, "is_expired", lambda _: True)
        monkeypatch.setattr(pacing.Pacer, "wait_for_turn", write_instead)
        page = await calls.messages.BatchGetMessages(request)
    assert len(keywords) >= 2
    assert [each.id for each in page.messages] == ids
    assert page.state == before.state
    assert page.messages == before.messages
    assert page.bodies == before.bodies


@pytest.mark.parametrize(
    "request_type", [search_pb2.SearchMessagesRequest, message_service_pb2.ListMessagesRequest]
)
async def test_a_page_of_a_scan_lasts_for_several_slices(request_type, monkeypatch):
    """It ends with its time, so callers would otherwise get many short or empty pages."""
    restart = pacing.Pacer.restart
    durations = []

    def record(pacer, slices=1):
        durations.append(slices)
        restart(pacer, slices)

    monkeypatch.setattr(pacing.Pacer, "restart", record)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        [[stored]] = await calls.deliver(delivery(MAIL, ALICE))
        request = request_type(account_id=ALICE, mailbox_id=stored.memberships[0].mailbox_id)
        request.filter.not_keyword = "$seen"
        method = getattr(calls.messages, request_type.__name__.removesuffix("Request"))
        assert len((await method(request)).messages) == 1
    assert durations == [time_slicing.PAGE_SLICES]
