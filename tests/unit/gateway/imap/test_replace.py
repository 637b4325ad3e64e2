"""REPLACE and UID REPLACE (RFC 8508)."""

from __future__ import annotations

from typing import Any

import pytest

from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient, errors

OLD, NEW = b"Subject: old\r\n\r\ntext\r\n", b"Subject: new\r\n\r\ntext\r\n"


async def test_the_new_uid_comes_before_the_expunge(imap_client: ImapTestClient) -> None:
    """REPLACE sends APPENDUID first, inherits no flags, and expunges no other deleted message."""
    await imap_client.append("INBOX", OLD, OLD, flags="\\Deleted \\Flagged")
    await imap_client.ok("SELECT INBOX")
    first, *updates = await imap_client.ok("UID REPLACE 2 INBOX (\\Draft) {}", NEW)
    assert first.startswith("* OK [APPENDUID ")
    assert "* 2 EXPUNGE" in updates
    assert await imap_client.ok("UID SEARCH ALL") == ["* SEARCH 1 3"]
    assert await imap_client.ok("UID SEARCH DRAFT UNFLAGGED UNDELETED SUBJECT new") == [
        "* SEARCH 3"
    ]


async def test_catenate_can_refer_to_the_replaced_message(imap_client: ImapTestClient) -> None:
    """CATENATE may refer to the message that is replaced, and QRESYNC reports VANISHED."""
    await imap_client.append("INBOX", OLD)
    await imap_client.ok("CREATE Other")
    await imap_client.ok("ENABLE QRESYNC")
    await imap_client.ok("SELECT INBOX")
    command = 'REPLACE 1 Other CATENATE (URL "/INBOX/;UID=1" TEXT {})'
    assert "* VANISHED 1" in await imap_client.ok(command, b"more")
    await imap_client.ok("SELECT Other")
    assert (OLD + b"more").decode() in (await imap_client.ok("FETCH 1 BODY.PEEK[]"))[0]


async def test_a_failure_changes_nothing(imap_client: ImapTestClient) -> None:
    """After a failed REPLACE, the old message remains and no new one exists."""
    await imap_client.append("INBOX", OLD, OLD)
    assert (await imap_client("REPLACE 1 INBOX {}", NEW))[-1].startswith("BAD")
    await imap_client.ok("SELECT INBOX")
    for command, literal, response in (
        ("REPLACE 1 Missing {}", NEW, "NO [TRYCREATE]"),
        ("REPLACE 1 INBOX {}", b"", "NO"),
        ("REPLACE 1:2 INBOX {}", NEW, "BAD"),
        ("REPLACE 3 INBOX {}", NEW, "BAD"),
        ("UID REPLACE 9 INBOX {}", NEW, "NO"),
    ):
        assert (await imap_client(command, literal))[-1].startswith(response), command
    await imap_client.ok("EXAMINE INBOX")
    assert (await imap_client("REPLACE 1 INBOX {}", NEW))[-1].startswith("NO")
    assert await imap_client.ok("UID SEARCH ALL") == ["* SEARCH 1 2"]


async def test_a_draft_is_replaced_once(port: int, imap_client: ImapTestClient) -> None:
    """A session that has not yet seen the expunge cannot create a second successor."""
    await imap_client.append("INBOX", OLD)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("REPLACE 1 INBOX {}", NEW)
        assert (await imap_client("REPLACE 1 INBOX {}", NEW))[-1].startswith("NO")
        assert await other.ok("UID SEARCH ALL") == ["* SEARCH 2"]


@pytest.mark.parametrize("command", ["REPLACE 1 INBOX {1+}\r\nx", "MOVE 1 INBOX"])
@pytest.mark.parametrize(
    ("error", "remaining"), [(errors.OverloadedError(), "1"), (errors.CommitUnknownError(), "1 2")]
)
async def test_a_failed_expunge_removes_the_new_message(
    imap_client: ImapTestClient,
    monkeypatch: pytest.MonkeyPatch,
    command: str,
    error: Exception,
    remaining: str,
) -> None:
    """A failed REPLACE or MOVE keeps the new message only if the old one may be expunged."""
    await imap_client.append("INBOX", OLD)
    await imap_client.ok("SELECT INBOX")

    async def fail_once(*_: Any, **__: Any) -> None:
        monkeypatch.undo()
        raise error

    monkeypatch.setattr(AsyncClient, "expunge_messages", fail_once)
    [response] = await imap_client(command)
    assert response.startswith("NO [UNAVAILABLE]")
    assert (await imap_client.ok("UID SEARCH ALL"))[-1] == f"* SEARCH {remaining}"


@pytest.mark.parametrize("command", ["REPLACE 1 INBOX {1+}\r\nx", "MOVE 1 INBOX"])
@pytest.mark.parametrize("error", [errors.InternalError(), errors.CredentialsInvalidError()])
async def test_an_ambiguous_error_keeps_the_only_copy(
    imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch, command: str, error: Exception
) -> None:
    """The new message stays if the expunge was applied, but its retry got a permanent error."""
    await imap_client.append("INBOX", OLD)
    await imap_client.ok("SELECT INBOX")
    expunge = AsyncClient.expunge_messages

    async def apply_and_fail(*args: Any, **options: Any) -> None:
        monkeypatch.undo()
        await expunge(*args, **options)
        raise error

    monkeypatch.setattr(AsyncClient, "expunge_messages", apply_and_fail)
    assert (await imap_client(command))[-1].startswith("NO")
    await imap_client.ok("SELECT INBOX")
    assert (await imap_client.ok("UID SEARCH ALL"))[-1] == "* SEARCH 2"
