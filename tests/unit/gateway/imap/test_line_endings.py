"""Messages that are stored with bare LF line endings are served as if they had CRLF."""

from __future__ import annotations

import random

import pytest

from imap_client import ImapTestClient
from mailraft.client import AsyncClient
from mailraft.gateway.mailboxes import content
from mailraft.node.services.reading import line_ends

MAIL = b"""\
Subject: folded
 twice
Content-Type: multipart/mixed; boundary=b

before
--b
Content-Transfer-Encoding: quoted-printable

one=
 line=0A
a CR\ralone

--b
Content-Type: message/rfc822

Subject: within

text
--b

--b--
"""
SECTIONS = ("", "HEADER", "HEADER.FIELDS (subject)", "TEXT", "1", "1.MIME", "2.HEADER", "2.1", "3")
ITEMS = (
    *("RFC822.SIZE", "ENVELOPE", "BODYSTRUCTURE", "PREVIEW RFC822.SIZE"),
    *(f"BODY.PEEK[{each}] BODY.PEEK[{each}]<3.14>" for each in SECTIONS),
    *(f"BINARY.SIZE[{each}] BINARY.PEEK[{each}]" for each in ("", "1", "2", "3")),
    " ".join(f"BODY.PEEK[]<{at}.2>" for at in (*range(14, 28), 999)),
)


async def fetch_identical_response(imap_client: ImapTestClient, items: str) -> str:
    """Fetch the items of all messages, assert that the responses are equal, and return one."""
    [response] = {
        each.partition("FETCH ")[2] for each in await imap_client.ok(f"FETCH 1:* ({items})")
    }
    return response


@pytest.mark.slow
@pytest.mark.parametrize("in_pieces", [False, True])
async def test_responses_equal_those_for_the_message_with_crlf(
    node: str, imap_client: ImapTestClient, in_pieces: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages with LF, CRLF and mixed endings give equal responses, and are stored unchanged."""
    if in_pieces:
        monkeypatch.setattr(content, "SINGLE_READ_MAX_BYTES", 20)
        monkeypatch.setattr(line_ends, "OFFSET_INTERVAL_BYTES", 4)
    sent = MAIL.replace(b"\n", b"\r\n")
    async with AsyncClient(node, insecure=True) as mail:
        appended = await mail.append("alice", [sent, MAIL, MAIL.replace(b"\n", b"\r\n", 7)])
        await imap_client.ok("SELECT INBOX")
        for items in ITEMS:
            await fetch_identical_response(imap_client, items)
        assert await mail.fetch_body("alice", appended[1].message_id) == MAIL
    size = len(sent)
    expected = f"(RFC822.SIZE {size} BODY[] {{{size}}}\r\n{sent.decode()})"
    assert await fetch_identical_response(imap_client, "BODY.PEEK[] RFC822.SIZE") == expected
    assert await imap_client.ok(f"SEARCH LARGER {size - 1} SMALLER {size + 1}") == [
        "* SEARCH 1 2 3"
    ]
    assert await imap_client.ok(f"SEARCH OR LARGER {size} SMALLER {size}") == ["* SEARCH"]
    assert await imap_client.ok("SORT (SIZE) UTF-8 ALL") == ["* SORT 1 2 3"]


@pytest.mark.slow
async def test_a_large_message_is_converted_across_chunks(
    node: str, imap_client: ImapTestClient
) -> None:
    """Line endings are converted correctly when a chunk ends between a CR and its LF."""
    head = b"Subject: large!\n\n"
    body = b"\r\n" * 700_000 + random.Random(1).randbytes(400_000).hex("\n", 30).encode()
    stored = head + body
    sent = stored.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    async with AsyncClient(node, insecure=True) as mail:
        await mail.append("alice", [sent, stored])
    await imap_client.ok("SELECT INBOX")
    assert (
        await fetch_identical_response(imap_client, "RFC822.SIZE") == f"(RFC822.SIZE {len(sent)})"
    )
    for items in ("BODY", "BODY.PEEK[]", "BODY.PEEK[1]<1000001.700000>", "RFC822.HEADER"):
        await fetch_identical_response(imap_client, items)


async def test_a_binary_file_has_no_lines(imap_client: ImapTestClient) -> None:
    """BINARY returns a part with the binary transfer encoding exactly as it is stored."""
    await imap_client.append(
        "INBOX", b"Content-Type: a/b\nContent-Transfer-Encoding: binary\n\n1\n2"
    )
    await imap_client.ok("SELECT INBOX")
    assert (
        await fetch_identical_response(imap_client, "BINARY.PEEK[1]") == "(BINARY[1] {3}\r\n1\n2)"
    )
