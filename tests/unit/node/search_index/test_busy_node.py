"""A search makes progress on a node where every wait for a worker thread takes a long time.

The tests count those waits, or replace the clock of the code that limits its work by time.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from indexed_node import ACCOUNT, IndexedNode, in_body, make_message, run_indexed_node
from mailraft.common.pacing import Pacer
from mailraft.node.search_index import history, lookup, ngrams
from mailraft.node.search_index.database import IndexReader
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services.reading import blob_source, query_runner, search, text_matcher
from mailraft.node.services.reading.text_matcher import TextMatcher
from mailraft.v1 import search_pb2

COUNT = 40
PADDING = "padding " * 1_200  # Even one such message is parsed on a worker thread.


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[IndexedNode]:
    """Yield a node without an index, on which every second message has the word "even"."""
    monkeypatch.setattr(lookup, "STEP_S", 3_600)
    monkeypatch.setattr(lookup, "STEP_ELAPSED_MAX_S", 3_600)
    monkeypatch.setattr(lookup, "PAGE_S", 3_600)
    monkeypatch.setattr(search, "PAGE_SLICES", 3_600_000)
    async with run_indexed_node(tmp_path) as node:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ngrams, "SEGMENT_CHUNKS", COUNT)
            words = ["even", "odd"] * (COUNT // 2)
            await node.append([make_message(f"{each} {PADDING}") for each in words])
            yield node


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that receives the number of messages in each batch that is parsed."""
    sizes: list[int] = []
    original = TextMatcher._test_texts

    def record(self, texts):
        sizes.append(len(texts))
        return original(self, texts)

    monkeypatch.setattr(TextMatcher, "_test_texts", record)
    return sizes


def record_steps(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return a list that grows by one with each wait for the search thread."""
    steps: list[object] = []
    original = SearchIndex._read

    def record(self, shard, function):
        steps.append(function)
        return original(self, shard, function)

    monkeypatch.setattr(SearchIndex, "_read", record)
    return steps


async def count_matches_by_page(node: IndexedNode, word: str, page_size: int = 100) -> list[int]:
    """Search for a word, and return the number of messages in each page."""
    request = search_pb2.SearchMessagesRequest(
        account_id=ACCOUNT, filter=in_body(word), page_size=page_size
    )
    return [len(page.messages) for page in await node.search_pages(request)]


async def test_unindexed_messages_are_parsed_in_one_batch(node, batches):
    """A page waits once for a worker thread, and not once for each message."""
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert batches == [COUNT]


async def test_large_messages_are_decompressed_with_their_batch(node, batches, monkeypatch):
    """A read gives each of them to a worker thread, for which a search would wait every time."""
    monkeypatch.setattr(blob_source, "INLINE_MAX_BYTES", 0)
    with mock.patch.object(asyncio, "to_thread", wraps=asyncio.to_thread) as to_thread:
        assert await count_matches_by_page(node, "even") == [COUNT // 2]
    functions = [each.args[0] for each in to_thread.call_args_list]
    owners = [getattr(each, "__self__", None) for each in functions]
    assert blob_source.decompress not in functions
    assert sum(isinstance(each, TextMatcher) for each in owners) == 1
    assert batches == [COUNT]


async def test_a_batch_can_yield_before_each_read(node):
    """Its messages are read on the event loop, which other calls need too."""
    original = Pacer.checkpoint
    with mock.patch.object(Pacer, "checkpoint", autospec=True, side_effect=original) as checkpoint:
        await count_matches_by_page(node, "even")
    assert checkpoint.call_count >= COUNT


async def test_a_batch_is_bounded_in_size(node, batches, monkeypatch):
    """A batch ends with the message that reaches its limit, and the page continues."""
    monkeypatch.setattr(text_matcher, "BATCH_MAX_BYTES", 10 * len(PADDING))
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert batches == [10] * (COUNT // 10)


async def test_a_batch_reads_no_message_beyond_its_page(node):
    """Small pages read each message once, so a damaged one cannot fail an earlier page."""
    assert await count_matches_by_page(node, "even", page_size=5) == [5, 5, 5, 5]
    assert node.texts_read == COUNT


async def test_a_page_that_has_used_its_budget_returns_its_whole_batch(node, monkeypatch):
    """The batch keeps to the budget of the page, and the next page repeats none of it."""
    monkeypatch.setattr(search, "TEXTS_MAX_BYTES", 20 * len(PADDING))
    assert await count_matches_by_page(node, "even") == [10, 10]
    assert node.texts_read == COUNT


async def test_a_query_parses_unindexed_messages_in_one_batch(node, batches, monkeypatch):
    """A turn whose time has passed before its first batch still reads and uses that batch."""
    clock = SimpleNamespace(monotonic=itertools.count(step=7_200).__next__)
    monkeypatch.setattr(query_runner, "time", clock)
    monkeypatch.setattr(query_runner, "TURN_S", 3_600)
    page = await node.mail.query_messages(ACCOUNT, "INBOX", only=in_body("even"))
    assert len(page.rows) == COUNT // 2
    assert batches == [COUNT]


async def test_a_small_account_is_searched_in_one_step(node, monkeypatch):
    """A page that has used up its time in that step is nevertheless complete."""
    await node.index.fill()
    node.texts_read = 0
    monkeypatch.setattr(lookup, "PAGE_S", 0)
    steps = record_steps(monkeypatch)
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert len(steps) == 1
    assert node.texts_read == 0


@pytest.mark.parametrize("limit", ["SMALL_ACCOUNT_MESSAGES", "SMALL_ACCOUNT_CHUNKS"])
async def test_a_larger_account_is_searched_only_on_demand(node, monkeypatch, limit):
    """The step that opens the index of a larger account decides no message."""
    await node.index.fill()
    monkeypatch.setattr(lookup, limit, 5)
    steps = record_steps(monkeypatch)
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert len(steps) == 2


@pytest.mark.parametrize(
    ("cpu_s", "elapsed_s", "step_count"),
    [(0, 1, 1), (3_600, 0, COUNT // 4 + 1), (0, 3_600, COUNT // 4 + 1)],
)
async def test_a_step_is_limited_by_its_cpu_time(node, monkeypatch, cpu_s, elapsed_s, step_count):
    """Waiting for a core does not end a step, but computing and a very slow disk do."""
    await node.index.fill()
    clock = SimpleNamespace(
        thread_time=itertools.count(step=cpu_s).__next__,
        monotonic=itertools.count(step=elapsed_s).__next__,
    )
    monkeypatch.setattr(lookup, "time", clock)
    monkeypatch.setattr(lookup, "STEP_S", 0.004)
    steps = record_steps(monkeypatch)
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert len(steps) == step_count


async def test_the_verdicts_of_a_foreign_index_are_not_used(node, monkeypatch):
    """The first step reads an index that turns out to describe other messages, without effect."""
    await node.index.fill()
    read_chunk = IndexReader.read_chunk
    chunks = []

    def read_chunk_without_hits(self, *arguments):
        chunk = read_chunk(self, *arguments)
        chunks.append(chunk)
        return SimpleNamespace(numbers=chunk.numbers, end=chunk.end, search=lambda _query: [])

    monkeypatch.setattr(IndexReader, "read_chunk", read_chunk_without_hits)
    monkeypatch.setattr(history.PinnedAccount, "continues", lambda *_: False)
    assert await count_matches_by_page(node, "even") == [COUNT // 2]
    assert len(chunks) == COUNT // 4
