"""UNSELECT (RFC 9051 section 6.4.2)."""

from __future__ import annotations

from imap_client import ImapTestClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_unselect_expunges_nothing(imap_client: ImapTestClient) -> None:
    """UNSELECT expunges no message, and leaves no mailbox selected."""
    await imap_client.append("INBOX", MAIL, flags="\\Deleted")
    await imap_client.ok("SELECT INBOX")
    assert await imap_client.ok("UNSELECT") == []
    assert (await imap_client("UNSELECT"))[-1].startswith("BAD")
    assert "* 1 EXISTS" in await imap_client.ok("SELECT INBOX")
