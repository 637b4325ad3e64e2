"""Tests of what LMTP stores: envelope header fields, retried messages and address extensions."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from email.utils import formatdate
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors, id_of_mail
from mailraft.gateway.common.spool import MIB, SpoolBudget
from mailraft.gateway.common.stream import ProtocolStream
from mailraft.gateway.lmtp.server import Lmtp
from mailraft.node.mailstore import rules

TEXT = b"Subject: hello\r\n\r\ntext\r\n"
LARGE = TEXT + (b"x" * 78 + b"\r\n") * 15_000  # This is uploaded, because it exceeds 1 MiB.
DELIVERED = b"250 2.0.0 delivered"


@pytest.fixture
async def store(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node on which alice and bob have accounts."""
    async with AsyncClient(node, insecure=True) as client:
        await client.create_account("bob")
        yield client


@asynccontextmanager
async def connect(
    store: AsyncClient, budget: SpoolBudget | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to a new LMTP server, which shares only the store with earlier servers."""
    async with run_listener(
        Lmtp(store, AddressResolver(store), "mx", budget or SpoolBudget(4)).serve
    ) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"LHLO client\r\n")
        await reader.readuntil(b"250 SIZE")
        await reader.readline()
        try:
            yield reader, writer
        finally:
            writer.close()


async def send(
    store: AsyncClient,
    data: bytes,
    to: Sequence[bytes] = (b"alice",),
    sender: bytes = b"carol@example.org",
    budget: SpoolBudget | None = None,
) -> list[bytes]:
    """Send a message over LMTP, and return each recipient's final reply without its id."""
    async with connect(store, budget) as (reader, writer), asyncio.timeout(60):
        writer.write(b"MAIL FROM:<%b> SIZE=%d\r\n" % (sender, len(data)))
        writer.writelines(b"RCPT TO:<%b>\r\n" % each for each in to)
        writer.write(b"DATA\r\n%b.\r\n" % data.replace(b"\r\n.", b"\r\n.."))
        writer.write_eof()
        return [
            each.partition(b" (id ")[0] for each in (await reader.read()).splitlines()[-len(to) :]
        ]


async def fetch_messages(
    store: AsyncClient, account: str = "alice", mailbox: str = "INBOX"
) -> list[bytes]:
    """Return the content of every message in a mailbox."""
    messages = store.iter_messages(account, mailbox, consistency=Consistency.LINEARIZABLE)
    return [await store.fetch_body(account, each.id) async for each in messages]


def make_received_field() -> bytes:
    """Return a Received header field with the current time, as an MTA prepends it."""
    return b"Received: by mx id 1;\r\n\t%b\r\n" % formatdate(localtime=True).encode()


async def test_the_envelope_is_prepended(store: AsyncClient) -> None:
    """LMTP prepends Return-Path, and Delivered-To if there is a single recipient.

    A Return-Path that the sender supplied does not replace the envelope's.
    """
    forged = b"Return-Path: <boss@example.org>\r\n" + TEXT
    await send(store, forged, [b"alice+shop@example.org"])
    await send(store, forged, [b"nobody", b"bob"])
    path = b"Return-Path: <carol@example.org>\r\n"
    assert await fetch_messages(store) == [
        path + b"Delivered-To: alice+shop@example.org\r\n" + forged
    ]
    await send(store, TEXT, [b"alice", b"bob"])
    assert {*await fetch_messages(store, "bob")} == {
        path + b"Delivered-To: bob\r\n" + forged,
        path + TEXT,
    }


@pytest.mark.slow
async def test_every_sender_is_accepted(store: AsyncClient) -> None:
    """Any envelope sender is accepted and stored as written, except for control characters."""
    plain = [b'"a<b>"@x', b'"a\\" SIZE=99999999999 "@x', b"list-size=99999999999@x", b"\xe9@x"]
    senders = {each: each for each in (*plain, b'a"b@x', "é@é".encode(), b"root", b"")}
    senders |= {b"@relay:a@x": b"a@x", b"a\rX: \0\x1b\xc2\x85@x": b"a?X: ???@x"}
    for sender in senders:
        assert await send(store, TEXT, sender=sender) == [DELIVERED], sender
    template = b"Return-Path: <%b>\r\nDelivered-To: alice\r\n"
    assert {*await fetch_messages(store)} == {template % each + TEXT for each in senders.values()}


async def test_a_recipient_cannot_break_a_header_or_a_reply(store: AsyncClient) -> None:
    """Control characters in a recipient address cannot inject a header field or a reply line.

    A catch-all accepts any address, and the reply about a forwarding alias quotes the address.
    """
    await store.set_alias("@example.org", ["alice"])
    await store.set_alias("@example.net", ["someone@example.com"])
    await send(store, TEXT, [b'"a\rX: forged"@example.org'])
    assert all(b"\rX" not in each for each in await fetch_messages(store))
    async with connect(store) as (reader, writer):
        writer.write(b'MAIL FROM:<>\r\nRCPT TO:<"a\r250 ok\x1b"@example.net>\r\n')
        await reader.readline()
        assert (await reader.readline())[:-2].decode().isprintable()


@pytest.mark.parametrize("text", [TEXT, LARGE], ids=["small", "large"])
async def test_a_retry_with_fewer_recipients(store: AsyncClient, text: bytes) -> None:
    """Another gateway recognizes a retry with fewer recipients, even if the account is now full."""
    data = make_received_field() + text
    await store.update_account("alice", max_bytes=len(data) + 100)
    assert await send(store, data, [b"alice", b"bob"]) == [DELIVERED] * 2
    assert await send(store, data, [b"alice"]) == [DELIVERED]
    assert await send(store, data, [b"bob"]) == [DELIVERED]
    assert (len(await fetch_messages(store)), len(await fetch_messages(store, "bob"))) == (1, 1)


async def test_an_upload_is_not_taken_for_a_delivery(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If an attempt fails after its upload, the retry delivers the message with its own header
    fields.
    """

    async def fail(*_: object, **__: object) -> None:
        raise errors.UnavailableError("down")

    data = make_received_field() + LARGE
    with monkeypatch.context() as patch:
        patch.setattr(store, "deliver", fail)
        assert [each[:3] for each in await send(store, data, [b"alice", b"bob"])] == [b"451"] * 2
    assert await send(store, data) == [DELIVERED]
    [message] = await fetch_messages(store)
    assert message.endswith(b"Delivered-To: alice\r\n" + data)


async def test_a_large_delivery_evicts_no_upload_of_the_recipient(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Incoming mail has a limit of its own, so a sender cannot remove a draft's attachment."""
    monkeypatch.setattr(rules, "UPLOADS_PER_ACCOUNT_MAX", 1)
    blob_id = await store.upload("alice", TEXT)
    assert await send(store, LARGE) == [DELIVERED]
    chunks = store.download("alice", "", blob_id=blob_id, consistency=Consistency.LINEARIZABLE)
    assert [each async for each in chunks] == [TEXT]


async def test_a_retry_across_an_upgrade(store: AsyncClient) -> None:
    """A message that version 0.4.0 delivered is recognized when it is retried after an upgrade."""
    data = make_received_field() + TEXT
    raw = b"Return-Path: <carol@example.org>\r\n" + data
    await store.deliver(raw, ["alice"], request_id=id_of_mail(raw, ""))
    assert await send(store, data) == [DELIVERED]
    assert await fetch_messages(store) == [raw]


async def test_a_retry_is_recognized_only_by_received_or_by_date_and_message_id(
    store: AsyncClient,
) -> None:
    """Without a Received field, a retry is recognized only by a recent Date and a Message-ID.

    Otherwise both copies are stored.
    """
    date, message_id = b"Date: %b\r\n" % formatdate().encode(), b"Message-ID: <1@x>\r\n"
    for data, copies in (
        (date + message_id + TEXT, 1),
        (date + TEXT, 2),
        (message_id + TEXT, 2),
        (b"Date: 1 Jan 2001 00:00:00 +0000\r\n" + message_id + TEXT, 2),
        (TEXT + make_received_field(), 2),
    ):
        before = len(await fetch_messages(store))
        assert [await send(store, data) for _ in range(2)] == [[DELIVERED]] * 2
        assert len(await fetch_messages(store)) - before == copies, data


async def test_different_senders_are_different_messages(store: AsyncClient) -> None:
    """Identical data from two envelope senders is stored twice.

    That holds even if the data has a Return-Path, or if the senders look alike in the header.
    """
    data = b"Return-Path: <list@x>\r\n" + make_received_field() + TEXT
    for sender in (b"a\1@x", b"a\2@x"):
        await send(store, data, sender=sender)
    assert len(await fetch_messages(store)) == 2


async def test_an_extension_cannot_reach_a_misleading_mailbox(store: AsyncClient) -> None:
    """An address extension can select Junk, but not Sent, Drafts, Trash or their children.

    Those mailboxes are recognized both by role and by name.
    """
    sent = await store.create_mailbox("alice", "Out", role=MailboxRole.SENT)
    trash = await store.create_mailbox("alice", "Trash", role=MailboxRole.TRASH)
    junk = await store.create_mailbox("alice", "Spam", role=MailboxRole.JUNK)
    await store.create_mailbox("alice", "Old", parent_id=trash.id)
    await store.create_mailbox("alice", "Drafts")
    protected_extensions = [b"sent", b"OUT", sent.id.encode(), b"trash", b"Trash/Old", b"drafts"]
    for extension in (*protected_extensions, b"spam"):
        assert await send(store, TEXT, [b"alice+" + extension]) == [DELIVERED]
    assert len(await fetch_messages(store)) == len(protected_extensions)
    assert len(await fetch_messages(store, mailbox=junk.id)) == 1


@asynccontextmanager
async def budget_filled(budget: SpoolBudget, size_bytes: int) -> AsyncIterator[None]:
    """Hold a part of the memory, of which one recipient gets only half."""
    with budget.open() as spool:
        await spool.write(bytes(size_bytes))
        yield


async def test_a_silent_sender_delays_nobody(store: AsyncClient) -> None:
    """A stalled sender that fills up the memory budget does not delay other deliveries.

    There is only one write slot. The sender's share of the budget is released when it disconnects.
    """
    budget = SpoolBudget(writes_max=1, memory_max_bytes=1_000)
    async with connect(store, budget) as (reader, writer), budget_filled(budget, 500):
        writer.write(b"MAIL FROM:<>\r\nRCPT TO:<bob>\r\nBDAT 500\r\n%bBDAT 9\r\n" % (b"x" * 500))
        await reader.readuntil(b"500 bytes")
        assert budget.memory_bytes == 1_000
        sent = [send(store, data, budget=budget) for data in (TEXT, LARGE, LARGE)]
        assert await asyncio.gather(*sent) == [[DELIVERED]] * 3
        writer.write_eof()
        await reader.read()
    assert (budget.memory_bytes, budget.total_bytes) == (0, 0)
    assert sorted(each.partition(b"alice\r\n")[2] for each in await fetch_messages(store)) == [
        TEXT,
        LARGE,
        LARGE,
    ]


@pytest.mark.parametrize("feature_level", [3, 4])
@pytest.mark.parametrize("data", [TEXT, LARGE], ids=["inline", "uploaded"])
@pytest.mark.parametrize("recreated", [False, True])
async def test_an_account_that_is_replaced_after_rcpt_defers_the_message(
    tmp_path: Path, feature_level: int, data: bytes, recreated: bool
) -> None:
    """If an account is deleted or recreated after RCPT, LMTP defers the message.

    The message neither bounces nor reaches the later account of the same name.
    """
    async with (
        run_single_node(tmp_path, feature_level) as node,
        AsyncClient(node, insecure=True) as store,
    ):
        for account in ("alice", "bob", "carol"):
            await store.create_account(account)
        await store.set_alias("info", ["alice"])
        async with connect(store) as (reader, writer):
            writer.write(b"MAIL FROM:<>\r\nRCPT TO:<info>\r\nRCPT TO:<carol>\r\nDATA\r\n")
            await reader.readuntil(b"354 ")
            await reader.readline()
            await store.set_alias("info", ["bob"])
            await store.delete_account("alice")
            if recreated:
                await store.create_account("alice")
            writer.write(data + b".\r\n")
            assert [(await reader.readline())[:3] for _ in range(2)] == [b"451", b"250"]
        assert await send(store, data, [b"info"]) == [DELIVERED]
        assert len(await fetch_messages(store, "bob")) == 1
        assert not recreated or not await fetch_messages(store, "alice")


async def test_a_full_spool_defers_the_message(store: AsyncClient) -> None:
    """If the spool is full, a message gets 452 and is not stored, and its data is not run as
    commands.
    """
    replies = await send(store, LARGE, [b"alice", b"bob"], budget=SpoolBudget(total_max_bytes=MIB))
    assert [each[:9] for each in replies] == [b"452 4.3.1"] * 2
    assert await fetch_messages(store) == []


async def test_the_end_of_a_long_line_is_not_a_command(store: AsyncClient) -> None:
    """An overlong LMTP command line gets exactly one error reply, however long it is."""
    async with connect(store) as (reader, writer):
        writer.write(b"x" * 300_000 + b"\r\nNOOP\r\n")
        writer.write_eof()
        assert [each[:3] for each in (await reader.read()).splitlines()] == [b"500", b"250"]


async def test_dot_stuffing_is_removed_wherever_the_data_is_split() -> None:
    """Dot-stuffing is removed correctly however the input is split into reads.

    Bare CR and LF are data, and input after the terminator is left for the next command.
    """

    class Reader:
        def __init__(self, data: bytes) -> None:
            self.data = data

        async def read(self, _: int) -> bytes:
            count = rng.randint(1, 9)
            chunk, self.data = self.data[:count], self.data[count:]
            return chunk

    rng = random.Random(29)
    for _ in range(2_000):
        atoms = rng.choices([b"\r\n", b".", b"\r", b"\n", b"a"], k=rng.randrange(20))
        data = b"".join(atoms) + b"\r\n" * bool(atoms)
        stuffed = (b"\r\n" + data).replace(b"\r\n.", b"\r\n..")[2:]
        stream = ProtocolStream(Reader(stuffed + b".\r\nQUIT\r\n"), None, 60)
        assert b"".join([each async for each in stream.read_dot_terminated()]) == data
        assert await stream.read_line(100) == b"QUIT"
