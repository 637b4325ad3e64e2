"""SORT (RFC 5256), with ESORT (RFC 5267), SORT=DISPLAY (RFC 5957) and MODSEQ (RFC 7162)."""

from __future__ import annotations

import random
import re

import pytest

from imap_client import ImapTestClient
from mailraft.client import AsyncClient, errors
from mailraft.gateway.imap.search import sorting
from mailraft.mime.collation import collation_key
from mailraft.mime.subjects import extract_base_subject
from mailraft.node.services.reading import sort_uids

HEADERS = (
    "Subject: Zebra\r\nFrom: Émile <z@example.org>\r\nDate: 3 Mar 2025 10:00 +0000",
    "Subject: Re: äpfel\r\nFrom: f@example.org\r\nTo: b@example.org\r\nCc: c@example.org",
    "Subject: Birne\r\nFrom: anna <M@example.org>\r\nDate: 3 Mar 2025 11:00 +0200",
    "Subject: [list] ÄPFEL\r\nTo: Zoe <a@example.org>",
)


@pytest.fixture
async def inbox(imap_client: ImapTestClient) -> ImapTestClient:
    """Select a mailbox with the four messages, all of which have the same internal date."""
    for header in HEADERS:
        await imap_client.ok(
            'APPEND INBOX "01-Jan-2026 00:00:00 +0000" {}', f"{header}\r\n\r\n".encode()
        )
    await imap_client.ok("SELECT INBOX")
    return imap_client


@pytest.fixture(params=["account's table", "temporary table", "node of 0.6.0"])
def _each_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with each way of sorting, and make the others fail."""

    async def reject(*_: object, **__: object) -> None:
        raise errors.UnimplementedError("Method not found!")

    monkeypatch.setattr(sorting, "NODE_SORT_MESSAGES_MIN", 0)
    if request.param == "node of 0.6.0":
        monkeypatch.setattr(AsyncClient, "sort_uids", reject)
        return
    monkeypatch.delattr(sorting, "_sort_envelopes")
    if request.param == "temporary table":
        monkeypatch.setattr(sort_uids, "RECORDS_PER_MESSAGE_MAX", 0)
        monkeypatch.delattr(sort_uids, "_sort_in_index")
    else:
        monkeypatch.delattr(sort_uids, "_sort_separately")


@pytest.mark.usefixtures("_each_path")
async def test_criteria(inbox: ImapTestClient) -> None:
    """Each criterion orders as its RFC says, and REVERSE does not reverse ties."""
    expected = {
        "SUBJECT": "2 4 3 1",
        "REVERSE SUBJECT": "1 3 2 4",
        "SUBJECT REVERSE SUBJECT FROM": "4 2 3 1",
        "REVERSE ARRIVAL": "1 2 3 4",
        "DATE": "3 1 2 4",
        "FROM": "4 2 3 1",
        "DISPLAYFROM": "4 3 1 2",
        "TO": "1 3 4 2",
        "DISPLAYTO": "1 3 2 4",
        "REVERSE CC": "2 1 3 4",
        "SIZE": "4 3 1 2",
    }
    for criteria, order in expected.items():
        assert await inbox.ok(f"SORT ({criteria}) UTF-8 ALL") == [f"* SORT {order}"], criteria


async def test_return_options_follow_the_sort_order(inbox: ImapTestClient) -> None:
    """MIN, MAX, ALL and PARTIAL refer to positions in the order, and SAVE stores the same."""
    expected = {
        "MIN MAX COUNT": ("MIN 2 MAX 1 COUNT 4", "1 2 3 4"),
        "ALL": ("ALL 2,4,3,1", "1 2 3 4"),
        "MIN": ("MIN 2", "2"),
        "PARTIAL 2:3": ("PARTIAL (2:3 4,3)", "3 4"),
    }
    for options, (data, saved) in expected.items():
        [line] = await inbox.ok(f"SORT RETURN (SAVE {options}) (SUBJECT) UTF-8 ALL")
        assert line.endswith(f'") {data}')
        assert await inbox.ok("SEARCH $") == [f"* SEARCH {saved}"]
    assert await inbox.ok("SORT RETURN (SAVE) (SUBJECT) UTF-8 ALL") == []


async def test_modseq(inbox: ImapTestClient) -> None:
    """A MODSEQ key adds the highest MODSEQ of the results (RFC 7162 section 3.1.9)."""
    lines = await inbox.ok("FETCH 1:* (MODSEQ)")
    modseqs = re.findall(r"MODSEQ \((\d+)\)", " ".join(lines))
    assert await inbox.ok("SORT (SUBJECT) UTF-8 MODSEQ 1") == [
        f"* SORT 2 4 3 1 (MODSEQ {modseqs[3]})"
    ]
    [line] = await inbox.ok("SORT RETURN (MIN) (SUBJECT) UTF-8 MODSEQ 1")
    assert line.endswith(f"MIN 2 MODSEQ {modseqs[1]}")
    assert await inbox.ok(f"SORT (SUBJECT) UTF-8 MODSEQ {2**62}") == ["* SORT"]


async def test_too_many_messages(inbox: ImapTestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A SORT of too many messages is rejected, and its SAVE empties the saved result."""
    monkeypatch.setattr(sorting, "MESSAGES_MAX", 3)
    await inbox.ok("SEARCH RETURN (SAVE) ALL")
    assert (await inbox("SORT RETURN (SAVE) (DATE) UTF-8 ALL"))[-1].startswith("NO [LIMIT]")
    assert await inbox.ok("SEARCH $") == ["* SEARCH"]


@pytest.mark.parametrize("reverse", [False, True])
async def test_the_paced_sort_is_stable(reverse: bool) -> None:
    """The incremental merge sort gives the same order as sorted(), also among equal keys."""
    items = random.Random(1).sample(range(7000), 7000)
    ordered = await sorting.sort_paced(items, lambda each: each % 9, reverse=reverse)
    assert ordered == sorted(items, key=lambda each: each % 9, reverse=reverse)


def test_the_collation_is_unicode_casemap() -> None:
    """Characters get their simple title case, and are then decomposed (RFC 5051 section 2)."""
    assert collation_key("\u01c4") == "Dz\u030c".encode()
    assert collation_key("é") == collation_key("E\u0301")
    assert collation_key("ß") == "ß".encode()
    assert collation_key("a") < collation_key("_")


@pytest.mark.parametrize(
    ("subject", "base", "is_reply"),
    [
        ("Hello", "Hello", False),
        ("Re: Hello", "Hello", True),
        ("re [x] : [list] Fwd:  Hello (fwd)", "Hello", True),
        ("[list] Hello", "Hello", False),
        ("[only]", "[only]", False),
        ("[a] [b] ", "[b]", False),
        ("[Fwd: [list] Hello]", "Hello", True),
        ("[Fwd: Re: Hello (fwd)]", "Hello", True),
        ("Re:", "", True),
        ("", "", False),
    ],
)
def test_base_subjects(subject: str, base: str, is_reply: bool) -> None:
    """Prefixes, list tags and trailers are removed as RFC 5256 section 2.1 says."""
    assert extract_base_subject(subject) == (base, is_reply)
