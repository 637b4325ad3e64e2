"""SUBSCRIBE and UNSUBSCRIBE (RFC 9051 sections 6.3.7 and 6.3.8)."""

import pytest

from imap_client import ImapTestClient


async def test_subscription_belongs_to_the_name(imap_client: ImapTestClient) -> None:
    """A mailbox that is renamed to a subscribed name is subscribed until UNSUBSCRIBE."""
    await imap_client.ok("UNSUBSCRIBE INBOX")
    for command in ("SUBSCRIBE b", "SUBSCRIBE b", "CREATE a", "RENAME a b"):
        await imap_client.ok(command)
    assert await imap_client.ok('LIST (SUBSCRIBED) "" *') == [
        '* LIST (\\HasNoChildren \\Subscribed) "/" "b"'
    ]
    for _ in range(2):
        await imap_client.ok("UNSUBSCRIBE b")
        assert await imap_client.ok('LSUB "" *') == []


async def test_name_cannot_break_a_response(imap_client: ImapTestClient) -> None:
    """SUBSCRIBE rejects a name with a line break, because LSUB would echo it."""
    await imap_client.ok("UNSUBSCRIBE INBOX")
    await imap_client.ok("ENABLE UTF8=ACCEPT")
    assert (await imap_client("SUBSCRIBE {}", b"a\r\n* BYE"))[-1].startswith("NO [CANNOT]")
    assert await imap_client.ok('LSUB "" *') == []


@pytest.mark.slow
async def test_limit_is_reported(imap_client: ImapTestClient) -> None:
    """A subscription that cannot be kept is never dropped silently."""
    for number in range(64):
        response = await imap_client(f"SUBSCRIBE missing{number}")
    assert response[-1].startswith("NO [LIMIT]")
    await imap_client.ok("CREATE a")
    await imap_client.ok("SUBSCRIBE a")
    [warning] = await imap_client.ok("DELETE a")
    assert warning.startswith("* NO ")
