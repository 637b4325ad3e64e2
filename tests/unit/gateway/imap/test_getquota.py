"""GETQUOTA, GETQUOTAROOT and SETQUOTA (RFC 9208)."""

from imap_client import ImapTestClient
from mailraft.client import AsyncClient


async def test_usage_and_limits(node: str, imap_client: ImapTestClient) -> None:
    """Only limited resources are listed, and usage is rounded up to units of 1,024 bytes."""
    assert await imap_client.ok('GETQUOTA ""') == ['* QUOTA "" ()']
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_bytes=10 * 1024)
    await imap_client.append("INBOX", b"Subject: x\r\n\r\n")
    assert await imap_client.ok('GETQUOTA ""') == ['* QUOTA "" (STORAGE 1 10)']
    assert (await imap_client("GETQUOTA other"))[-1].startswith("NO [NONEXISTENT]")
    assert (await imap_client('SETQUOTA "" (STORAGE 99)'))[-1].startswith("NO [NOPERM]")


async def test_root_of_a_future_mailbox(imap_client: ImapTestClient) -> None:
    """GETQUOTAROOT accepts a nonexistent mailbox, but only with a name that is safe to echo."""
    assert await imap_client.ok("GETQUOTAROOT New") == ['* QUOTAROOT "New" ""', '* QUOTA "" ()']
    await imap_client.ok("ENABLE UTF8=ACCEPT")
    [response] = await imap_client("GETQUOTAROOT {}", b"a\r\n* BYE")
    assert response.startswith("NO [CANNOT]")
