"""LSUB (RFC 3501 section 6.3.9)."""

import pytest

from imap_client import ImapTestClient


async def test_unsubscribed_superior(imap_client: ImapTestClient) -> None:
    """A superior is listed as Noselect only if the pattern stops above the subscribed name."""
    await imap_client.ok("UNSUBSCRIBE INBOX")
    await imap_client.ok("CREATE a/b/c")
    await imap_client.ok("SUBSCRIBE a/b/c")
    assert await imap_client.ok('LSUB "" *') == ['* LSUB () "/" "a/b/c"']
    assert await imap_client.ok("LSUB a/ %") == ['* LSUB (\\Noselect) "/" "a/b"']
    assert await imap_client.ok('LSUB "" a/b') == []
    await imap_client.ok("SUBSCRIBE a/b")
    assert await imap_client.ok("LSUB a/ %") == ['* LSUB () "/" "a/b"']


@pytest.mark.slow
async def test_empty_pattern(imap_client: ImapTestClient) -> None:
    """In LSUB, unlike in LIST, the empty pattern has no special meaning."""
    assert await imap_client.ok('LSUB "" ""') == []
