"""A gateway without a cached index loads the flags of a mailbox in packed form."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from imap_client import ImapTestClient, connect_client
from imap_gateway import hide_list_flags, run_gateway, run_single_node
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings
from mailraft.gateway.imap.mailbox import tables
from mailraft.node.mailstore.queries import flags
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"


@pytest.fixture
async def node(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[str]:
    """Yield the address of a node with alice's account. The parameter "old" removes ListFlags."""
    if getattr(request, "param", "") == "old":
        hide_list_flags(monkeypatch)
    async with run_single_node(tmp_path) as address:
        async with AsyncClient(address, insecure=True) as client:
            await client.create_account("alice")
        yield address


@pytest.fixture
async def cold(node: str) -> AsyncIterator[ImapTestClient]:
    """Yield a client of a second gateway, which has not seen what `imap_client` does."""
    async with run_gateway(node) as port, connect_client(port) as client:
        yield client


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list that receives every request to the store."""
    sent, call = [], AsyncClient._call

    def record(client: AsyncClient, request: Any, *more: Any) -> Any:
        sent.append(request)
        return call(client, request, *more)

    monkeypatch.setattr(AsyncClient, "_call", record)
    return sent


def intercept_list_flags(
    monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[Any]], *, before: bool
) -> None:
    """Run `action` once, before the store reads the flags or before the gateway gets them."""
    original = AsyncClient.list_flags

    async def list_flags(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(AsyncClient, "list_flags", original)
        if before:
            await action()
        page = await original(*args, **kwargs)
        if not before:
            await action()
        return page

    monkeypatch.setattr(AsyncClient, "list_flags", list_flags)


async def test_the_requests_of_a_cold_gateway(
    imap_client: ImapTestClient, cold: ImapTestClient, requests: list[Any]
) -> None:
    """SELECT needs one request, and all flags need one more, however many UID gaps there are."""
    await imap_client.append("INBOX", *[MAIL] * 8, flags="ToDo")
    await imap_client.ok("SELECT INBOX")
    requests.clear()
    await cold.ok("SELECT INBOX")
    assert [type(each).__name__ for each in requests] == ["GetMailboxRequest"]
    await imap_client.ok("STORE 2,4,6 +FLAGS (\\Deleted)")
    await imap_client.ok("EXPUNGE")
    await cold.ok("NOOP")
    requests.clear()
    assert await cold.ok("FETCH 1:* (FLAGS)") == [
        f"* {number} FETCH (FLAGS (ToDo))" for number in range(1, 6)
    ]
    _, listing = requests
    assert listing.uid_set.ranges == [1, 8]
    requests.clear()
    await cold.ok("FETCH 1:* (FLAGS MODSEQ)")
    assert len(requests) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node", "cache_bytes"), [("new", 10**6), ("new", 0), ("old", 10**6)], indirect=["node"]
)
async def test_packed_flags_equal_those_of_the_message_records(
    node: str, imap_client: ImapTestClient, cache_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FETCH FLAGS agrees with a FETCH that reads whole records, with any part of it cached."""
    rng = random.Random(cache_bytes)
    await imap_client.append("INBOX", *[MAIL] * 40)
    await imap_client.ok("SELECT INBOX (CONDSTORE)")
    monkeypatch.setattr(limits, "PAGE_SIZE_MAX", 5)
    monkeypatch.setattr(limits, "FLAGS_PAGE_SIZE_MAX", 11)
    monkeypatch.setattr(flags, "FLAG_SETS_MAX_BYTES", 20)
    monkeypatch.setattr(tables, "ROWS_MAX", 3)

    def choose_uids() -> str:
        firsts = rng.sample(range(1, 41), rng.randint(1, 6))
        return ",".join(f"{first}:{first + rng.choice([0, 0, 4])}" for first in firsts)

    settings = ImapSettings(plain_login=True, cache_bytes=cache_bytes)
    for _ in range(2):
        async with run_gateway(node, settings) as port, connect_client(port) as cold:
            await cold.ok("EXAMINE INBOX (CONDSTORE)")
            for wanted in (choose_uids(), choose_uids(), "1:*"):
                chosen = rng.sample(["\\Seen", "\\Deleted", "ToDo", "$Junk"], rng.randrange(3))
                await imap_client.ok(f"UID STORE {choose_uids()} FLAGS ({' '.join(chosen)})")
                await imap_client.ok(f"UID EXPUNGE {choose_uids()}")
                await cold.ok("NOOP")
                packed = await cold.ok(f"UID FETCH {wanted} (FLAGS MODSEQ)")
                records = await cold.ok(f"UID FETCH {wanted} (FLAGS MODSEQ BODY.PEEK[]<99.1>)")
                assert packed == [each.split(" BODY[]")[0] + ")" for each in records]


@pytest.mark.parametrize("before", [True, False])
async def test_a_change_during_the_load_is_not_lost(
    node: str, imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch, before: bool
) -> None:
    """A change that races with the load is in later responses, even if the index has passed it."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL)
    async with run_gateway(node) as port, connect_client(port) as one, connect_client(port) as two:
        for client in (one, two):
            await client.ok("SELECT INBOX")

        async def change() -> None:
            await two.ok("STORE 1 +FLAGS (\\Seen)")
            await two.ok("STORE 2 +FLAGS (\\Deleted)")
            await two.ok("EXPUNGE")

        intercept_list_flags(monkeypatch, change, before=before)
        assert len(await one.ok("FETCH 1:* (FLAGS)")) == (2 if before else 3)
        await one.ok("NOOP")
        for client in (one, two):
            assert await client.ok("FETCH 1:* (UID FLAGS)") == [
                "* 1 FETCH (UID 1 FLAGS (\\Seen))",
                "* 2 FETCH (UID 3 FLAGS ())",
            ]


async def test_a_newer_modseq_does_not_hide_an_unsent_change(
    imap_client: ImapTestClient, cold: ImapTestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the load returns a MODSEQ above an unsent change, HIGHESTMODSEQ stays below both."""
    await imap_client.append("INBOX", MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    [highest] = [each for each in await cold.ok("SELECT INBOX (CONDSTORE)") if "HIGHEST" in each]

    async def change() -> None:
        await imap_client.ok("STORE 2 +FLAGS (\\Seen)")
        await imap_client.ok("STORE 1 +FLAGS (\\Seen)")

    intercept_list_flags(monkeypatch, change, before=True)
    fetched, correction = await cold.ok("FETCH 1 (FLAGS MODSEQ)")
    assert "\\Seen" in fetched
    assert correction == highest
