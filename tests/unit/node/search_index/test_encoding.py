"""Chunks and bitmaps find exactly what a search of the messages finds."""

from __future__ import annotations

import hashlib
import random
from pathlib import Path

import pytest
import zstandard

from mailraft.mime import message_text
from mailraft.mime.message_text import SearchableText, extract_searchable_text
from mailraft.node.mailstore.queries.text_conditions import TextCondition
from mailraft.node.search_index import chunks, ngrams

SAMPLES = [each.read_bytes() for each in sorted(Path(__file__).parents[3].glob("data/*.eml"))]


def build_chunk(texts: list[SearchableText], first: int = 0) -> chunks.Chunk:
    """Return a chunk in which the texts have consecutive numbers."""
    stored = [chunks.encode_text(number, 0, text) for number, text in enumerate(texts, first)]
    row = chunks.encode_chunk(7, first, first + len(texts), stored)
    return chunks.Chunk(7, row.directory, row.frames, zstandard.ZstdDecompressor())


def test_the_version_changes_with_the_extracted_text() -> None:
    """A change to the extracted text fails here until TEXT_VERSION and both values are updated.

    After a change to the samples, update only the digest.
    """
    texts = ascii([extract_searchable_text(raw) for raw in SAMPLES])
    digest = hashlib.sha256(texts.encode()).hexdigest()[:16]
    assert (message_text.TEXT_VERSION, digest) == (1, "b1cc3e4e7a695160")


def test_a_chunk_has_the_meaning_of_its_texts() -> None:
    """No match spans two messages or fields, and spaces at the ends of a string keep their role."""
    texts = [
        SearchableText([], ""),
        SearchableText([("x-a", "one"), ("x-b", "two three"), ("", "")], "one two"),
        SearchableText([("x-b", "")], "three \ud800 会議"),
        SearchableText([("x-a", "twoone")], "two"),
    ]
    chunk = build_chunk(texts)
    values = ["", " ", "\u0301", "one", "onetwo", "one two", "twothree", " two", "two ", " two "]
    for value in [*values, "x-a", "議", "e t", "\n"]:
        for in_body, name in ((True, ""), (False, ""), (False, "x-a"), (False, "x-b")):
            condition = TextCondition(value, in_body, name)
            expected = [number for number, text in enumerate(texts) if condition.matches(text)]
            assert chunk.search(chunks.TextQuery(condition)) == expected, condition


def test_bitmaps_exclude_only_chunks_without_the_string(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every substring of a text selects that text, at any offset and across the steps of work."""
    monkeypatch.setattr(ngrams, "_STEP_BYTES", 16)
    draw = random.Random(1)
    bodies = ["".join(draw.choices("abcdefgh会議", k=3 * length)) for length in range(20)]
    builder = ngrams.SegmentBuilder(0)
    for number, body in enumerate(bodies):
        list(builder.add(build_chunk([SearchableText([], body)], number), number + 1))
    rows = builder.build_rows()

    def select(value: str) -> int:
        bitmap = (1 << len(bodies)) - 1
        for bucket in ngrams.list_buckets(chunks.TextQuery(TextCondition(value, True)), 12):
            bitmap &= ngrams.read_bitmap(rows[bucket // ngrams.ROW_BUCKETS], bucket)
        return bitmap

    for number, body in enumerate(bodies):
        for start in range(len(body)):
            assert all(select(body[start : start + size]) >> number & 1 for size in (1, 2, 4, 30))
    assert select(bodies[-1]) == 1 << len(bodies) - 1
    assert select("zzzz") == 0
