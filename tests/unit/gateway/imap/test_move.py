"""MOVE (RFC 6851)."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import imap_gateway
from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_copyuid_precedes_the_expunges(imap_client: ImapTestClient) -> None:
    """MOVE sends COPYUID before VANISHED, and then a tagged HIGHESTMODSEQ (RFC 6851)."""
    await imap_client.append("INBOX", MAIL, MAIL)
    await imap_client.ok("CREATE Work")
    await imap_client.ok("ENABLE QRESYNC")
    await imap_client.ok("SELECT INBOX")
    code, vanished, tagged = await imap_client("UID MOVE 2 Work")
    assert re.match(r"\* OK \[COPYUID \d+ 2 1\]", code)
    assert vanished == "* VANISHED 2"
    [status] = await imap_client.ok("STATUS INBOX (HIGHESTMODSEQ)")
    assert tagged.startswith(f"OK [{status.split('(')[1].rstrip(')')}]")


async def test_a_move_within_a_mailbox_assigns_new_uids(imap_client: ImapTestClient) -> None:
    """MOVE to the selected mailbox gives the message a new UID and leaves no duplicate."""
    await imap_client.append("INBOX", MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("MOVE 1 INBOX")
    assert await imap_client.ok("UID SEARCH ALL") == ["* SEARCH 2 3"]


@pytest.mark.parametrize(("level", "new_uids"), [(3, "2,1"), (4, "2:3")])
async def test_a_move_to_a_mailbox_that_holds_the_message_loses_nothing(
    tmp_path: Path, level: int, new_uids: str
) -> None:
    r"""COPYUID pairs correspond, and a \Deleted flag in the target does not destroy the mail."""
    async with (
        imap_gateway.run_single_node(tmp_path, level) as node,
        AsyncClient(node, insecure=True) as mail,
        imap_gateway.run_gateway(node) as port,
    ):
        await mail.create_account("alice")
        work = await mail.create_mailbox("alice", "Work")
        _, second = await mail.append("alice", [MAIL, MAIL + b"more\r\n"])
        await mail.copy_messages("alice", [second.message_id], work.id)
        async with connect_client(port) as imap_client:
            await imap_client.ok("SELECT Work")
            await imap_client.ok("STORE 1 +FLAGS (\\Deleted)")
            await imap_client.ok("SELECT INBOX")
            assert (await imap_client.ok("MOVE 1:2 Work"))[0].endswith(f" 1:2 {new_uids}] Moved")
            await imap_client.ok("SELECT Work")
            await imap_client.ok("EXPUNGE")
            assert await imap_client.ok("SEARCH BODY more") != ["* SEARCH"]
            assert await imap_client.ok("SEARCH ALL") == ["* SEARCH 1 2"]
