"""GETQUOTA, GETQUOTAROOT and SETQUOTA (RFC 9208)."""

from imap_client import ImapTestClient
from mailraft.client import AsyncClient


async def test_usage_and_limits(node: str, talk: ImapTestClient) -> None:
    """Only limited resources are listed, and usage is rounded up to units of 1,024 bytes."""
    assert await talk.ok('GETQUOTA ""') == ['* QUOTA "" ()']
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", max_bytes=10 * 1024)
    await talk.append("INBOX", b"Subject: x\r\n\r\n")
    assert await talk.ok('GETQUOTA ""') == ['* QUOTA "" (STORAGE 1 10)']
    assert (await talk("GETQUOTA other"))[-1].startswith("NO [NONEXISTENT]")
    assert (await talk('SETQUOTA "" (STORAGE 99)'))[-1].startswith("NO [NOPERM]")


async def test_root_of_a_future_mailbox(talk: ImapTestClient) -> None:
    """GETQUOTAROOT accepts a nonexistent mailbox, but only with a name that is safe to echo."""
    assert await talk.ok("GETQUOTAROOT New") == ['* QUOTAROOT "New" ""', '* QUOTA "" ()']
    await talk.ok("ENABLE UTF8=ACCEPT")
    [response] = await talk("GETQUOTAROOT {}", b"a\r\n* BYE")
    assert response.startswith("NO [CANNOT]")
