"""UNSELECT (RFC 9051 section 6.4.2)."""

from __future__ import annotations

from imap_client import ImapTestClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_unselect_expunges_nothing(talk: ImapTestClient) -> None:
    """UNSELECT expunges no message, and leaves no mailbox selected."""
    await talk.append("INBOX", MAIL, flags="\\Deleted")
    await talk.ok("SELECT INBOX")
    assert await talk.ok("UNSELECT") == []
    assert (await talk("UNSELECT"))[-1].startswith("BAD")
    assert "* 1 EXISTS" in await talk.ok("SELECT INBOX")
