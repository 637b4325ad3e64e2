"""EXPUNGE and UID EXPUNGE (RFC 9051 sections 6.4.3 and 6.4.9)."""

from __future__ import annotations

from imap_client import ImapTestClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_only_deleted_messages_are_expunged(imap_client: ImapTestClient) -> None:
    """Only deleted messages in the UID set are expunged, with responses in descending order."""
    await imap_client.append("INBOX", *[MAIL] * 5)
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("STORE 1,2,4 +FLAGS (\\Deleted)")
    assert await imap_client.ok("UID EXPUNGE 2:3") == ["* 2 EXPUNGE"]
    assert await imap_client.ok("EXPUNGE") == ["* 3 EXPUNGE", "* 1 EXPUNGE"]
    assert await imap_client.ok("UID SEARCH ALL") == ["* SEARCH 3 5"]


async def test_qresync_replaces_expunge_by_vanished(imap_client: ImapTestClient) -> None:
    """With QRESYNC, EXPUNGE sends VANISHED and a tagged HIGHESTMODSEQ (RFC 7162 section 3.2.7)."""
    await imap_client.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await imap_client.ok("ENABLE QRESYNC")
    await imap_client.ok("EXAMINE INBOX")
    assert (await imap_client("EXPUNGE"))[-1].startswith("NO [READ-ONLY]")
    await imap_client.ok("SELECT INBOX")
    vanished, tagged = await imap_client("EXPUNGE")
    assert vanished == "* VANISHED 1:2"
    assert tagged.startswith("OK [HIGHESTMODSEQ ")
