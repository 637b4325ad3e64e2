"""DELETE (RFC 9051 section 6.3.5)."""

from imap_client import ImapTestClient


async def test_rejections_have_response_codes(talk: ImapTestClient) -> None:
    """DELETE of INBOX, of a parent and of a missing mailbox each get their own response code."""
    await talk.ok("CREATE a/b")
    for name, code in [("inbox", "CANNOT"), ("a", "HASCHILDREN"), ("c", "NONEXISTENT")]:
        assert (await talk(f"DELETE {name}"))[-1].startswith(f"NO [{code}]")


async def test_name_is_reused(talk: ImapTestClient) -> None:
    """A new mailbox of the same name is empty, has a new UIDVALIDITY and is still subscribed."""
    await talk.ok("UNSUBSCRIBE INBOX")
    await talk.ok("CREATE a")
    await talk.ok("SUBSCRIBE a")
    await talk.append("a", b"Subject: x\r\n\r\n")
    before = await talk.ok("STATUS a (UIDVALIDITY)")
    await talk.ok("DELETE a")
    assert await talk.ok('LSUB "" *') == ['* LSUB () "/" "a"']
    await talk.ok("CREATE a")
    assert await talk.ok("STATUS a (UIDVALIDITY)") != before
    assert await talk.ok("STATUS a (MESSAGES)") == ['* STATUS "a" (MESSAGES 0)']
    assert await talk.ok('LSUB "" *') == ['* LSUB () "/" "a"']
