"""Tests that the gateway preserves the letter case of keywords, which the store keeps in lower
case.
"""

import asyncio

import pytest
from tests.unit.migrate.test_importing import NAME, run
from tests.unit.migrate.test_reading import deliver, write
from tests.unit.node.services.test_node import ALICE

from mailraft.accounts.keywords import ATTRIBUTE_PREFIX, ATTRIBUTES_MAX, KeywordSpellings
from mailraft.client import AsyncClient
from mailraft.migrate.exports.exporter import Exporter, open_target
from mailraft.migrate.files import ExportFormat


@pytest.fixture
async def client(node):
    """Yield a client of a node on which alice has an account."""
    async with AsyncClient(node, insecure=True) as node_client:
        yield node_client


async def restore_case(client, *flags, account="alice"):
    """Return the flags in the letter case in which a new IMAP connection would report them."""
    spellings = KeywordSpellings(client, account)
    await spellings.load(flags)
    return spellings.restore_case(flags)


async def test_the_first_spelling_is_kept(client):
    """A keyword keeps the letter case of its first use, and system flags are not changed."""
    await KeywordSpellings(client, "alice").register(["ToDo", "\\Seen", "plain", "toDO"])
    await KeywordSpellings(client, "alice").register(["toDO", "Plain"])
    assert await restore_case(client, "todo", "plain", "\\Seen", "x") == [
        "ToDo",
        "plain",
        "\\Seen",
        "x",
    ]


async def test_concurrent_writers_lose_no_spelling(client):
    """When several gateways register keywords concurrently, the letter case of each is stored."""
    words = [f"Tag{number}" for number in range(4)]
    await asyncio.gather(*(KeywordSpellings(client, "alice").register([each]) for each in words))
    assert await restore_case(client, *map(str.lower, words)) == words


async def test_keywords_beyond_the_limit_work_in_lower_case(client, caplog):
    """Keywords that exceed the attribute limit are reported in lower case, and a warning is
    logged.
    """
    words = [f"Keyword{number:04}" for number in range(1_000)]
    await KeywordSpellings(client, "alice").register(words)
    assert await restore_case(client, "keyword0000", "keyword0999") == [
        "Keyword0000",
        "keyword0999",
    ]
    assert len((await client.find_mailbox("alice", "INBOX")).attributes) == ATTRIBUTES_MAX
    assert "could not be stored" in caplog.text


async def test_an_attribute_cannot_put_syntax_into_a_response(client):
    """A stored spelling that is not a valid IMAP keyword is ignored.

    The Kelvin sign becomes k in lower case, but it is not valid in a keyword.
    """
    inbox = await client.find_mailbox("alice", "INBOX")
    attributes = {f"{ATTRIBUTE_PREFIX}0": "\u212aey Good"}
    await client.update_mailbox("alice", inbox.id, attributes=attributes)
    assert await restore_case(client, "key", "good") == ["key", "Good"]


async def test_spellings_survive_import_and_export(client, tmp_path):
    """The letter case in a dovecot-keywords file survives an import and repeated exports."""
    await client.create_account(ALICE)
    source, target = tmp_path / "Maildir", tmp_path / "out"
    deliver(source / "cur", f"{NAME.format(1, 1)}:2,a", "1")
    write(source / "dovecot-keywords", "0 $MailFlagBit0\n")
    await run(client, source)
    assert await restore_case(client, "$mailflagbit0", account=ALICE) == ["$MailFlagBit0"]
    for _ in range(2):
        await Exporter(client, ALICE, open_target(target, ExportFormat.MAILDIR)).run()
        assert (target / "dovecot-keywords").read_text() == "0 $MailFlagBit0\n"


async def test_new_spellings_replace_unused_ones_at_the_limit(client):
    """The oldest unused ones go first, and one that a message has stays."""
    old = [f"Keyword{number:04}" for number in range(1_000)]
    await KeywordSpellings(client, "alice").register(old)
    await client.deliver(b"Subject: a\r\n\r\n", to=["alice"], keywords=["keyword0000"])
    await KeywordSpellings(client, "alice").register(["NewKeyword01"])
    found = await restore_case(client, "keyword0000", "keyword0001", "keyword0500", "newkeyword01")
    assert found == ["Keyword0000", "keyword0001", "Keyword0500", "NewKeyword01"]


async def test_a_connection_stores_a_spelling_again_after_its_removal(client, monkeypatch):
    """Its cache would otherwise leave the keyword in lower case for all other connections."""
    spellings = KeywordSpellings(client, "alice")
    await spellings.register(["ToDo"])
    inbox = await client.find_mailbox("alice", "INBOX")
    await client.update_mailbox(
        "alice", inbox.id, attributes={}, keep_reserved_attributes=False, etag=inbox.etag
    )
    assert await restore_case(client, "todo") == ["todo"]
    monkeypatch.setattr("mailraft.accounts.keywords.CACHE_AGE_MAX_S", -1)
    await spellings.register(["ToDo"])
    assert await restore_case(client, "todo") == ["ToDo"]
