"""CREATE (RFC 9051 section 6.3.4, RFC 6154 section 3)."""

import asyncio

import pytest

from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient

INBOX = '* LIST (\\HasNoChildren) "/" "INBOX"'


async def test_invalid_name_creates_nothing(imap_client: ImapTestClient) -> None:
    """CREATE with an invalid name leaves no superior mailboxes behind."""
    await imap_client.ok("ENABLE IMAP4rev2")
    for name, code in [
        ("a//b", "CANNOT"),
        ("/a", "CANNOT"),
        ("\ufeffa", "CANNOT"),
        ("a\uffff", "CANNOT"),
        ("a/b\r\n* BYE", "CANNOT"),
        ("a/b\u2028", "CANNOT"),
        ("a/" + "x" * 256, "CANNOT"),
        ("a/" * 16 + "a", "LIMIT"),
    ]:
        [response] = await imap_client("CREATE {}", name.encode())
        assert response.startswith(f"NO [{code}]"), name
    assert await imap_client.ok('LIST "" *') == [INBOX]


@pytest.mark.slow
async def test_names_are_normalized(imap_client: ImapTestClient) -> None:
    """Both normalization forms name one mailbox, and the client learns the stored name."""
    await imap_client.ok("ENABLE IMAP4rev2")
    assert await imap_client.ok('CREATE "Cafe\u0301"') == [
        '* LIST () "/" "Caf\u00e9" ("OLDNAME" ("Cafe\u0301"))'
    ]
    for name in ("Caf\u00e9", "Cafe\u0301"):
        assert (await imap_client(f'CREATE "{name}"'))[-1].startswith("NO [ALREADYEXISTS]")
        assert await imap_client.ok(f'LIST "" "{name}"') == [
            '* LIST (\\HasNoChildren) "/" "Caf\u00e9"'
        ]
        await imap_client.ok(f'STATUS "{name}" (MESSAGES)')


async def test_stored_names_stay_reachable(node: str, imap_client: ImapTestClient) -> None:
    """Mailboxes that were stored in both forms remain distinct."""
    async with AsyncClient(node, insecure=True) as mail:
        for name in ("e\u0301", "\u00e9"):
            await mail.create_mailbox("alice", name)
    await imap_client.ok("ENABLE IMAP4rev2")
    await imap_client.ok('DELETE "\u00e9"')
    await imap_client.ok('CREATE "\u00e9/x"')
    assert await imap_client.ok('LIST "" *') == [
        INBOX,
        '* LIST (\\HasChildren) "/" "e\u0301"',
        '* LIST (\\HasNoChildren) "/" "e\u0301/x"',
    ]


@pytest.mark.slow
async def test_special_use(imap_client: ImapTestClient) -> None:
    """A common name gets its special use if that is free, and a use cannot be assigned twice."""
    for name in ('"Sent Items"', "Sent", "INBOX/spam", "Work/Drafts", "Old (USE (\\Archive))"):
        await imap_client.ok(f"CREATE {name}")
    assert (await imap_client("CREATE a/b (USE (\\Sent))"))[-1].startswith("NO [USEATTR]")
    assert (await imap_client("CREATE a (USE (\\Unknown))"))[-1].startswith("NO [USEATTR]")
    assert (await imap_client("CREATE a (USE (\\Drafts \\Trash))"))[-1].startswith("NO [USEATTR]")
    assert await imap_client.ok('LIST "" a') == []
    assert await imap_client.ok('LIST (SPECIAL-USE) "" *') == [
        '* LIST (\\HasNoChildren \\Junk) "/" "INBOX/spam"',
        '* LIST (\\HasNoChildren \\Archive) "/" "Old"',
        '* LIST (\\HasNoChildren \\Sent) "/" "Sent Items"',
    ]


@pytest.mark.slow
async def test_concurrent_creation(port: int, imap_client: ImapTestClient) -> None:
    """Two connections that need the same superior or imply the same use both succeed."""
    async with connect_client(port) as other:
        await asyncio.gather(imap_client.ok("CREATE a/b/one"), other.ok("CREATE a/b/two"))
        await asyncio.gather(imap_client.ok("CREATE Junk"), other.ok("CREATE Spam"))
    assert len(await imap_client.ok('LIST "" *')) == 7
