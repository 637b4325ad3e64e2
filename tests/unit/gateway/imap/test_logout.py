"""LOGOUT (RFC 9051 section 6.1.3)."""

from __future__ import annotations

import pytest

from imap_client import ImapTestClient, connect_client


@pytest.mark.parametrize("user", ["", "alice"])
async def test_bye_precedes_ok(port: int, user: str) -> None:
    """LOGOUT sends BYE and OK, closes the connection, and does not run a pipelined command."""
    async with connect_client(port, user) as imap_client:
        imap_client.send("a LOGOUT\r\nb NOOP\r\n")
        lines = [await imap_client.read_line() for _ in range(3)]
    assert lines == ["* BYE Logging out", "a OK Logout completed", ""]


async def test_nothing_is_expunged(port: int, imap_client: ImapTestClient) -> None:
    """Unlike CLOSE, LOGOUT keeps messages that are marked as deleted."""
    await imap_client.append("INBOX", b"Subject: one\r\n\r\ntext\r\n", flags="\\Deleted")
    await imap_client.ok("SELECT INBOX")
    await imap_client("LOGOUT")
    async with connect_client(port) as other:
        assert "* 1 EXISTS" in await other.ok("SELECT INBOX")
