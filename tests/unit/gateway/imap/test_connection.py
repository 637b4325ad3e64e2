"""Limits, error texts and the lifetime of IMAP connections."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import imap_gateway
from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings
from mailraft.gateway.imap.connection import ImapConnection
from mailraft.gateway.mailboxes.imap_errors import NoError


@pytest.mark.parametrize("level", [3, 4])
async def test_deleting_an_account_ends_its_connections(tmp_path: Path, level: int) -> None:
    """Deleting an account sends BYE on every gateway, and a new account of that name works."""
    async with (
        imap_gateway.run_single_node(tmp_path, level) as node,
        AsyncClient(node, insecure=True) as mail,
        imap_gateway.run_gateway(node) as first,
        imap_gateway.run_gateway(node) as second,
    ):
        await mail.create_account("alice")
        async with connect_client(first) as quiet, connect_client(second) as idling:
            idling.send("i IDLE\r\n")
            await idling.read_line()
            await mail.delete_account("alice", force=True)
            await mail.create_account("alice")
            for imap_client in (quiet, idling):
                assert await imap_client.read_line() == "* BYE The account was deleted"
                assert await imap_client.read_line() == ""
        async with connect_client(first) as imap_client:
            await imap_client.ok("SELECT INBOX")


async def test_a_connection_cannot_reach_the_next_account_of_its_name(
    node: str, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection cannot access a re-created account, even before it learns of the deletion."""
    monkeypatch.setattr(ImapConnection, "account_deleted", lambda _: None)
    async with connect_client(port) as imap_client, AsyncClient(node, insecure=True) as mail:
        await mail.delete_account("alice", force=True)
        await mail.create_account("alice")
        assert await imap_client("SELECT INBOX") == ["* BYE The account was deleted"]


@pytest.mark.parametrize("setting", ["connections_per_user_max", "connections_per_address_max"])
async def test_a_login_over_a_limit_is_refused_until_a_connection_ends(
    node: str, setting: str
) -> None:
    """A login over a connection limit is rejected without closing the connection."""
    async with (
        imap_gateway.run_gateway(node, ImapSettings(plain_login=True, **{setting: 1})) as port,
        connect_client(port) as first,
        connect_client(port, "") as second,
    ):
        login = f"LOGIN alice {imap_gateway.PASSWORD}"
        assert (await second(login))[-1].startswith("NO [LIMIT]")
        await first("LOGOUT")
        while await first.read_line():
            pass
        await second.ok(login)


async def test_connections_without_a_login_are_limited_per_address(node: str) -> None:
    """One host cannot occupy the whole gateway without a password."""
    settings = ImapSettings(plain_login=True, connections_per_address_max=1)
    async with imap_gateway.run_gateway(node, settings) as port, connect_client(port, ""):
        refused = ImapTestClient(*await asyncio.open_connection("127.0.0.1", port))
        assert (await refused.read_line()).startswith("* BYE [LIMIT]")
        refused.writer.close()


@pytest.mark.parametrize(
    ("text", "code", "expected"),
    [
        ("no\r\n* BYE\0\x1b\u00e4", "", "no * BYE???"),
        ("[ALERT] call us", "", "Error: [ALERT] call us"),
        ("no flag {5}", "X]\r\n", "[X???] no flag {5}."),
    ],
)
def test_client_input_stays_text_in_an_error(text: str, code: str, expected: str) -> None:
    """Client input in an error text cannot add a line, a response code or a literal."""
    assert NoError(text, code).format_response_text() == expected
