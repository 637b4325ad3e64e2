"""NOOP (RFC 9051 section 6.1.2), and the updates that other commands send."""

from __future__ import annotations

from imap_client import ImapTestClient, connect_client

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_noop_sends_what_fetch_had_to_hold_back(
    port: int, imap_client: ImapTestClient
) -> None:
    """FETCH sends no EXPUNGE, and sends unsolicited flags after the requested response."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1:2 +FLAGS (\\Deleted)")
        await other.ok("UID EXPUNGE 1")
    assert await imap_client.ok("FETCH 3 UID") == [
        "* 3 FETCH (UID 3)",
        "* 2 FETCH (FLAGS (\\Deleted))",
    ]
    assert await imap_client.ok("NOOP") == ["* 1 EXPUNGE"]
    assert await imap_client.ok("NOOP") == []


async def test_older_flags_do_not_follow_newer_ones(port: int, imap_client: ImapTestClient) -> None:
    r"""A deferred flag update is dropped if it would undo the \Seen flag that FETCH has just
    set.
    """
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1 +FLAGS (\\Flagged)")
    assert "FLAGS (\\Flagged \\Seen)" in (await imap_client.ok("FETCH 1 BODY[]"))[-1]
