"""ENABLE (RFC 5161)."""

from __future__ import annotations

from imap_talk import Talk, connected


async def test_only_supported_extensions_are_confirmed(talk: Talk) -> None:
    """Names are case-insensitive, and unknown and repeated ones are ignored."""
    assert await talk.ok("ENABLE X-UNKNOWN") == ["* ENABLED"]
    assert await talk.ok("ENABLE condstore X CONDSTORE imap4rev2") == [
        "* ENABLED CONDSTORE IMAP4rev2"
    ]


async def test_capabilities_do_not_change(talk: Talk) -> None:
    """RFC 5161 section 3.1 forbids it."""
    before = await talk.ok("CAPABILITY")
    await talk.ok("ENABLE QRESYNC UTF8=ACCEPT")
    assert await talk.ok("CAPABILITY") == before


async def test_qresync_implies_condstore(talk: Talk) -> None:
    """A flag change is then reported with its MODSEQ (RFC 7162 section 3.2.3)."""
    await talk.append("INBOX", b"Subject: one\r\n\r\ntext\r\n")
    await talk.ok("ENABLE QRESYNC")
    await talk.ok("SELECT INBOX")
    assert "MODSEQ" in (await talk.ok("STORE 1 +FLAGS (\\Seen)"))[-1]


async def test_a_login_is_required(port: int) -> None:
    """The command is invalid in the not authenticated state."""
    async with connected(port, "") as talk:
        assert (await talk("ENABLE CONDSTORE"))[0].startswith("BAD")


async def test_enabling_condstore_reports_the_highest_modseq_once(talk: Talk) -> None:
    """The first CONDSTORE enabling command does so in the selected state (RFC 7162 section 3.1)."""
    [highest] = [line for line in await talk.ok("SELECT INBOX") if "HIGHESTMODSEQ" in line]
    assert highest in await talk.ok("ENABLE CONDSTORE")
    assert await talk.ok("ENABLE QRESYNC") == ["* ENABLED QRESYNC"]
