"""Tests the translation of what users type into a search box."""

import datetime as dt
import random
from zoneinfo import ZoneInfo

import pytest

from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries.filters import FilterCompiler
from mailraft.node.services.reading.search_terms import SearchTranslator
from mailraft.v1 import search_pb2
from mailraft.wire import tokens

NOW = dt.datetime(2030, 3, 31, 12, tzinfo=ZoneInfo("Europe/Berlin"))  # Summer time began today.
WORK = tokens.format_mailbox_id(7)


def _translate(text):
    translator = SearchTranslator("ada@example.org", NOW, lambda name: [WORK] * (name == "work"))
    return translator.translate(text)


def _describe(condition):
    kind = condition.WhichOneof("condition")
    value = getattr(condition, kind)
    if kind.endswith("_of"):
        return f"{kind.removesuffix('_of')}[{', '.join(map(_describe, value.filters))}]"
    if kind == "text":
        field = search_pb2.TextField.Name(value.field).removeprefix("TEXT_FIELD_")
        return f"{field}={value.value}".removeprefix("ANY=")
    if kind == "received":
        return " ".join(
            f"{field.name[:-3]} {dt.datetime.fromtimestamp(ms / 1000, dt.UTC):%Y-%m-%dT%H}"
            for field, ms in value.ListFields()
        )
    return f"{value.name}={value.value}" if kind == "header" else f"{kind}={value}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("from:anna has:attachment printer", "all[FROM=anna, has_attachment=True, printer]"),
        ('"a b" -"c d" -cc:e', "all[a b, none[c d], none[CC=e]]"),
        ("\u201ca b\u201d\u3000c", "all[a b, c]"),
        ("a b OR c", "all[a, any[b, c]]"),
        ("a AND b OR NOT(c)", "any[all[a, b], none[c]]"),
        ("{a b} -(c d)", "all[any[a, b], none[all[c, d]]]"),
        ('Subject:(a OR "b c") To: me', "all[any[SUBJECT=a, SUBJECT=b c], TO=ada@example.org]"),
        ("from:a or from:b and not to:c", "any[FROM=a, all[FROM=b, none[TO=c]]]"),
        ("to be or not", "all[to, be, or, not]"),
        ('OR a "OR" b OR', "all[OR, a, OR, b, OR]"),
        ("(https://x.example/a_(b)?q=1 10:30)", "all[https://x.example/a_(b)?q=1, 10:30]"),
        ("Re: it is: id:7 from:", "all[Re:, it, is:, id:7, from:]"),
        ('"printer (monday', "all[printer, monday]"),
        ('5" e-mail --force - :)', "all[5, e-mail, --force, -, :)]"),
        ("print* from:*@x.example", "all[print, FROM=@x.example]"),
        (' "" () * ', "size_min_bytes=0"),
        ("is:UNREAD is:starred", "all[not_keyword=$seen, has_keyword=$flagged]"),
        ("in:Work -in:none", f"all[in_mailbox_id={WORK}, none[size_below_bytes=0]]"),
        ("label:work", f"any[has_keyword=work, in_mailbox_id={WORK}]"),
        ("id:a@b list:dev", "all[message-id=a@b, list-id=dev]"),
        ("larger:1.5k smaller:2MB", "all[size_min_bytes=1537, size_below_bytes=2097152]"),
        ("after:1999/1/2 before:2030-07", "all[from 1999-01-01T23, below 2030-06-30T22]"),
        ("on:today", "from 2030-03-30T23 below 2030-03-31T22"),
        ("date:2028..2029-02", "from 2027-12-31T23 below 2029-02-28T23"),
        ("newer_than:1m older_than:1w", "all[from 2030-02-27T23, below 2030-03-23T23]"),
        ("after:1900000800", "from 2030-03-17T18"),
    ],
)
def test_a_search_string_has_its_documented_meaning(text, expected):
    """Operators and fields become conditions, and everything else is text."""
    assert _describe(_translate(text)) == expected


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("before:2030-02-30", "before:2030-02-30 is invalid: the day .* does not exist"),
        ("after:03/04/2030", "ambiguous"),
        ("after:lunch", "such as 2030-12-24"),
        ("older_than:9999y", "older_than:9999y is invalid"),
        ("newer_than:3", "such as 3d"),
        ("larger:big", "500k"),
        ("is:urgent", "use one of unread"),
        ("has:wings", "has:attachment"),
        pytest.param("a " * 65, "64 terms", id="terms"),
        pytest.param("\u00e4" * 1025, "2048 bytes", id="bytes"),
        ("(" * 9, "nested"),
    ],
)
def test_an_invalid_value_names_its_cause(text, cause):
    """A term that cannot be evaluated is an error, and is never dropped."""
    with pytest.raises(MailstoreError, match=cause):
        _translate(text)


def test_no_text_is_a_syntax_error():
    """Any sequence of words, operators, quotes and parentheses yields a valid filter."""
    pieces = [*'(){}"-*+|: ', " ", "a", "OR", " OR ", " AND ", "NOT ", " or ", "from:", "in:work"]
    choices = random.Random(1)
    for _ in range(5_000):
        text = "".join(choices.choices(pieces, k=choices.randrange(9)))
        assert FilterCompiler(0, None, None).compile(_translate(text)), text
