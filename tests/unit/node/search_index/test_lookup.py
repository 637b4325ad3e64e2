"""What a search reads when the index is complete, and what happens to the index meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from indexed_node import (
    ACCOUNT,
    UNDELETE_WINDOW_MS,
    IndexedNode,
    in_body,
    make_message,
    run_indexed_node,
)
from mailraft.node.mailstore.queries import deleted_mailboxes, search, search_rows
from mailraft.node.search_index import lookup
from mailraft.node.search_index.database import IndexReader
from mailraft.v1 import search_pb2

COUNT = 80


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[IndexedNode]:
    """Yield a node with a complete index, in which every message has a word of its own."""
    async with run_indexed_node(tmp_path) as node:
        await node.append([make_message(f"common w{uid:03}w") for uid in range(1, COUNT + 1)])
        assert await node.index.fill() == COUNT
        node.texts_read = 0
        yield node


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[None]:
    """Return a list that grows by one with each call of a function."""
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(None) or original(*args))
    return calls


async def test_a_search_reads_only_what_can_match(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """UIDs need one page and no record, and a rare word needs only the chunks that can have it."""
    monkeypatch.setattr(search, "EXAMINED_MAX", 5)
    records = count_calls(monkeypatch, deleted_mailboxes, "decode_visible_message")
    chunks = count_calls(monkeypatch, IndexReader, "read_chunk")
    assert await node.mail.search_uids(ACCOUNT, in_body("COMMON")) == [(1, COUNT)]
    assert node.read_metric("lookups_total", outcome="used") == 1
    assert (len(records), len(chunks)) == (0, COUNT // 4)

    monkeypatch.setattr(search_rows, "CHUNK_COST", 8)
    scans = count_calls(monkeypatch, search_rows.RowSelector, "_split")
    chunks.clear()
    assert await node.mail.search_uids(ACCOUNT, in_body("w017w")) == [(17, 17)]
    assert len(chunks) == 3  # The last two chunks have no bitmaps yet.
    assert (len(records), scans, node.texts_read) == (2, [], 0)


@pytest.mark.slow
async def test_pages_that_run_out_of_time_still_advance(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search is complete and correct even if each of its steps exceeds the page's time."""
    monkeypatch.setattr(lookup, "STEP_S", 0)
    monkeypatch.setattr(lookup, "PAGE_S", 0)
    monkeypatch.setattr(search, "EXAMINED_MIN", 1)
    monkeypatch.setattr(search_rows, "CHUNK_COST", 1)
    in_range = in_body("w01")
    request = search_pb2.SearchMessagesRequest(account_id=ACCOUNT, filter=in_range)
    pages = await node.search_pages(request)
    assert len(pages) > 1
    assert sum(len(page.messages) for page in pages) == 10
    assert await node.mail.search_uids(ACCOUNT, in_range) == [(10, 19)]
    assert node.texts_read == 0


async def test_a_message_that_is_purged_during_a_search_is_not_misjudged(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search that still sees a purged message does not conclude that it lacks a word."""
    # These are enough to have the bitmaps of the first segment rebuilt without their words.
    ids = await node.find("w00") | await node.find("w01")
    original = lookup.IndexLookup._run_step

    async def purge_first(self: lookup.IndexLookup, work: object) -> None:
        monkeypatch.setattr(lookup.IndexLookup, "_run_step", original)
        await node.mail.expunge_messages(ACCOUNT, sorted(ids))
        await node.advance_clock(UNDELETE_WINDOW_MS)
        await node.index.fill()
        await original(self, work)

    monkeypatch.setattr(lookup.IndexLookup, "_run_step", purge_first)
    has_word = search_pb2.FilterList(filters=[in_body("w001w")])
    found = await node.mail.search_uids(ACCOUNT, search_pb2.MessageFilter(none_of=has_word))
    assert found == [(20, COUNT)]


async def test_a_cancelled_search_stops_reading_the_index(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler of a cancelled call ends between two steps of its lookup."""
    monkeypatch.setattr(lookup, "STEP_S", 0)
    chunks = count_calls(monkeypatch, IndexReader, "read_chunk")
    original, ended = lookup.IndexLookup._run_step, asyncio.Event()

    async def cancel_after_a_chunk(self: lookup.IndexLookup, work: object) -> None:
        await original(self, work)
        if chunks:
            call.cancel()
            try:
                await asyncio.Future()
            finally:
                ended.set()

    monkeypatch.setattr(lookup.IndexLookup, "_run_step", cancel_after_a_chunk)
    call = node.stub.SearchMessages(
        search_pb2.SearchMessagesRequest(account_id=ACCOUNT, filter=in_body("common"))
    )
    await asyncio.wait_for(ended.wait(), 10)
    monkeypatch.setattr(lookup.IndexLookup, "_run_step", original)
    assert len(chunks) == 1
    assert len(await node.find("common")) == COUNT
