"""LOGOUT (RFC 9051 section 6.1.3)."""

from __future__ import annotations

import pytest

from imap_client import ImapTestClient, connect_client


@pytest.mark.parametrize("user", ["", "alice"])
async def test_bye_precedes_ok(port: int, user: str) -> None:
    """LOGOUT sends BYE and OK, closes the connection, and does not run a pipelined command."""
    async with connect_client(port, user) as talk:
        talk.send("a LOGOUT\r\nb NOOP\r\n")
        lines = [await talk.read_line() for _ in range(3)]
    assert lines == ["* BYE Logging out", "a OK LOGOUT completed", ""]


async def test_nothing_is_expunged(port: int, talk: ImapTestClient) -> None:
    """Unlike CLOSE, LOGOUT keeps messages that are marked as deleted."""
    await talk.append("INBOX", b"Subject: one\r\n\r\ntext\r\n", flags="\\Deleted")
    await talk.ok("SELECT INBOX")
    await talk("LOGOUT")
    async with connect_client(port) as other:
        assert "* 1 EXISTS" in await other.ok("SELECT INBOX")
