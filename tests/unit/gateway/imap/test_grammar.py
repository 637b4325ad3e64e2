"""What clients say becomes commands or a reason, and nothing else."""

from __future__ import annotations

import asyncio
import random

import pytest

import fuzzing
from mailraft.gateway.imap.commands.listing import matcher
from mailraft.gateway.imap.errors import BadError, ByeError, ImapError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import Section
from mailraft.gateway.imap.grammar.output import string
from mailraft.gateway.imap.grammar.parser import parse
from mailraft.gateway.imap.grammar.reader import CommandReader, LiteralRefusedError
from mailraft.gateway.imap.grammar.scanner import STAR
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.message.envelope import addresses, envelope
from mailraft.mime import utf7

COMMANDS = [
    b'a1 LOGIN "al\\"ice" secret',
    b"a1 AUTHENTICATE PLAIN AGFsaWNlAHNlY3JldA==",
    b"a1 SELECT INBOX (QRESYNC (67890007 20050715194045000 41,43:211,214:541))",
    b'a1 LIST (SUBSCRIBED) "" ("INBOX" "a/%") RETURN (CHILDREN STATUS (MESSAGES UNSEEN))',
    b'a1 SEARCH RETURN (MIN COUNT) OR (SEEN 1:5) NOT FROM "Smith" SINCE 1-Feb-1994',
    b"a1 UID FETCH 1:*,7 (FLAGS BODY.PEEK[1.2.HEADER.FIELDS (From To)]<0.100>) (CHANGEDSINCE 5)",
    b"a1 STORE 2:4 (UNCHANGEDSINCE 9) +FLAGS.SILENT (\\Deleted $Junk)",
    b'a1 SORT (REVERSE DATE FROM) UTF-8 UNSEEN TEXT "x"',
    b"a1 THREAD REFERENCES UTF-8 ALL",
    b'a1 ID ("name" "x" "version" NIL)',
]

HEADERS = [
    b'Date: Thu, 15 Feb 2007 01:02:03 +0200\r\nFrom: "Doe, \\"J" (x) <@r:j@[10.0.0.1]>\r\n\r\n',
    b"To: a@b, group: c@d, <e@f>;,\r\n =?utf-8?q?J=C3=B6?= <j@d>\nSubject: \r\n folded\r\n\r\n",
]


async def read(data: bytes, most: int = 1000) -> list[bytes]:
    """One command out of these bytes, with the client's literals asked for."""
    stream = asyncio.StreamReader()
    stream.feed_data(data)
    stream.feed_eof()

    async def go_on() -> None:
        return

    return await CommandReader(stream).command(most, most, 10 * most, go_on)


def test_commands_become_what_they_say() -> None:
    """Quotes, sets, lists and sections are read as RFC 9051 section 9 writes them."""
    assert parse([COMMANDS[0]]) == c.Login('al"ice', "secret")
    assert parse([COMMANDS[1]]) == c.Authenticate("PLAIN", b"\0alice\0secret")
    fetch = parse([COMMANDS[5]])
    assert isinstance(fetch, c.Fetch)
    assert (fetch.numbers.ranges, fetch.numbers.by_uid) == (((1, STAR), (7, 7)), True)
    assert fetch.items[1].section == Section((1, 2), "HEADER.FIELDS", ("From", "To"))
    assert (fetch.items[1].start, fetch.items[1].count, fetch.items[1].peek) == (0, 100, True)
    assert fetch.changed_since == 5
    store = parse([COMMANDS[6]])
    assert isinstance(store, c.Store)
    assert (store.mode, store.silent, store.unchanged_since) == ("+", True, 9)
    search = parse([COMMANDS[4]])
    assert isinstance(search, c.Search)
    assert [each.name for each in search.key.keys] == ["OR", "SINCE"]
    assert search.key.keys[0].keys[1] == Key("NOT", (Key("FROM", text="Smith"),))


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"a1",
        b"+ NOOP",
        b"a1 NOOP more",
        b"a1 FETCH 0 FLAGS",
        b"a1 FETCH 1 (FLAGS",
        b"a1 FETCH 1 BODY[MIME]",
        b"a1 FETCH 1 BODY[]<0.0>",
        b"a1 SEARCH " + b"(" * 5000 + b"ALL" + b")" * 5000,
        b"a1 SEARCH " + b"NOT " * 5000 + b"ALL",
        b"a1 SEARCH SINCE 31-Feb-2000",
        b'a1 LOGIN "a\xff" b',
        b"a1 STORE 1 FLAGS",
    ],
)
def test_what_is_no_command_is_refused_with_a_reason(line: bytes) -> None:
    """BadError has a text for the client."""
    with pytest.raises(BadError, match=r"\w"):
        parse([line])


async def test_a_literal_is_a_part_of_its_command() -> None:
    """It may hold anything, line ends too."""
    pieces = await read(b"a1 LOGIN {5}\r\nal\r\ne {6+}\r\nsecret\r\nnext")
    assert pieces == [b"a1 LOGIN {5}", b"al\r\ne", b" {6+}", b"secret", b""]
    assert parse(pieces) == c.Login("al\r\ne", "secret")


async def test_what_is_too_large_is_refused_before_it_is_read() -> None:
    """10 GB cost nothing, and the client is told why."""
    with pytest.raises(LiteralRefusedError, match="too large"):
        await read(b"a1 APPEND INBOX {10000000000}\r\n")
    with pytest.raises(ByeError, match="too large"):
        await read(b"a1 APPEND INBOX {10000000000+}\r\n")
    with pytest.raises(LiteralRefusedError, match="1000 bytes"):
        await read(b"a" * 2000 + b"\r\n")
    with pytest.raises(LiteralRefusedError, match="1000 bytes"):
        await read(b"a1 LOGIN " + b"{0+}\r\n " * 1000 + b"\r\n")


def test_near_commands_never_do_harm() -> None:
    """Whatever comes, a command comes of it or an ImapError; MAILRAFT_FUZZ_SEED plays it again."""

    def feed(data: bytes) -> None:
        try:
            parse(data.split(b"\r\n"))
        except ImapError:
            return

    rng = random.Random(fuzzing.seed())
    for _ in range(fuzzing.inputs()):
        data = fuzzing.changed(rng, COMMANDS)
        try:
            feed(data)
        except Exception as error:
            raise AssertionError(f"seed {fuzzing.seed()}: {data!r}") from error


def test_any_header_has_an_envelope() -> None:
    """Ten parts, whatever is in it."""
    rng = random.Random(fuzzing.seed())
    for _ in range(fuzzing.inputs()):
        data = fuzzing.changed(rng, HEADERS)[:20_000]
        assert envelope(data).startswith(b"(")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (b"a@b.org", [(b"", b"", b"a", b"b.org")]),
        (
            b'"Doe, J." <j@d.org>, K <k@d>',
            [(b"Doe, J.", b"", b"j", b"d.org"), (b"K", b"", b"k", b"d")],
        ),
        (b"<@r,@s:u@d>", [(b"", b"@r,@s", b"u", b"d")]),
        (b"u@d (Real (very) Name)", [(b"Real (very) Name", b"", b"u", b"d")]),
        (
            b"g: a@b, c@d;",
            [(b"", b"", b"g", b""), (b"", b"", b"a", b"b"), (b"", b"", b"c", b"d"), (b"",) * 4],
        ),
        (b"undisclosed-recipients:;", [(b"", b"", b"undisclosed-recipients", b""), (b"",) * 4]),
        (b"=?utf-8?q?J=C3=B6?= <j@d>", [(b"=?utf-8?q?J=C3=B6?=", b"", b"j", b"d")]),
        (b"root", [(b"", b"", b"root", b"MISSING_DOMAIN")]),
        (b"", []),
    ],
)
def test_addresses(written: bytes, meant: list[tuple[bytes, ...]]) -> None:
    """Name, route, mailbox, host, as written; groups begin and end."""
    assert addresses(written) == meant


@pytest.mark.parametrize(
    ("name", "encoded"),
    [("Entwürfe", "Entw&APw-rfe"), ("A&B", "A&-B"), ("台北", "&U,BTFw-"), ("😀", "&2D3eAA-")],
)
def test_names_in_utf_7(name: str, encoded: str) -> None:
    """There is one way to write each."""
    assert utf7.encode(name) == encoded
    assert utf7.decode(encoded) == name


def test_strings_are_quoted_where_they_can_be() -> None:
    """Anything else is a literal."""
    assert string(b'a "b" \\') == b'"a \\"b\\" \\\\"'
    assert string(b"a\r\nb") == b"{4}\r\na\r\nb"
    assert string("ü".encode()) == "{2}\r\nü".encode()


def matches(pattern: str, name: str) -> bool:
    """As RFC 9051 section 6.3.9 says it, letter by letter."""
    if not pattern:
        return not name
    if pattern[0] not in "*%":
        return name[:1] == pattern[0] and matches(pattern[1:], name[1:])
    ends = len(name) if pattern[0] == "*" else (name + "/").index("/")
    return any(matches(pattern[1:], name[at:]) for at in range(ends + 1))


def test_patterns_of_names() -> None:
    """Any pattern finds what the rules say."""
    rng = random.Random(fuzzing.seed())
    for _ in range(5000):
        pattern = "".join(rng.choices("ab/*%", k=rng.randrange(1, 8)))
        name = "".join(rng.choices("aab/", k=rng.randrange(1, 9)))
        found = matcher("", (pattern,)).match(name) is not None
        assert found == matches(pattern, name), (pattern, name)
