"""SUBSCRIBE and UNSUBSCRIBE (RFC 9051 sections 6.3.7 and 6.3.8)."""

from imap_client import ImapTestClient


async def test_subscription_belongs_to_the_name(talk: ImapTestClient) -> None:
    """A mailbox that is renamed to a subscribed name is subscribed until UNSUBSCRIBE."""
    await talk.ok("UNSUBSCRIBE INBOX")
    for command in ("SUBSCRIBE b", "SUBSCRIBE b", "CREATE a", "RENAME a b"):
        await talk.ok(command)
    assert await talk.ok('LIST (SUBSCRIBED) "" *') == [
        '* LIST (\\HasNoChildren \\Subscribed) "/" "b"'
    ]
    for _ in range(2):
        await talk.ok("UNSUBSCRIBE b")
        assert await talk.ok('LSUB "" *') == []


async def test_name_cannot_break_a_response(talk: ImapTestClient) -> None:
    """SUBSCRIBE rejects a name with a line break, because LSUB would echo it."""
    await talk.ok("UNSUBSCRIBE INBOX")
    await talk.ok("ENABLE UTF8=ACCEPT")
    assert (await talk("SUBSCRIBE {}", b"a\r\n* BYE"))[-1].startswith("NO [CANNOT]")
    assert await talk.ok('LSUB "" *') == []


async def test_limit_is_reported(talk: ImapTestClient) -> None:
    """A subscription that cannot be kept is never dropped silently."""
    for number in range(64):
        response = await talk(f"SUBSCRIBE missing{number}")
    assert response[-1].startswith("NO [LIMIT]")
    await talk.ok("CREATE a")
    await talk.ok("SUBSCRIBE a")
    [warning] = await talk.ok("DELETE a")
    assert warning.startswith("* NO ")
