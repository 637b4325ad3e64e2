"""DELETE (RFC 9051 section 6.3.5)."""

import pytest

from imap_client import ImapTestClient


@pytest.mark.slow
async def test_rejections_have_response_codes(imap_client: ImapTestClient) -> None:
    """DELETE of INBOX, of a parent and of a missing mailbox each get their own response code."""
    await imap_client.ok("CREATE a/b")
    for name, code in [("inbox", "CANNOT"), ("a", "HASCHILDREN"), ("c", "NONEXISTENT")]:
        assert (await imap_client(f"DELETE {name}"))[-1].startswith(f"NO [{code}]")


async def test_name_is_reused(imap_client: ImapTestClient) -> None:
    """A new mailbox of the same name is empty, has a new UIDVALIDITY and is still subscribed."""
    await imap_client.ok("UNSUBSCRIBE INBOX")
    await imap_client.ok("CREATE a")
    await imap_client.ok("SUBSCRIBE a")
    await imap_client.append("a", b"Subject: x\r\n\r\n")
    before = await imap_client.ok("STATUS a (UIDVALIDITY)")
    await imap_client.ok("DELETE a")
    assert await imap_client.ok('LSUB "" *') == ['* LSUB () "/" "a"']
    await imap_client.ok("CREATE a")
    assert await imap_client.ok("STATUS a (UIDVALIDITY)") != before
    assert await imap_client.ok("STATUS a (MESSAGES)") == ['* STATUS "a" (MESSAGES 0)']
    assert await imap_client.ok('LSUB "" *') == ['* LSUB () "/" "a"']
