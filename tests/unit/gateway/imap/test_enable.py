"""ENABLE (RFC 5161)."""

from __future__ import annotations

from imap_client import ImapTestClient, connect_client


async def test_only_supported_extensions_are_confirmed(imap_client: ImapTestClient) -> None:
    """ENABLE compares names case-insensitively, and ignores unknown and repeated ones."""
    assert await imap_client.ok("ENABLE X-UNKNOWN") == ["* ENABLED"]
    assert await imap_client.ok("ENABLE condstore X CONDSTORE imap4rev2") == [
        "* ENABLED CONDSTORE IMAP4rev2"
    ]


async def test_capabilities_do_not_change(imap_client: ImapTestClient) -> None:
    """ENABLE does not change the list of capabilities (RFC 5161 section 3.1)."""
    before = await imap_client.ok("CAPABILITY")
    await imap_client.ok("ENABLE QRESYNC UTF8=ACCEPT")
    assert await imap_client.ok("CAPABILITY") == before


async def test_qresync_implies_condstore(imap_client: ImapTestClient) -> None:
    """After ENABLE QRESYNC, a flag change includes its MODSEQ (RFC 7162 section 3.2.3)."""
    await imap_client.append("INBOX", b"Subject: one\r\n\r\ntext\r\n")
    await imap_client.ok("ENABLE QRESYNC")
    await imap_client.ok("SELECT INBOX")
    assert "MODSEQ" in (await imap_client.ok("STORE 1 +FLAGS (\\Seen)"))[-1]


async def test_a_login_is_required(port: int) -> None:
    """ENABLE gets BAD before the client has logged in."""
    async with connect_client(port, "") as imap_client:
        assert (await imap_client("ENABLE CONDSTORE"))[0].startswith("BAD")


async def test_enabling_condstore_reports_the_highest_modseq_once(
    imap_client: ImapTestClient,
) -> None:
    """With a mailbox selected, the first ENABLE of CONDSTORE sends HIGHESTMODSEQ (RFC 7162)."""
    [highest] = [line for line in await imap_client.ok("SELECT INBOX") if "HIGHESTMODSEQ" in line]
    assert highest in await imap_client.ok("ENABLE CONDSTORE")
    assert await imap_client.ok("ENABLE QRESYNC") == ["* ENABLED QRESYNC"]
