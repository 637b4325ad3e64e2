"""The gateway's mailbox index saves requests to the store, and changes no response."""

from __future__ import annotations

import random
from typing import Any

import pytest

from imap_client import ImapTestClient, connect_client
from imap_gateway import run_gateway
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings
from mailraft.gateway.imap.mailbox import indexes, initial_state, tables
from mailraft.gateway.imap.search import indexed
from mailraft.v1 import mailbox_pb2
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def read_cached_responses(imap_client: ImapTestClient, select: bool) -> list[str]:
    """Return the responses that the index can serve, without the gateway-local Recent flag."""
    select_responses = await imap_client.ok("SELECT INBOX (CONDSTORE)" if select else "NOOP")
    responses = [
        each for each in select_responses if select and ("UNSEEN" in each or "EXISTS" in each)
    ]
    for command in ("FETCH 1:* (UID FLAGS MODSEQ ENVELOPE)", "SEARCH UNSEEN SUBJECT 1"):
        responses += await imap_client.ok(command)
    return [each.replace(" \\Recent", "").replace("\\Recent", "") for each in responses]


@pytest.mark.slow
@pytest.mark.parametrize("page_size", [1, 1000])
async def test_responses_are_the_same_with_and_without_the_cache(
    node: str, imap_client: ImapTestClient, page_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Gateways with and without a cache agree, whichever made the changes and after any lag."""
    monkeypatch.setattr(limits, "PAGE_SIZE_MAX", page_size)
    monkeypatch.setattr(limits, "BODY_PAGE_MESSAGES_MAX", page_size)
    monkeypatch.setattr(indexes, "PAGES_MAX", 2)
    monkeypatch.setattr(tables, "ROWS_OF_CONTENT_MAX", 3)
    rng = random.Random(page_size)
    uncached = ImapSettings(plain_login=True, cache_bytes=0)
    async with run_gateway(node, uncached) as port, connect_client(port) as other:
        assert await read_cached_responses(imap_client, True) == await read_cached_responses(
            other, True
        )
        for last in range(1, 16):
            new = b"Subject: %d\r\n\r\n" % last
            flags = rng.choice(["", "work \\Seen"])
            await rng.choice([imap_client, other]).append("INBOX", new, flags=flags)
            for _ in range(rng.randrange(4)):
                client = rng.choice([imap_client, other, other])
                change = rng.choice(["+FLAGS \\Seen", "FLAGS ()", "FLAGS \\Deleted"])
                await client.ok(f"UID STORE {rng.randint(1, last)} {change}")
                if "Deleted" in change:
                    await client.ok("EXPUNGE")
            select = rng.random() < 0.7
            assert await read_cached_responses(imap_client, select) == await read_cached_responses(
                other, select
            )


async def test_a_command_needs_one_request(
    imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a warm index, each command needs one request to the store, even after changes."""
    await imap_client.append("INBOX", MAIL, flags="\\Seen")
    # The first use of a keyword in an account also stores its spelling.
    await imap_client.append("INBOX", MAIL, flags="work")
    reads = ("SELECT INBOX", "FETCH 1:* FULL", "SEARCH UNSEEN SUBJECT one")
    for command in reads:
        await imap_client.ok(command)
    calls, call = [], AsyncClient._call

    def count_call(client: AsyncClient, request: Any, *more: Any) -> Any:
        calls.append(request)
        return call(client, request, *more)

    monkeypatch.setattr(AsyncClient, "_call", count_call)
    for command in ("STORE 1 +FLAGS (work)", *reads, "APPEND INBOX {1+}\r\nx", "FETCH 1:* FLAGS"):
        calls.clear()
        await imap_client.ok(command)
        assert len(calls) == 1, command


async def test_a_redundant_store_does_not_hide_the_changes_of_another_session(
    port: int, imap_client: ImapTestClient
) -> None:
    """A STORE that sees the next MODSEQ from another session's write reports all its changes."""
    await imap_client.append("INBOX", MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1:2 +FLAGS (\\Seen)")
    assert "* 2 FETCH (FLAGS (\\Seen))" in await imap_client.ok("STORE 1 +FLAGS (\\Seen)")


@pytest.mark.slow
async def test_the_index_finds_what_the_store_finds(
    imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SEARCH gives the same results from the index and from the store, also for truncated
    fields.
    """
    await imap_client.append(
        "INBOX", 'From: "Müller, A" <a@example.org>\r\n\r\n'.encode(), flags="$junk"
    )
    await imap_client.append("INBOX", b"Subject: %b end\r\n\r\n" % (b"long " * 600), MAIL)
    await imap_client.ok("SELECT INBOX")
    searches = {
        'FROM "\\"MULLER, a"': " 1",
        "SUBJECT end": " 2",
        "NOT SUBJECT end": " 1 3",
        'HEADER Subject ""': " 2 3",
        'OR KEYWORD $JUNK SUBJECT "one "': " 1 3",
        "2:3 UNDELETED NOT TO absent": " 2 3",
    }
    for messages_max in (100, 0):
        monkeypatch.setattr(indexed, "MESSAGES_MAX", messages_max)
        for keys, expected in searches.items():
            assert await imap_client.ok(f"SEARCH {keys}") == [f"* SEARCH{expected}"], keys


@pytest.mark.slow
async def test_the_first_unseen_message_is_searched_at_both_ends(
    imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SELECT omits UNSEEN if the first unseen message is far from both ends of the mailbox."""
    monkeypatch.setattr(initial_state, "SEEN_MAX", 1)
    await imap_client.append("INBOX", *[MAIL] * 9)
    await imap_client.ok("SELECT INBOX")
    for unseen, first in (("7,9", ["7]"]), ("2,9", ["2]"]), ("5,9", [])):
        await imap_client.ok("STORE 1:* FLAGS (\\Seen)")
        await imap_client.ok(f"STORE {unseen} FLAGS ()")
        assert [
            entry.split()[3] for entry in await imap_client.ok("SELECT INBOX") if "UNSEEN" in entry
        ] == first


def test_stale_values_do_not_enter_the_index() -> None:
    """The index ignores flags read before a change, and changes that are late or leave a gap."""
    index = indexes.MailboxIndexCache(10**6).get_or_create(
        "alice", mailbox_pb2.Mailbox(highest_modseq=5)
    )
    for since, until in ((5, 7), (5, 6), (8, 9)):
        index.apply_changes(since, until, [], [])
        assert index.modseq == 7
    index.store_columns({"FLAGS": {1: b"()"}, "RFC822.SIZE": {1: b"9"}}, 5)
    index.store_uids([(1, 1)], 1, 5)
    assert (index.get_column("FLAGS"), index.ranges) == ({}, None)
    assert index.get_column("RFC822.SIZE") == {1: b"9"}


def test_memory_is_bounded() -> None:
    """The least recently used index is evicted, and an oversized index evicts no other."""
    cache = indexes.MailboxIndexCache(100_000)
    cached_indexes = [cache.get_or_create(account, mailbox_pb2.Mailbox()) for account in "abcd"]
    for index, size in zip(cached_indexes, (40_000, 40_000, 40_000, 60_000), strict=True):
        index.store_columns({"ENVELOPE": {1: bytes(size)}}, 0)
    assert [len(each.get_column("ENVELOPE")) for each in cached_indexes] == [0, 1, 1, 0]
