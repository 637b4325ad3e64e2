"""SEARCH (RFC 9051 section 6.4.4) and the extensions that add keys or return options."""

from __future__ import annotations

import random
import re
import time
from types import SimpleNamespace

import pytest

from imap_client import ImapTestClient
from mailraft.gateway.imap.grammar.search import KEYS_MAX
from mailraft.gateway.imap.search import matching, updates
from threaded_mail import make_reply

COUNT = 8


async def search(imap_client: ImapTestClient, keys: str) -> list[int]:
    """Return the sequence numbers that match."""
    *_, line = await imap_client.ok(f"SEARCH {keys}")
    return [int(each) for each in line.removeprefix("* SEARCH").split()]


@pytest.fixture
async def inbox(imap_client: ImapTestClient) -> ImapTestClient:
    """Select a mailbox in which message n has the subject sn, and the even ones are seen."""
    for number in range(1, COUNT + 1):
        raw = f"Subject: s{number}\r\nIn-Reply-To: <m{number}@example.org>\r\n\r\nb{number}\r\n"
        await imap_client.append("INBOX", raw.encode(), flags="" if number % 2 else "\\Seen Work")
    await imap_client.ok("SELECT INBOX")
    return imap_client


def random_key(generator: random.Random, size: int) -> tuple[str, set[int]]:
    """Return a key of `size` leaves, and the messages that match it."""
    everything = set(range(1, COUNT + 1))
    if size == 1:
        number = generator.randint(1, COUNT)
        text = generator.choice(("{}", "UID {}", "SUBJECT s{}", "SUBJECT s{}", "BODY b{}", "SEEN"))
        text, expected = text.format(number), {2, 4, 6, 8} if text == "SEEN" else {number}
    else:
        split = generator.choice((1, size - 1, generator.randrange(1, size)))
        (left, one), (right, other) = (
            random_key(generator, split),
            random_key(generator, size - split),
        )
        is_or = generator.random() < 0.6
        text, expected = (
            (f"OR {left} {right}", one | other) if is_or else (f"({left} {right})", one & other)
        )
    return (f"NOT {text}", everything - expected) if generator.random() < 0.3 else (text, expected)


@pytest.mark.slow
async def test_random_keys_match_as_sets_do(inbox: ImapTestClient) -> None:
    """The result does not depend on which parts the index, the store or the gateway evaluates."""
    generator = random.Random(1)
    for size in [*range(1, 30), 60, 120]:
        keys, expected = random_key(generator, size)
        assert await search(inbox, keys) == sorted(expected), keys


@pytest.mark.slow
async def test_deeply_nested_keys(inbox: ImapTestClient) -> None:
    """SEARCH handles keys nested beyond the store's filter limit and Python's recursion limit."""
    keys = [f"HEADER In-Reply-To <m{each}@example.org>" for each in range(506, 6, -1)]
    assert await search(inbox, "OR " + " OR ".join(keys[:-1]) + f" {keys[-1]}") == [7, 8]
    assert await search(inbox, "OR " * 499 + " ".join(keys)) == [7, 8]
    assert await search(inbox, " ".join(f"NOT {each}" for each in keys)) == [1, 2, 3, 4, 5, 6]
    assert await search(inbox, "(" * 3000 + "3" + ")" * 3000) == [3]
    assert await search(inbox, "NOT " * 3001 + "2:*") == [1]
    alternating = "OR 1 (2:5 " * 1000 + "SEEN" + ")" * 1000
    assert await search(inbox, alternating) == [1, 2, 4]
    assert (await inbox.ok(f"SEARCH RETURN (UPDATE COUNT) {alternating}"))[0].endswith("COUNT 3")
    assert await search(inbox, "OR SUBJECT s1 (UNSEEN " * 40 + "ALL" + ")" * 40) == [1, 3, 5, 7]


async def test_invalid_keys_are_refused(inbox: ImapTestClient) -> None:
    """A malformed or oversized search gets BAD, and the connection stays usable."""
    invalid = ("()", "(ALL", "ALL)", "OR ALL", "(OR ALL) ALL", "NOT", "OLDER 0", 'EMAILID ""')
    for keys in (*invalid, "THREADID a.b", "ALL " * KEYS_MAX + "ALL"):
        assert (await inbox(f"SEARCH {keys}"))[-1].startswith("BAD"), keys
    assert await search(inbox, 'HEADER "" x') == []


async def test_keywords_compare_without_case(inbox: ImapTestClient) -> None:
    """KEYWORD and UNKEYWORD match every spelling."""
    assert await search(inbox, "KEYWORD wORK") == [2, 4, 6, 8]
    assert await search(inbox, "UNKEYWORD WORK BODY b") == [1, 3, 5, 7]


async def test_sent_dates_of_every_form(imap_client: ImapTestClient) -> None:
    """SENTON and related keys compare the day as written in the Date field, in any zone or
    format.
    """
    dates = (
        "Tue, 1 Dec 2026 23:59:00 -1200",
        "2026-12-01T00:10:00+14:00",
        "Tue Dec  1 10:00:00 2026",
        "01.12.2026 10:00",
        "1 Dec 26 10:00 +9900",
        "30 Nov 2026 23:59:59 -1200",
        "1 Jan 1970 00:00:00 +0000",
        "2026-12-02T00:00:00+14:00",
        "1 Jan 2030 00:00:00 +0000",
        "never",
    )
    await imap_client.append("INBOX", *(f"Date: {each}\r\n\r\n".encode() for each in dates))
    await imap_client.ok("SELECT INBOX")
    assert await search(imap_client, "SENTON 1-Dec-2026") == [1, 2, 3, 4, 5]
    assert await search(imap_client, "SENTBEFORE 1-Dec-2026") == [6, 7]
    assert await search(imap_client, "SENTSINCE 2-Dec-2026") == [8, 9]
    assert await search(imap_client, "SENTON 1-Jan-1970") == [7]


async def test_links_in_html(imap_client: ImapTestClient) -> None:
    """BODY finds the target of a link, and a phrase that runs across the link."""
    html = b'Pay <A title="a > b" HREF="https://pay.example.org/?a=1&amp;b=2&copy=3">here</a> now'
    await imap_client.append("INBOX", b"Content-Type: text/html\r\n\r\n%b\r\n" % html)
    await imap_client.ok("SELECT INBOX")
    assert await search(imap_client, 'BODY "pay.example.org/?a=1&b=2&copy=3"') == [1]
    assert await search(imap_client, 'BODY "pay here now"') == [1]
    assert await search(imap_client, "BODY href") == []


async def test_modseq_of_the_results(inbox: ImapTestClient) -> None:
    """Any MODSEQ key enables CONDSTORE, and adds the highest MODSEQ of what is returned."""
    enabled, line = await inbox.ok(f"SEARCH MODSEQ {2**62}")
    assert (enabled[:19], line) == ("* OK [HIGHESTMODSEQ", "* SEARCH")
    modseqs = re.findall(r"MODSEQ \((\d+)\)", " ".join(await inbox.ok("FETCH 1:* (MODSEQ)")))
    assert await inbox.ok(f"SEARCH NOT MODSEQ {modseqs[2]}") == [
        f"* SEARCH 1 2 (MODSEQ {modseqs[1]})"
    ]
    between = f"MODSEQ {modseqs[3]} NOT MODSEQ {modseqs[5]}"
    assert await inbox.ok(f"SEARCH {between}") == [f"* SEARCH 4 5 (MODSEQ {modseqs[4]})"]
    [line] = await inbox.ok(f"SEARCH RETURN (MIN) {between}")
    assert line.endswith(f"MIN 4 MODSEQ {modseqs[3]}")


async def test_saved_results(inbox: ImapTestClient) -> None:
    """SAVE stores the returned results, and a command that gets BAD keeps them (RFC 5182)."""
    expected = {
        "": [2, 4, 6, 8],
        " MIN MAX": [2, 8],
        " MIN COUNT": [2, 4, 6, 8],
        " PARTIAL 2:3": [4, 6],
        " PARTIAL 3:2": [4, 6],
    }
    for options, saved in expected.items():
        await inbox.ok(f"SEARCH RETURN (SAVE{options}) SEEN")
        assert await search(inbox, "$") == saved
    for status in ("OK", "BAD"):
        inbox.send("same SEARCH RETURN (SAVE UPDATE) $ 1:5\r\n")
        assert (await inbox.read_until_tag("same"))[-1].startswith(status)
        assert await search(inbox, "$") == [4]


async def test_an_unsupported_charset_empties_the_saved_result(inbox: ImapTestClient) -> None:
    """NO [BADCHARSET] empties $ only if the command has SAVE (RFC 5182 section 2.1)."""
    await inbox.ok("SEARCH RETURN (SAVE) 4")
    for options, saved in (("ALL", [4]), ("SAVE", [])):
        *_, status = await inbox(f"SEARCH RETURN ({options}) CHARSET KOI8-R TEXT {{}}", b"\xf0")
        assert status.startswith("NO [BADCHARSET")
        assert await search(inbox, "$") == saved


async def test_intervals(imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """OLDER and YOUNGER include their bound, and an update context follows the clock."""
    now_s = 1_767_225_600 + 60
    clock = SimpleNamespace(time=lambda: now_s, monotonic=time.monotonic)
    for module in (matching, updates):
        monkeypatch.setattr(module, "time", clock)
    await imap_client.ok('APPEND INBOX "01-Jan-2026 00:00:00 +0000" {}', b"\r\n")
    await imap_client.ok("SELECT INBOX")
    assert await search(imap_client, "OLDER 60 YOUNGER 60") == [1]
    assert await search(imap_client, "OR OLDER 61 YOUNGER 59") == []
    assert await search(imap_client, "ON 1-Jan-2026 SAVEDSINCE 2-Jan-2020 SAVEDATESUPPORTED") == [1]
    await imap_client.ok("SEARCH RETURN (UPDATE) YOUNGER 60")
    now_s += 1
    [line] = await imap_client.ok("NOOP")
    assert line.endswith("REMOVEFROM (0 1)")


async def test_object_ids(inbox: ImapTestClient) -> None:
    """EMAILID and THREADID find the messages for which FETCH returns them, copies too."""
    await inbox.ok("COPY 2 INBOX")
    lines = await inbox.ok("FETCH 1:* (EMAILID THREADID)")
    for name in ("EMAILID", "THREADID"):
        ids = re.findall(rf"{name} \((\S+?)\)", " ".join(lines))
        expected = [number for number, each in enumerate(ids, 1) if each == ids[1]]
        assert await search(inbox, f"{name} {ids[1]}") == expected
        assert await search(inbox, f"{name} unknown") == []


async def test_a_merge_does_not_change_a_threadid(imap_client):
    """A message and its copies keep their first THREADID (RFC 8474 section 5.2)."""
    for names in ("a", "b", "cab"):
        await imap_client.append("INBOX", make_reply(names))
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("COPY 2 INBOX")
    lines = await imap_client.ok("FETCH 1:* THREADID")
    first, second, *others = re.findall(r"THREADID \((\S+?)\)", " ".join(lines))
    assert others == [first, second]
    assert await search(imap_client, f"THREADID {first}") == [1, 3]
    assert await search(imap_client, f"THREADID {second}") == [2, 4]


async def test_text_includes_the_header_fields_of_mime_parts(imap_client):
    """Header fields of MIME parts match TEXT (RFC 9051 section 6.4.4), but do not match HEADER."""
    await imap_client.append(
        "INBOX",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n"
        b"Content-Description: quarterly figures\r\n\r\ntext\r\n--b--\r\n",
    )
    await imap_client.ok("SELECT INBOX")
    assert await imap_client.ok("SEARCH TEXT quarterly") == ["* SEARCH 1"]
    assert await imap_client.ok("SEARCH HEADER Content-Description quarterly") == ["* SEARCH"]
