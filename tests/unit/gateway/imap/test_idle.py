"""IDLE (RFC 9051 section 6.3.13)."""

from __future__ import annotations

import asyncio

import imap_gateway
from imap_client import ImapTestClient, connect_client
from listeners import run_listener
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapServer, ImapSettings

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def start_idle(imap_client: ImapTestClient) -> None:
    """Send IDLE and wait for the continuation request."""
    imap_client.send("i IDLE\r\n")
    assert (await imap_client.read_line()).startswith("+")


async def test_changes_arrive_until_done(port: int, imap_client: ImapTestClient) -> None:
    """IDLE sends changes until the client sends DONE, and any other line ends it with BAD."""
    await imap_client.ok("SELECT INBOX")
    await start_idle(imap_client)
    async with connect_client(port) as other:
        await other.append("INBOX", MAIL)
    assert await imap_client.read_line() == "* 1 EXISTS"
    imap_client.send("done\r\n")
    assert (await imap_client.read_until_tag("i"))[-1].startswith("OK")
    await start_idle(imap_client)
    imap_client.send("x NOOP\r\n")
    assert (await imap_client.read_until_tag("i"))[-1].startswith("BAD")


async def test_a_bye_during_idle_leaves_no_read_pending(node: str) -> None:
    """After BYE during IDLE no read is pending, so the listener can read the stream to close it."""
    outcome: asyncio.Future[bytes] = asyncio.Future()
    async with AsyncClient(node, insecure=True) as mail:
        server = ImapServer(
            mail, imap_gateway.SharedPasswordLogins(mail), ImapSettings(plain_login=True)
        )

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await server.serve(reader, writer)
            try:
                outcome.set_result(await reader.read())
            except RuntimeError as error:
                outcome.set_exception(error)

        work = await mail.create_mailbox("alice", "Work")
        async with run_listener(serve) as port:
            async with connect_client(port) as imap_client:
                await imap_client.ok("SELECT Work")
                await start_idle(imap_client)
                await mail.delete_mailbox("alice", work.id)
                assert (await imap_client.read_line()).startswith("* BYE")
            assert await outcome == b""
        await server.close()
