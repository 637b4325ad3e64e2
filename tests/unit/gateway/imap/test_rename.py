"""RENAME (RFC 9051 section 6.3.6)."""

from imap_client import ImapTestClient

TRASH = '* LIST (\\HasChildren \\Trash) "/" "Trash"'


async def test_special_use_does_not_enter_the_trash(talk: ImapTestClient) -> None:
    """Mailboxes lose their special use in the trash, and regain it from a common name outside."""
    for name in ("Trash", "Sent", "Sent/Old (USE (\\Archive))"):
        await talk.ok(f"CREATE {name}")
    await talk.ok("RENAME Sent Outgoing")
    assert len(await talk.ok('LIST (SPECIAL-USE) "" *')) == 3
    await talk.ok("RENAME Outgoing Trash/2026/Outgoing")
    assert await talk.ok('LIST (SPECIAL-USE) "" *') == [TRASH]
    await talk.ok('RENAME Trash/2026/Outgoing "Sent Items"')
    assert await talk.ok('LIST (SPECIAL-USE) "" *') == [
        '* LIST (\\HasChildren \\Sent) "/" "Sent Items"',
        TRASH,
    ]


async def test_refused_rename_changes_nothing(talk: ImapTestClient) -> None:
    """A RENAME that fails creates no superior mailbox of the new name."""
    await talk.ok("CREATE a")
    before = await talk.ok('LIST "" *')
    for arguments, code in [
        ("a inbox", "ALREADYEXISTS"),
        ("a a/b/c", "CANNOT"),
        ("a b//c", "CANNOT"),
        ("a b/" + "x" * 256, "CANNOT"),
        ("missing b/c", "NONEXISTENT"),
    ]:
        assert (await talk(f"RENAME {arguments}"))[-1].startswith(f"NO [{code}]")
    assert await talk.ok('LIST "" *') == before


async def test_rename_inbox(talk: ImapTestClient) -> None:
    """RENAME of INBOX moves its messages, while INBOX and its inferior mailboxes stay."""
    await talk.ok("CREATE INBOX/a")
    await talk.append("INBOX", b"Subject: x\r\n\r\n")
    await talk.ok("RENAME INBOX b")
    assert (await talk.ok('LIST "" * RETURN (STATUS (MESSAGES))'))[1::2] == [
        '* STATUS "INBOX" (MESSAGES 0)',
        '* STATUS "INBOX/a" (MESSAGES 0)',
        '* STATUS "b" (MESSAGES 1)',
    ]


async def test_subscriptions(talk: ImapTestClient) -> None:
    """RENAME subscribes the new name, and the old name stays subscribed until UNSUBSCRIBE."""
    await talk.ok("UNSUBSCRIBE INBOX")
    await talk.ok("CREATE a/x")
    await talk.ok("SUBSCRIBE a/x")
    await talk.ok("RENAME a b")
    assert await talk.ok('LSUB "" *') == ['* LSUB () "/" "a/x"', '* LSUB () "/" "b/x"']
    await talk.ok("UNSUBSCRIBE a/x")
    assert await talk.ok('LSUB "" *') == ['* LSUB () "/" "b/x"']


async def test_the_normalized_name_is_reported_as_subscribed(talk: ImapTestClient) -> None:
    """The LIST response for a normalized new name shows its subscription (RFC 9051, 6.3.6)."""
    for command in ("ENABLE IMAP4rev2", "CREATE a", "SUBSCRIBE a"):
        await talk.ok(command)
    assert await talk.ok('RENAME a "e\u0301"') == [
        '* LIST (\\Subscribed) "/" "\u00e9" ("OLDNAME" ("e\u0301"))'
    ]
