"""Tests of the IMAP parser: any input results in either a command or an IMAP error."""

from __future__ import annotations

import asyncio
import random

import pytest

import fuzzing
from mailraft.common.pacing import Pacer
from mailraft.gateway.imap.commands.listing import compile_patterns
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.output import format_string
from mailraft.gateway.imap.grammar.parser import parse
from mailraft.gateway.imap.grammar.reader import CommandReader, CommandTooLargeError
from mailraft.gateway.imap.grammar.scanner import STAR
from mailraft.gateway.imap.grammar.search import SearchKey
from mailraft.gateway.mailboxes.imap_errors import BadError, ByeError, ImapError
from mailraft.gateway.mailboxes.section_spec import SectionSpec
from mailraft.mime import utf7
from mailraft.mime.imap.envelope import format_envelope_paced, parse_envelope_addresses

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


async def read_command(data: bytes, max_bytes: int = 1000) -> list[bytes]:
    """Read one command from the given bytes, granting every request to send a literal."""
    stream = asyncio.StreamReader()
    stream.feed_data(data)
    stream.feed_eof()

    async def request_literal() -> None:
        return

    return await CommandReader(stream).read_command(
        max_bytes, max_bytes, 10 * max_bytes, request_literal
    )


def test_commands_are_parsed() -> None:
    """Quoted strings, sets, lists and sections are parsed as RFC 9051 section 9 defines them."""
    assert parse([COMMANDS[0]]) == c.LoginCommand('al"ice', "secret")
    assert parse([COMMANDS[1]]) == c.AuthenticateCommand("PLAIN", b"AGFsaWNlAHNlY3JldA==")
    fetch = parse([COMMANDS[5]])
    assert isinstance(fetch, c.FetchCommand)
    assert (fetch.numbers.ranges, fetch.numbers.by_uid) == (((1, STAR), (7, 7)), True)
    assert fetch.items[1].section == SectionSpec((1, 2), "HEADER.FIELDS", ("From", "To"))
    assert (fetch.items[1].start, fetch.items[1].count, fetch.items[1].peek) == (0, 100, True)
    assert fetch.changed_since == 5
    store = parse([COMMANDS[6]])
    assert isinstance(store, c.StoreCommand)
    assert (store.mode, store.silent, store.unchanged_since) == ("+", True, 9)
    search = parse([COMMANDS[4]])
    assert isinstance(search, c.SearchCommand)
    assert [each.name for each in search.key.keys] == ["OR", "SINCE"]
    assert search.key.keys[0].keys[1] == SearchKey("NOT", (SearchKey("FROM", text="Smith"),))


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
def test_invalid_commands_are_rejected_with_a_reason(line: bytes) -> None:
    """A malformed command raises BadError with a text for the client."""
    with pytest.raises(BadError, match=r"\w"):
        parse([line])


async def test_a_literal_is_a_part_of_its_command() -> None:
    """A literal in a command may contain any bytes, including line endings."""
    pieces = await read_command(b"a1 LOGIN {5}\r\nal\r\ne {6+}\r\nsecret\r\nnext")
    assert pieces == [b"a1 LOGIN {5}", b"al\r\ne", b" {6+}", b"secret", b""]
    assert parse(pieces) == c.LoginCommand("al\r\ne", "secret")


async def test_oversized_input_is_rejected_before_it_is_read() -> None:
    """A literal of 10 GB or an overlong line is rejected with the reason, without buffering it."""
    with pytest.raises(CommandTooLargeError, match="too large"):
        await read_command(b"a1 APPEND INBOX {10000000000}\r\n")
    with pytest.raises(ByeError, match="too large"):
        await read_command(b"a1 APPEND INBOX {10000000000+}\r\n")
    with pytest.raises(CommandTooLargeError, match="1000 bytes"):
        await read_command(b"a" * 2000 + b"\r\n")
    with pytest.raises(CommandTooLargeError, match="1000 bytes"):
        await read_command(b"a1 LOGIN " + b"{0+}\r\n " * 1000 + b"\r\n")


def test_fuzzed_commands_raise_only_imap_errors() -> None:
    """A mutated command either parses or raises ImapError. MAILRAFT_FUZZ_SEED replays a run."""

    def feed(data: bytes) -> None:
        try:
            parse(data.split(b"\r\n"))
        except ImapError:
            return

    rng = random.Random(fuzzing.get_seed())
    for _ in range(fuzzing.get_input_count()):
        data = fuzzing.mutate_bytes(rng, COMMANDS)
        try:
            feed(data)
        except Exception as error:
            raise AssertionError(f"seed {fuzzing.get_seed()}: {data!r}") from error


async def test_any_header_has_an_envelope() -> None:
    """ENVELOPE can be formatted for any mutated header without an error."""
    rng = random.Random(fuzzing.get_seed())
    for _ in range(fuzzing.get_input_count()):
        data = fuzzing.mutate_bytes(rng, HEADERS)[:20_000]
        assert (await format_envelope_paced(data, Pacer().checkpoint)).startswith(b"(")


@pytest.mark.parametrize(
    ("written", "expected"),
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
def test_addresses(written: bytes, expected: list[tuple[bytes, ...]]) -> None:
    """Addresses are split into name, route, mailbox and host, and groups have start and end
    marks.
    """
    assert parse_envelope_addresses(written) == expected


@pytest.mark.parametrize(
    ("name", "encoded"),
    [("Entwürfe", "Entw&APw-rfe"), ("A&B", "A&-B"), ("台北", "&U,BTFw-"), ("😀", "&2D3eAA-")],
)
def test_names_in_utf_7(name: str, encoded: str) -> None:
    """Each mailbox name has one encoding in modified UTF-7, which decodes back to the name."""
    assert utf7.encode(name) == encoded
    assert utf7.decode(encoded) == name


def test_strings_are_quoted_where_they_can_be() -> None:
    """Short ASCII strings are quoted, and strings with line breaks or 8-bit bytes are literals."""
    assert format_string(b'a "b" \\') == b'"a \\"b\\" \\\\"'
    assert format_string(b"a\r\nb") == b"{4}\r\na\r\nb"
    assert format_string("ü".encode()) == "{2}\r\nü".encode()


def matches(pattern: str, name: str) -> bool:
    """Match a LIST pattern character by character, as a reference for RFC 9051 section 6.3.9."""
    if not pattern:
        return not name
    if pattern[0] not in "*%":
        return name[:1] == pattern[0] and matches(pattern[1:], name[1:])
    wildcard_end = len(name) if pattern[0] == "*" else (name + "/").index("/")
    return any(matches(pattern[1:], name[offset:]) for offset in range(wildcard_end + 1))


def test_patterns_of_names() -> None:
    """Random LIST patterns match the same names as the reference implementation."""
    rng = random.Random(fuzzing.get_seed())
    for _ in range(5000):
        pattern = "".join(rng.choices("ab/*%", k=rng.randrange(1, 8)))
        name = "".join(rng.choices("aab/", k=rng.randrange(1, 9)))
        matched = compile_patterns("", (pattern,)).match(name) is not None
        assert matched == matches(pattern, name), (pattern, name)
