"""The cost of the commands for one mailbox in an account that has many."""

import asyncio

import pytest

from imap_client import ImapTestClient
from mailraft.client import AsyncClient, calls
from mailraft.node.services import convert

COMMANDS = [
    'CREATE "{}"',
    'CREATE "{}/Entwürfe/Sent"',
    'CREATE "{}/Entwürfe"',
    'SUBSCRIBE "{}/Entwürfe"',
    'SUBSCRIBE "{}/missing"',
    'UNSUBSCRIBE "{}/missing"',
    'STATUS "{}" (MESSAGES)',
    'STATUS "{}/missing" (MESSAGES)',
    'RENAME "{0}/Entwürfe" "{0}/2026/old"',
    'DELETE "{}/2026/old/Sent"',
]


@pytest.mark.slow
async def test_other_mailboxes_are_not_read(node, imap_client: ImapTestClient, monkeypatch) -> None:
    """Each command reads the same number of mailboxes, however many others the account has."""
    to_mailbox, reads = convert.to_mailbox, []
    monkeypatch.setattr(convert, "to_mailbox", lambda *args: reads.append(1) or to_mailbox(*args))

    async def measure(name: str) -> dict[str, tuple[str, int]]:
        results = {}
        for command in COMMANDS:
            reads.clear()
            results[command] = (await imap_client(command.format(name)))[-1][:2], len(reads)
        return results

    await imap_client.ok("ENABLE IMAP4rev2")
    few = await measure("first")
    assert [status for status, _ in few.values()].count("NO") == 2
    async with AsyncClient(node, insecure=True) as mail:
        await asyncio.gather(*(mail.create_mailbox("alice", f"other {n}") for n in range(50)))
    assert await measure("second") == few


@pytest.mark.slow
async def test_stored_names_with_the_separator(node, imap_client: ImapTestClient) -> None:
    """A name that the API has stored with a slash in it is found, and not created again."""
    async with AsyncClient(node, insecure=True) as mail:
        parent = await mail.create_mailbox("alice", "a/b")
        await mail.create_mailbox("alice", "c/d", parent_id=parent.id)
        assert (await imap_client("CREATE a/b/c/d"))[-1].startswith("NO [ALREADYEXISTS]")
        await imap_client.ok("CREATE a/b/c/d/e")
        await imap_client.ok("STATUS a/b/c/d/e (MESSAGES)")
        await mail.get_mailbox_by_path("alice", ["a/b", "c/d", "e"])


@pytest.mark.slow
async def test_a_partly_composed_name_is_found(node, imap_client: ImapTestClient) -> None:
    """A stored name that is in neither normalization form is found by its normalized name."""
    async with AsyncClient(node, insecure=True) as mail:
        await mail.create_mailbox("alice", "Vi\u00ea\u0323t")
    await imap_client.ok("ENABLE IMAP4rev2")
    await imap_client.ok('STATUS "Vi\u1ec7t" (MESSAGES)')
    await imap_client.ok('RENAME "Vi\u1ec7t" other')


async def test_descendants_are_listed_in_pages(node, monkeypatch) -> None:
    """All levels below a mailbox are listed in the order of their creation, and nothing else."""
    monkeypatch.setattr(calls, "MAILBOXES_PAGE", 2)
    async with AsyncClient(node, insecure=True) as mail:
        ids = {"": ""}
        for path in ("a", "a/z", "b", "a/z/y", "b/c", "a/b"):
            parent, _, name = path.rpartition("/")
            ids[path] = (await mail.create_mailbox("alice", name, parent_id=ids[parent])).id
        below = await mail.list_mailboxes("alice", descendants_of=ids["a"])
        assert [each.id for each in below] == [ids["a/z"], ids["a/z/y"], ids["a/b"]]
        assert await mail.list_mailboxes("alice", descendants_of=ids["a/b"]) == []
