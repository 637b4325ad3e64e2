"""EXPUNGE and UID EXPUNGE (RFC 9051 sections 6.4.3 and 6.4.9)."""

from __future__ import annotations

from imap_client import ImapTestClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_only_deleted_messages_are_expunged(talk: ImapTestClient) -> None:
    """Only deleted messages in the UID set are expunged, with responses in descending order."""
    await talk.append("INBOX", *[MAIL] * 5)
    await talk.ok("SELECT INBOX")
    await talk.ok("STORE 1,2,4 +FLAGS (\\Deleted)")
    assert await talk.ok("UID EXPUNGE 2:3") == ["* 2 EXPUNGE"]
    assert await talk.ok("EXPUNGE") == ["* 3 EXPUNGE", "* 1 EXPUNGE"]
    assert await talk.ok("UID SEARCH ALL") == ["* SEARCH 3 5"]


async def test_qresync_replaces_expunge_by_vanished(talk: ImapTestClient) -> None:
    """With QRESYNC, EXPUNGE sends VANISHED and a tagged HIGHESTMODSEQ (RFC 7162 section 3.2.7)."""
    await talk.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await talk.ok("ENABLE QRESYNC")
    await talk.ok("EXAMINE INBOX")
    assert (await talk("EXPUNGE"))[-1].startswith("NO [READ-ONLY]")
    await talk.ok("SELECT INBOX")
    vanished, tagged = await talk("EXPUNGE")
    assert vanished == "* VANISHED 1:2"
    assert tagged.startswith("OK [HIGHESTMODSEQ ")
