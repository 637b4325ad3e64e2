"""CLOSE (RFC 9051 section 6.4.1)."""

from __future__ import annotations

from imap_client import ImapTestClient, connect_client

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_close_expunges_silently_unless_the_mailbox_is_read_only(
    imap_client: ImapTestClient,
) -> None:
    """CLOSE silently expunges a writable mailbox, and leaves no mailbox selected."""
    await imap_client.append("INBOX", MAIL, flags="\\Deleted")
    for command, left in (("EXAMINE", 1), ("SELECT", 0)):
        await imap_client.ok(f"{command} INBOX")
        assert await imap_client.ok("CLOSE") == []
        assert await imap_client.ok("STATUS INBOX (MESSAGES)") == [
            f'* STATUS "INBOX" (MESSAGES {left})'
        ]
        assert (await imap_client("CLOSE"))[-1].startswith("BAD")


async def test_a_deleted_mailbox_can_be_closed(port: int, imap_client: ImapTestClient) -> None:
    """CLOSE succeeds and keeps the connection open if the selected mailbox was deleted."""
    await imap_client.ok("CREATE Work")
    await imap_client.ok("SELECT Work")
    async with connect_client(port) as other:
        await other.ok("DELETE Work")
    await imap_client.ok("CLOSE")
    await imap_client.ok("NOOP")
