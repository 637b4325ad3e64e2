"""Tests of the CLI's message query parser."""

from __future__ import annotations

import datetime as dt
import time
from typing import Any

import pytest

from mailraft.cluster.cli.mail.query import MessageQuery, normalize_keyword, parse
from mailraft.cluster.cli.mail.selection import build_uid_set
from mailraft.cluster.errors import SettingsError
from mailraft.v1 import search_pb2
from mailraft.v1.search_pb2 import FilterList, HeaderMatch, MessageFilter, TextMatch, TimeRange

DAY_MS = 86_400_000


def text(field: str, value: str) -> MessageFilter:
    """Return a filter that matches `value` in a text field."""
    number = search_pb2.TextField.Value(f"TEXT_FIELD_{field}")
    return MessageFilter(text=TextMatch(field=number, value=value))


def ms(*date: int) -> int:
    """Return the Unix milliseconds of midnight UTC on a date."""
    return round(dt.datetime(*date, tzinfo=dt.UTC).timestamp() * 1000)  # type: ignore[misc,arg-type]


BOB, CAROL = text("FROM", "bob"), text("FROM", "carol")
SEEN, UNSEEN = MessageFilter(has_keyword="$seen"), MessageFilter(not_keyword="$seen")


def either(*filters: MessageFilter) -> MessageFilter:
    """Return a filter that matches any of the filters."""
    return MessageFilter(any_of=FilterList(filters=filters))


def both(*filters: MessageFilter) -> MessageFilter:
    """Return a filter that matches all of the filters."""
    return MessageFilter(all_of=FilterList(filters=filters))


@pytest.mark.parametrize(
    ("words", "conditions"),
    [
        (["from", "bob", "unseen"], [BOB, UNSEEN]),
        (["FROM", "bob", "UNSEEN"], [BOB, UNSEEN]),
        (["from:bob", "unread"], [BOB, UNSEEN]),
        (["or", "from", "bob", "from", "carol", "seen"], [either(BOB, CAROL), SEEN]),
        (["not", "from", "bob"], [MessageFilter(none_of=FilterList(filters=[BOB]))]),
        (["(", "from", "bob", "seen", ")"], [both(BOB, SEEN)]),
        (["or (from bob seen) from carol"], [either(both(BOB, SEEN), CAROL)]),
        (["subject", "lunch at noon"], [text("SUBJECT", "lunch at noon")]),
        (['subject "lunch at noon" seen'], [text("SUBJECT", "lunch at noon"), SEEN]),
        (["body", "seen"], [text("BODY", "seen")]),
        (["text", "x"], [text("WHOLE", "x")]),
        (["since", "2026-01-02"], [MessageFilter(received=TimeRange(from_ms=ms(2026, 1, 2)))]),
        (["before", "2026-01-02"], [MessageFilter(received=TimeRange(below_ms=ms(2026, 1, 2)))]),
        (
            ["senton", "2026-01-02"],
            [
                MessageFilter(
                    sent=TimeRange(from_ms=ms(2026, 1, 2), below_ms=ms(2026, 1, 2) + DAY_MS)
                )
            ],
        ),
        (["larger", "5M"], [MessageFilter(size_min_bytes=5 * 1024**2 + 1)]),
        (["smaller", "100"], [MessageFilter(size_below_bytes=100)]),
        (["keyword", "\\Flagged"], [MessageFilter(has_keyword="$flagged")]),
        (["unkeyword", "Work"], [MessageFilter(not_keyword="work")]),
        (["deleted"], [MessageFilter(deleted=True)]),
        (["keyword", "\\Deleted"], [MessageFilter(deleted=True)]),
        (["undeleted"], [MessageFilter(deleted=False)]),
        (["attachment"], [MessageFilter(has_attachment=True)]),
        (
            ["header", "List-Id", "x"],
            [MessageFilter(header=HeaderMatch(name="List-Id", value="x"))],
        ),
    ],
)
def test_conditions(words: list[str], conditions: list[MessageFilter]) -> None:
    """IMAP SEARCH conditions are parsed in any case, as one shell word or as several."""
    assert parse(words).conditions == conditions


@pytest.mark.parametrize(
    ("words", "query"),
    [
        ([], MessageQuery()),
        (["all"], MessageQuery(matches_all=True)),
        (["M1v", "M2"], MessageQuery(ids=["M1v", "M2"])),
        (["17", "20:25,30:*"], MessageQuery(uids=[(17, 17), (20, 25), (30, 2**32 - 1)])),
        (["uid", "25:20", "in", "Work"], MessageQuery(mailbox="Work", uids=[(20, 25)])),
    ],
)
def test_ids_and_uids(words: list[str], query: MessageQuery) -> None:
    """Message IDs and UID sets are parsed without a keyword."""
    assert parse(words) == query


def test_mailboxes_by_name() -> None:
    """The first mailbox term selects the mailbox to search, and later ones become conditions."""
    query = parse(["mailbox", "A", "not", "mailbox", "B"])
    assert query.mailbox == "A"
    condition = query.build_filter({"B": "F2"}.__getitem__)
    assert condition is not None
    assert condition.all_of.filters[0].none_of.filters[0].in_mailbox_id == "F2"


def test_a_relative_date(monkeypatch: pytest.MonkeyPatch) -> None:
    """The date 30d means thirty days before now."""
    monkeypatch.setattr(time, "time", lambda: ms(2026, 1, 31) / 1000)
    [condition] = parse(["before", "30d"]).conditions
    assert condition.received.below_ms == ms(2026, 1, 1)


@pytest.mark.parametrize(
    ("words", "expected_text"),
    [
        (["unred"], "'unred' is not a search condition"),
        (["from"], "`from` needs an argument"),
        (["or", "seen"], "`or` must be followed by its conditions"),
        (["("], r"a `\)` is missing"),
        ([")"], r"'\)' is not a search condition"),
        ([" "], "is not a search condition"),
        (["'from bob"], "cannot parse"),
        (["since", "soon"], "since: 'soon' is not a time"),
        (["larger", "big"], "larger: 'big' is not a size"),
        (["not", "17"], "IDs and UIDs cannot be used after"),
        (["M1", "seen"], "cannot be combined with search conditions"),
        (["uid", "x"], "'x' is not a UID"),
    ],
)
def test_an_invalid_query_is_rejected(words: list[str], expected_text: str) -> None:
    """An invalid query raises an error that explains the problem."""
    with pytest.raises(SettingsError, match=expected_text):
        parse(words)


@pytest.mark.parametrize("word", ["seen", "Seen", "$seen", "\\Seen", "read"])
def test_one_flag_has_many_names(word: str) -> None:
    """The IMAP, JMAP and colloquial names of a flag all map to the same keyword."""
    assert normalize_keyword(word) == "$seen"


def test_other_keywords_are_only_lowercased() -> None:
    """Keywords that are not known flags are only converted to lower case."""
    assert [normalize_keyword(each) for each in ("Work", "$Junk", "\\deleted")] == [
        "work",
        "$junk",
        "deleted",
    ]


def test_uid_ranges_are_sorted_and_merged() -> None:
    """UID ranges are sorted and merged, as the API requires."""
    pairs: Any = [(9, 9), (1, 3), (2, 5), (6, 7)]
    assert list(build_uid_set("F1", 1, pairs).ranges) == [1, 7, 9, 9]
