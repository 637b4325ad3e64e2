"""Tests that expensive or invalid requests use bounded event loop time, work and memory."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import Callable
from unittest.mock import patch

import grpc
import pytest
from tests.unit.node.services.test_node import ALICE, fetch_all_pages, request_id, start_fake_node
from tests.unit.node.services.test_search import (
    MESSAGES,
    Filter,
    Request,
    create_sample_account,
    filter_list,
    text,
)

from mailraft.common import pacing
from mailraft.internal.v1 import record_pb2
from mailraft.mime import folding
from mailraft.node.admin.hot_spots import HotSpots
from mailraft.node.mailstore.queries import filters, search_scans
from mailraft.node.search_index.history import PinnedAccount
from mailraft.node.services import time_slicing, validate
from mailraft.v1 import delivery_pb2, message_service_pb2, search_pb2
from mailraft.wire import errors
from mailraft.wire.server.call_stats import ServedCall
from mailraft.wire.slots import compute_slot

BY_SIZE = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SIZE)
SUBJECT = search_pb2.TEXT_FIELD_SUBJECT
CONDITIONS = 250


async def test_a_header_is_folded_once_per_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """A header field is case-folded once per message, however many conditions use it."""
    folds: list[str] = []
    real = folding.fold_text
    async with start_fake_node() as (_, calls):
        await create_sample_account(calls)
        monkeypatch.setattr(folding, "fold_text", lambda text: folds.append(text) or real(text))
        many_conditions = Filter(
            any_of=filter_list(*(text(SUBJECT, f"none {n}") for n in range(CONDITIONS)))
        )
        response = await calls.messages.SearchMessages(
            Request(account_id=ALICE, filter=many_conditions)
        )
        assert not response.messages
        assert response.examined_messages == len(MESSAGES)
    assert len(folds) == CONDITIONS + len(MESSAGES)


def test_nothing_is_found_across_two_values() -> None:
    """A search string cannot match across the boundary between two addresses of a field."""
    record = record_pb2.MessageRecord()
    candidate = filters.SearchCandidate(record)
    for name in ("ann", "bob"):
        candidate.derived.envelope.to_addrs.add(name=name, mailbox=name, host="x.org")
    found = candidate.fold_field("to")
    assert found is not None
    assert "ann <ann@x.org>" in found
    assert "bob <bob@x.org>" in found
    assert "x.org>bob" not in found
    assert candidate.fold_field("cc") is None


@pytest.mark.parametrize("sort", [[], [BY_SIZE]])
@pytest.mark.parametrize("collapse", [False, True])
async def test_a_search_yields_after_each_message(
    sort: list[search_pb2.SortKey], collapse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search whose time slice expires after each message lets others run and still finds all.

    A page of an index scan ends with a token, and a page that needs sorting pauses.
    """
    iterations = 0

    async def others() -> None:
        nonlocal iterations
        while True:
            await asyncio.sleep(0)
            iterations += 1

    unseen = Filter(none_in_thread_have_keyword="$seen")
    async with start_fake_node() as (_, calls):
        names, _, _ = await create_sample_account(calls)
        request = Request(account_id=ALICE, filter=unseen, sort=sort, collapse_threads=collapse)
        expected_ids = [each.id for each in (await calls.messages.SearchMessages(request)).messages]
        # A cached table would spare a sorted search from reading the messages.
        monkeypatch.setattr(PinnedAccount, "continues", lambda *_: False)
        paused = 0
        pin = time_slicing.PinnableView.pin

        def count_pause(view: time_slicing.PinnableView) -> None:
            nonlocal paused
            paused += 1
            pin(view)

        # The scheduler pins the view at each pause of a scan or of the query index.
        monkeypatch.setattr(time_slicing.PinnableView, "pin", count_pause)
        background = asyncio.ensure_future(others())
        with patch.object(pacing, "TIME_SLICE_S", 0.0):
            response = await fetch_all_pages(calls.messages.SearchMessages, request)
        background.cancel()
    assert [each.id for page in response for each in page.messages] == expected_ids
    assert sorted(names[each] for each in expected_ids) == ["lists", "photos", "reply"]
    assert paused >= len(MESSAGES)
    assert iterations > paused
    if not sort:
        assert len(response) == len(MESSAGES)


async def test_messages_expunged_while_a_search_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A search page reflects the state at its start, even if messages are expunged meanwhile."""
    monkeypatch.setattr(search_scans, "CHUNK_ROWS", 1)  # Some rows are then read after a pause.
    async with start_fake_node() as (_, calls):
        names, inbox, _ = await create_sample_account(calls)
        request = Request(account_id=ALICE, mailbox_id=inbox, sort=[BY_SIZE])
        before = await calls.messages.SearchMessages(request)
        # The first call comes before the read.
        real, to_expunge = (
            time_slicing.ReadScheduler.wait_for_slice,
            [*names, None],
        )

        async def turn(self: time_slicing.ReadScheduler, call: object, **options) -> None:
            if to_expunge and (message := to_expunge.pop()):
                expunge = message_service_pb2.ExpungeMessagesRequest(account_id=ALICE)
                expunge.request_id = request_id()
                expunge.messages.ids.ids.append(message)
                await calls.messages.ExpungeMessages(expunge)
            await real(self, call, **options)

        monkeypatch.setattr(time_slicing.ReadScheduler, "wait_for_slice", turn)
        with patch.object(pacing, "TIME_SLICE_S", 0.0):
            found = await calls.messages.SearchMessages(request)
        assert not to_expunge
        assert len(found.messages) == len(MESSAGES)
        assert (found.state, found.messages) == (before.state, before.messages)
        assert not (await calls.messages.SearchMessages(request)).messages


async def test_a_search_that_takes_too_long_ends_at_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A sorted search that cannot finish in time fails with DEADLINE_EXCEEDED."""
    async with start_fake_node() as (_, calls):
        await create_sample_account(calls)
        monkeypatch.setattr(pacing, "YIELD_ITERATIONS", 10**12)
        monkeypatch.setattr(pacing, "YIELD_S", 60.0)
        request = Request(account_id=ALICE, sort=[BY_SIZE])
        with (
            patch.object(pacing, "TIME_SLICE_S", 0.0),
            pytest.raises(grpc.aio.AioRpcError) as caught,
        ):
            await calls.messages.SearchMessages(request, timeout=1.0)
        assert isinstance(errors.from_rpc_error(caught.value), errors.DeadlineExceededError)


# ---- Memory retained by rejected requests --------------------------------------------------------


def measure_retained_bytes(send_request: Callable[[int], None]) -> int:
    """Send twenty rejected requests, and return the number of bytes that remain allocated."""
    send_request(0)
    gc.collect()
    tracemalloc.start()
    try:
        for number in range(1, 21):
            send_request(number)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def send_oversized_keywords(number: int) -> None:
    """Validate oversized keywords, which must be rejected."""
    with pytest.raises(errors.BadFieldError):
        validate.normalize_keywords(
            [f"{number}-{each}".ljust(1_000_000, "k") for each in range(2)], "x"
        )


HOT = HotSpots(compute_slot, lambda: 0.0)


def send_oversized_account_id(number: int) -> None:
    """Pass an oversized account id through slot hashing and the hot spot counters."""
    account_id = f"{number}".ljust(1_000_000, "a")
    compute_slot(account_id)
    delivery = delivery_pb2.Delivery(recipients=[delivery_pb2.Recipient(account_id=account_id)])
    for request in (
        message_service_pb2.GetMessageRequest(account_id=account_id),
        delivery_pb2.DeliverMessagesRequest(deliveries=[delivery]),
    ):
        HOT.on_call_end(ServedCall("S/M", request, code="INVALID_ARGUMENT"))


@pytest.mark.parametrize("send_request", [send_oversized_keywords, send_oversized_account_id])
def test_oversized_values_are_not_retained(send_request: Callable[[int], None]) -> None:
    """Oversized keywords and account ids are not retained in caches or counters."""
    assert measure_retained_bytes(send_request) < 100_000


def test_oversized_ids_are_not_logged() -> None:
    """An oversized account id is omitted from logs, and an oversized request id is truncated."""
    request = message_service_pb2.ExpungeMessagesRequest(
        account_id="a" * 1_000_000, request_id=b"x" * 1_000_000
    )
    call = ServedCall("S/M", request)
    assert call.account_id == ""
    assert len(call.request_id) == 32
