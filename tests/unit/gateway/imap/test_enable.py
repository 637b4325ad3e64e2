"""ENABLE (RFC 5161)."""

from __future__ import annotations

from imap_client import ImapTestClient, connect_client


async def test_only_supported_extensions_are_confirmed(talk: ImapTestClient) -> None:
    """ENABLE compares names case-insensitively, and ignores unknown and repeated ones."""
    assert await talk.ok("ENABLE X-UNKNOWN") == ["* ENABLED"]
    assert await talk.ok("ENABLE condstore X CONDSTORE imap4rev2") == [
        "* ENABLED CONDSTORE IMAP4rev2"
    ]


async def test_capabilities_do_not_change(talk: ImapTestClient) -> None:
    """ENABLE does not change the list of capabilities (RFC 5161 section 3.1)."""
    before = await talk.ok("CAPABILITY")
    await talk.ok("ENABLE QRESYNC UTF8=ACCEPT")
    assert await talk.ok("CAPABILITY") == before


async def test_qresync_implies_condstore(talk: ImapTestClient) -> None:
    """After ENABLE QRESYNC, a flag change includes its MODSEQ (RFC 7162 section 3.2.3)."""
    await talk.append("INBOX", b"Subject: one\r\n\r\ntext\r\n")
    await talk.ok("ENABLE QRESYNC")
    await talk.ok("SELECT INBOX")
    assert "MODSEQ" in (await talk.ok("STORE 1 +FLAGS (\\Seen)"))[-1]


async def test_a_login_is_required(port: int) -> None:
    """ENABLE gets BAD before the client has logged in."""
    async with connect_client(port, "") as talk:
        assert (await talk("ENABLE CONDSTORE"))[0].startswith("BAD")


async def test_enabling_condstore_reports_the_highest_modseq_once(talk: ImapTestClient) -> None:
    """With a mailbox selected, the first ENABLE of CONDSTORE sends HIGHESTMODSEQ (RFC 7162)."""
    [highest] = [line for line in await talk.ok("SELECT INBOX") if "HIGHESTMODSEQ" in line]
    assert highest in await talk.ok("ENABLE CONDSTORE")
    assert await talk.ok("ENABLE QRESYNC") == ["* ENABLED QRESYNC"]
