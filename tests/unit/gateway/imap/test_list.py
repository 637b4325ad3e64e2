"""LIST (RFC 9051 section 6.3.9, RFC 5258, RFC 5819)."""

from call_counts import count_calls
from imap_client import ImapTestClient
from mailraft.client import AsyncClient
from mailraft.gateway.imap.mailbox.patterns import MailboxPatterns
from mailraft.mime import utf7

CHILDINFO = '("CHILDINFO" ("SUBSCRIBED"))'


async def test_patterns(imap_client: ImapTestClient) -> None:
    """INBOX matches in any case, and a name that matches several patterns is listed once."""
    await imap_client.ok("CREATE a/b")
    assert await imap_client.ok('LIST "" inb%') == ['* LIST (\\HasNoChildren) "/" "INBOX"']
    assert await imap_client.ok('LIST "" A*') == []
    assert await imap_client.ok('LIST a/ ("%" "b" "")') == ['* LIST (\\HasNoChildren) "/" "a/b"']
    assert await imap_client.ok('LIST "" ""') == ['* LIST (\\Noselect) "/" ""']
    assert await imap_client.ok('LIST a "" RETURN (CHILDREN)') == []


async def test_recursive_match(imap_client: ImapTestClient) -> None:
    """CHILDINFO marks superiors of subscribed names, and only selected mailboxes get STATUS."""
    await imap_client.ok("UNSUBSCRIBE INBOX")
    for command in ("CREATE a/x", "CREATE b/x"):
        await imap_client.ok(command)
    for name in ("a", "a/x", "b/x", "c/x"):
        await imap_client.ok(f"SUBSCRIBE {name}")
    assert await imap_client.ok(
        'LIST (SUBSCRIBED RECURSIVEMATCH) "" % RETURN (STATUS (MESSAGES))'
    ) == [
        f'* LIST (\\HasChildren \\Subscribed) "/" "a" {CHILDINFO}',
        '* STATUS "a" (MESSAGES 0)',
        f'* LIST (\\HasChildren) "/" "b" {CHILDINFO}',
        f'* LIST (\\NonExistent) "/" "c" {CHILDINFO}',
    ]
    assert (await imap_client('LIST (SPECIAL-USE RECURSIVEMATCH) "" %'))[-1].startswith("BAD")


async def test_stored_name_with_separator(node: str, imap_client: ImapTestClient) -> None:
    """A client that descends level by level finds a mailbox whose stored name has a slash."""
    async with AsyncClient(node, insecure=True) as mail:
        await mail.create_mailbox("alice", "a/b")
    assert await imap_client.ok('LIST "" a%') == ['* LIST (\\Noselect \\HasChildren) "/" "a"']
    assert await imap_client.ok('LIST () "" a%') == ['* LIST (\\NonExistent \\HasChildren) "/" "a"']
    assert await imap_client.ok('LIST "" a/%') == ['* LIST (\\HasNoChildren) "/" "a/b"']


async def test_pattern_limit(imap_client: ImapTestClient) -> None:
    """LIST ignores a pattern over the length limit with a warning, and applies the others."""
    inbox = '* LIST (\\HasNoChildren) "/" "INBOX"'
    warning = "* NO [LIMIT] Ignored 1 pattern(s) over the length limit"
    assert await imap_client.ok('LIST "" {}', b"%*" * 5000) == [warning]
    assert await imap_client.ok('LIST "" (INBOX INBOX "")') == [inbox]
    assert await imap_client.ok('LIST "" ({} INBOX)', b"a*" * 5000) == [warning, inbox]
    assert await imap_client.ok("LIST {} (a b c)", b"a" * 15000) == [warning]


def test_worst_case_patterns_take_bounded_work() -> None:
    """Input on which a backtracking regular expression would hang needs few calls per character."""
    path = "/".join(["a" * 255] * 16)
    patterns = ["*a%" + "a" * 100 + "b", "*a%a" * 200 + "b"]
    assert not MailboxPatterns("", patterns).match(path)
    assert count_calls(lambda: MailboxPatterns("", patterns).match(path)) < 3 * len(path)
    assert utf7.decode("&-" * 8000) == "&" * 8000
    assert count_calls(lambda: utf7.decode("&-" * 8000)) < 4 * 8000


async def test_inferiors_of_inbox(imap_client: ImapTestClient) -> None:
    """Only the INBOX level of a name is case-insensitive."""
    for name in ("INBOX/a", "INBOXa"):
        await imap_client.ok(f"CREATE {name}")
    assert await imap_client.ok('LIST "" inb*a') == ['* LIST (\\HasNoChildren) "/" "INBOX/a"']
    assert await imap_client.ok('LIST "" inb*A') == []


async def test_children_of_a_missing_mailbox(imap_client: ImapTestClient) -> None:
    """RETURN (CHILDREN) also applies to a subscribed name without a mailbox."""
    await imap_client.ok("SUBSCRIBE a")
    assert await imap_client.ok('LIST (SUBSCRIBED) "" a RETURN (CHILDREN)') == [
        '* LIST (\\HasNoChildren \\Subscribed \\NonExistent) "/" "a"'
    ]


async def test_an_extended_list_does_not_return_the_delimiter(imap_client: ImapTestClient) -> None:
    """In every extended form of LIST, an empty pattern matches nothing (RFC 5258 section 3)."""
    for command in ('LIST () "" ""', 'LIST "" ("")', 'LIST "" "" RETURN ()'):
        assert await imap_client.ok(command) == [], command
