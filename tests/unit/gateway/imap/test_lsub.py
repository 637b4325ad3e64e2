"""LSUB (RFC 3501 section 6.3.9)."""

from imap_client import ImapTestClient


async def test_unsubscribed_superior(talk: ImapTestClient) -> None:
    """A superior is listed as Noselect only if the pattern stops above the subscribed name."""
    await talk.ok("UNSUBSCRIBE INBOX")
    await talk.ok("CREATE a/b/c")
    await talk.ok("SUBSCRIBE a/b/c")
    assert await talk.ok('LSUB "" *') == ['* LSUB () "/" "a/b/c"']
    assert await talk.ok("LSUB a/ %") == ['* LSUB (\\Noselect) "/" "a/b"']
    assert await talk.ok('LSUB "" a/b') == []
    await talk.ok("SUBSCRIBE a/b")
    assert await talk.ok("LSUB a/ %") == ['* LSUB () "/" "a/b"']


async def test_empty_pattern(talk: ImapTestClient) -> None:
    """In LSUB, unlike in LIST, the empty pattern has no special meaning."""
    assert await talk.ok('LSUB "" ""') == []
