"""STORE (RFC 9051 section 6.4.6, RFC 7162 section 3.1.3)."""

from __future__ import annotations

import re

import pytest

import imap_gateway
from imap_client import ImapTestClient, connect_client

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_flags_are_added_removed_and_replaced(imap_client: ImapTestClient) -> None:
    """FLAGS, +FLAGS and -FLAGS each respond with the resulting flags, unless they are silent."""
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    assert await imap_client.ok("STORE 1 +FLAGS (\\Seen)") == ["* 1 FETCH (FLAGS (\\Seen))"]
    assert await imap_client.ok("UID STORE 1 FLAGS (\\Draft)") == [
        "* 1 FETCH (UID 1 FLAGS (\\Draft))"
    ]
    assert await imap_client.ok("STORE 1 -FLAGS.SILENT (\\Draft)") == []
    assert await imap_client.ok("FETCH 1 FLAGS") == ["* 1 FETCH (FLAGS ())"]
    assert (await imap_client("STORE 2 +FLAGS (\\Seen)"))[-1].startswith("BAD")
    await imap_client.ok("EXAMINE INBOX")
    assert (await imap_client("STORE 1 +FLAGS (\\Seen)"))[-1].startswith("NO [READ-ONLY]")


@pytest.mark.parametrize(
    "command", ["STORE 3 +FLAGS (\\Seen)", "FETCH 3 BODY[]", "SEARCH MODSEQ 1"]
)
async def test_a_modseq_above_an_unsent_expunge_is_corrected(
    port: int, imap_client: ImapTestClient, command: str
) -> None:
    """A client that resynchronizes from the last HIGHESTMODSEQ still learns of the expunge."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL)
    await imap_client.ok("ENABLE QRESYNC")
    select_responses = " ".join(await imap_client.ok("SELECT INBOX"))
    [validity], [before] = (
        re.findall(rf"{name} (\d+)", select_responses) for name in ("VALIDITY", "MODSEQ")
    )
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1 +FLAGS (\\Deleted)")
        await other.ok("EXPUNGE")
        await other.ok("STORE 1 +FLAGS (\\Flagged)")
    lines = await imap_client.ok(command)
    assert not any("VANISHED" in line for line in lines)
    assert lines[-1].startswith(f"* OK [HIGHESTMODSEQ {before}]")
    assert "* VANISHED (EARLIER) 1" in await imap_client.ok(
        f"SELECT INBOX (QRESYNC ({validity} {before}))"
    )


@pytest.mark.parametrize("condition", ["", "(UNCHANGEDSINCE 99999999) "])
async def test_a_silent_store_reports_changes_of_others(
    port: int, imap_client: ImapTestClient, condition: str
) -> None:
    """A silent STORE reports the flags if another session has changed them in the meantime."""
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1 +FLAGS (\\Flagged)")
    lines = await imap_client.ok(f"STORE 1 {condition}+FLAGS.SILENT (\\Seen)")
    assert "FLAGS (\\Flagged \\Seen)" in lines[-1]


async def test_a_failed_condition_names_the_messages(imap_client: ImapTestClient) -> None:
    """MODIFIED holds sequence numbers for STORE and UIDs for UID STORE."""
    await imap_client.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("UID EXPUNGE 1")
    for prefix, number in (("", 1), ("UID ", 2)):
        lines = await imap_client(f"{prefix}STORE 1:* (UNCHANGEDSINCE 0) +FLAGS (\\Seen)")
        assert lines[-1].startswith(f"OK [MODIFIED {number}]")
    assert await imap_client.ok("SEARCH SEEN") == ["* SEARCH"]


async def test_keywords_keep_their_first_spelling(node: str, imap_client: ImapTestClient) -> None:
    """All gateways show the same spelling, and compare keywords without regard to case."""
    await imap_client.append("INBOX", MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    async with imap_gateway.run_gateway(node) as port, connect_client(port) as other:
        await other.ok("SELECT INBOX")
        assert (await imap_client.ok("STORE 1 +FLAGS (ToDo)"))[-1] == "* 1 FETCH (FLAGS (ToDo))"
        assert "* 2 FETCH (FLAGS (ToDo))" in await other.ok("STORE 2 +FLAGS (toDO)")
        assert "* 1 FETCH (FLAGS ())" in await other.ok("STORE 1 -FLAGS (todo)")
