"""ID (RFC 2971)."""

from __future__ import annotations

import pytest

from imap_client import ImapTestClient, connect_client


@pytest.mark.parametrize("user", ["", "alice"])
async def test_the_server_identifies_itself_in_any_state(port: int, user: str) -> None:
    """ID works before and after login, and its response has no version and no client text."""
    async with connect_client(port, user) as imap_client:
        for arguments in ("NIL", "()", '("name" "client" "os" NIL)'):
            assert await imap_client.ok(f"ID {arguments}") == ['* ID ("name" "mailraft")']


async def test_the_argument_is_required(imap_client: ImapTestClient) -> None:
    """ID with a missing or unterminated parameter list is a syntax error."""
    for command in ("ID", 'ID ("name"'):
        assert (await imap_client(command))[0].startswith("BAD")
