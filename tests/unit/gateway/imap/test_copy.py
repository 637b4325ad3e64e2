"""COPY (RFC 9051 section 6.4.7, RFC 4315)."""

from __future__ import annotations

import re
from unittest import mock

import pytest

from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient, errors
from mailraft.gateway.imap.commands import copying
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"


@pytest.mark.slow
async def test_copyuid_names_the_copies(imap_client: ImapTestClient) -> None:
    """The copies have the flags of their originals, and a missing target gives TRYCREATE."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL, flags="\\Seen")
    await imap_client.ok("SELECT INBOX")
    assert (await imap_client("COPY 1 Work"))[-1].startswith("NO [TRYCREATE]")
    await imap_client.ok("CREATE Work")
    assert re.match(r"OK \[COPYUID \d+ 1,3 1:2\]", (await imap_client("COPY 3,1 Work"))[-1])
    assert "COPYUID" not in (await imap_client("UID COPY 9 Work"))[-1]
    await imap_client.ok("SELECT Work")
    assert await imap_client.ok("SEARCH SEEN") == ["* SEARCH 1 2"]


@pytest.mark.slow
async def test_a_full_account_can_copy_to_the_trash(node: str, imap_client: ImapTestClient) -> None:
    """An account that is over its quota can copy to the trash, but to no other mailbox."""
    await imap_client.append("INBOX", MAIL)
    await imap_client("CREATE Trash")
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_messages=1)
    await imap_client.ok("SELECT INBOX")
    assert (await imap_client("COPY 1 INBOX"))[-1].startswith("NO [OVERQUOTA]")
    await imap_client.ok("COPY 1 Trash")


@pytest.mark.slow
async def test_a_copy_that_fails_halfway_leaves_no_copies(
    node: str, imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the second batch of a COPY exceeds the quota, the first batch is removed again."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL, MAIL)
    await imap_client.ok("CREATE Work")
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_messages=7)
    await imap_client.ok("SELECT INBOX")
    monkeypatch.setattr(limits, "MESSAGES_PER_COMMAND_MAX", 2)
    assert (await imap_client("COPY 1:* Work"))[-1].startswith("NO [OVERQUOTA]")
    assert await imap_client.ok("STATUS Work (MESSAGES UIDNEXT)") == [
        '* STATUS "Work" (MESSAGES 0 UIDNEXT 3)'
    ]


@pytest.mark.parametrize("command", ["COPY 1:2 INBOX", "MOVE 1 INBOX"])
async def test_leftover_copies_are_logged_with_the_session(
    node, imap_client, monkeypatch, caplog, command
):
    """The warning must not name the account, because the log may contain only its hash."""
    await imap_client.append("INBOX", MAIL, MAIL)
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_messages=3)
    await imap_client.ok("SELECT INBOX")
    monkeypatch.setattr(limits, "MESSAGES_PER_COMMAND_MAX", 1)
    refusal = mock.AsyncMock(side_effect=errors.UidValidityMismatchError)
    monkeypatch.setattr(AsyncClient, "expunge_messages", refusal)
    assert (await imap_client(command))[-1].startswith("NO")
    [record] = [each for each in caplog.records if each.name == copying.log.name]
    assert record.session
    assert "alice" not in record.getMessage()


@pytest.mark.slow
async def test_copying_an_expunged_message_fails(port: int, imap_client: ImapTestClient) -> None:
    """COPY of an expunged message fails, since OK would claim a complete copy (RFC 2180)."""
    await imap_client.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await imap_client.ok("CREATE Work")
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("UID EXPUNGE 1")
    assert (await imap_client("COPY 1:2 Work"))[-1].startswith("NO [EXPUNGEISSUED]")
    assert await imap_client.ok("STATUS Work (MESSAGES)") == ['* STATUS "Work" (MESSAGES 0)']
