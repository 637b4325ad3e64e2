"""COPY (RFC 9051 section 6.4.7, RFC 4315)."""

from __future__ import annotations

import re

import pytest

from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_copyuid_names_the_copies(talk: ImapTestClient) -> None:
    """The copies have the flags of their originals, and a missing target gives TRYCREATE."""
    await talk.append("INBOX", MAIL, MAIL, MAIL, flags="\\Seen")
    await talk.ok("SELECT INBOX")
    assert (await talk("COPY 1 Work"))[-1].startswith("NO [TRYCREATE]")
    await talk.ok("CREATE Work")
    assert re.match(r"OK \[COPYUID \d+ 1,3 1:2\]", (await talk("COPY 3,1 Work"))[-1])
    assert "COPYUID" not in (await talk("UID COPY 9 Work"))[-1]
    await talk.ok("SELECT Work")
    assert await talk.ok("SEARCH SEEN") == ["* SEARCH 1 2"]


async def test_a_full_account_can_copy_to_the_trash(node: str, talk: ImapTestClient) -> None:
    """An account that is over its quota can copy to the trash, but to no other mailbox."""
    await talk.append("INBOX", MAIL)
    await talk("CREATE Trash")
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_messages=1)
    await talk.ok("SELECT INBOX")
    assert (await talk("COPY 1 INBOX"))[-1].startswith("NO [OVERQUOTA]")
    await talk.ok("COPY 1 Trash")


async def test_a_copy_that_fails_halfway_leaves_no_copies(
    node: str, talk: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the second batch of a COPY exceeds the quota, the first batch is removed again."""
    await talk.append("INBOX", MAIL, MAIL, MAIL, MAIL)
    await talk.ok("CREATE Work")
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_messages=7)
    await talk.ok("SELECT INBOX")
    monkeypatch.setattr(limits, "MESSAGES_PER_COMMAND_MAX", 2)
    assert (await talk("COPY 1:* Work"))[-1].startswith("NO [OVERQUOTA]")
    assert await talk.ok("STATUS Work (MESSAGES UIDNEXT)") == [
        '* STATUS "Work" (MESSAGES 0 UIDNEXT 3)'
    ]


async def test_copying_an_expunged_message_fails(port: int, talk: ImapTestClient) -> None:
    """COPY of an expunged message fails, since OK would claim a complete copy (RFC 2180)."""
    await talk.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await talk.ok("CREATE Work")
    await talk.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("UID EXPUNGE 1")
    assert (await talk("COPY 1:2 Work"))[-1].startswith("NO [EXPUNGEISSUED]")
    assert await talk.ok("STATUS Work (MESSAGES)") == ['* STATUS "Work" (MESSAGES 0)']
