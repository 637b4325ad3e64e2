"""Tests of the LMTP protocol over a socket, as an MTA uses it."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator, Sequence
from email.utils import format_datetime

import pytest

from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.lmtp import server
from mailraft.gateway.lmtp.server import Lmtp

MESSAGE = b"Subject: hello\r\n\r\n.a dot\r\n..and two\r\n"
RETURN_PATH = b"Return-Path: <carol@example.org>\r\n"


@pytest.fixture
async def port(mail: AsyncClient) -> AsyncIterator[int]:
    """Yield the port of an LMTP server."""
    async with run_listener(
        Lmtp(mail, AddressResolver(mail), "mx.example.org", SpoolBudget(4)).serve
    ) as lmtp_port:
        yield lmtp_port


def make_received_field(minutes_ago: int = 1) -> bytes:
    """Return a Received header field, as an MTA prepends it, dated `minutes_ago` minutes ago."""
    received_time = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=minutes_ago)
    line = f"Received: from x (x [192.0.2.1])\r\n\tby mx; {format_datetime(received_time)}\r\n"
    return line.encode()


async def send(port: int, to: Sequence[str], raw: bytes) -> dict[str, bytes]:
    """Send a message over LMTP, and return the error reply for each recipient that failed.

    smtplib is not used because it reads one reply after DATA, whereas LMTP sends one per recipient.
    """
    lines = [b"RCPT TO:<%s>\r\n" % each.encode() for each in to]
    data = raw.replace(b"\r\n.", b"\r\n..")
    replies = await send_pipelined(
        port, b"LHLO me\r\nMAIL FROM:<carol@example.org>\r\n", *lines, b"DATA\r\n%s.\r\n" % data
    )
    # Skip three replies: the greeting, LHLO and MAIL.
    rcpt_replies = [line for line in replies if not line.startswith(b"250-")][3:]
    failed = {
        each: line
        for each, line in zip(to, rcpt_replies, strict=False)
        if not line.startswith(b"250")
    }
    accepted = [each for each in to if each not in failed]
    final_replies = rcpt_replies[len(to) + 1 :] if accepted else []  # These replies follow the 354.
    assert len(final_replies) == len(accepted)
    pairs = zip(accepted, final_replies, strict=True)
    return failed | {each: line for each, line in pairs if not line.startswith(b"250")}


async def fetch_messages(mail: AsyncClient, account: str, mailbox: str = "INBOX") -> list[bytes]:
    """Return the content of every message in a mailbox."""
    return [
        await mail.fetch_body(account, each.id)
        async for each in mail.iter_messages(account, mailbox)
    ]


async def send_pipelined(port: int, *lines: bytes) -> list[bytes]:
    """Send all lines at once, as PIPELINING allows, and return the server's reply lines."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"".join(lines))
    writer.write_eof()
    async with asyncio.timeout(20):
        output = await reader.read()
    writer.close()
    return output.splitlines()


@pytest.mark.slow
async def test_a_message_is_stored_unchanged(mail: AsyncClient, port: int) -> None:
    """A delivered message is stored as it was sent, including leading dots, after its envelope."""
    assert await send(port, ["alice@example.org", "bob"], MESSAGE) == {}
    # Without local domains, the name of the account does not tell the domain of the address.
    delivered_to = b"Delivered-To: alice@example.org\r\n"
    assert await fetch_messages(mail, "alice") == [RETURN_PATH + delivered_to + MESSAGE]
    assert await fetch_messages(mail, "bob") == [RETURN_PATH + MESSAGE]


@pytest.mark.slow
async def test_each_recipient_gets_a_reply(mail: AsyncClient, port: int) -> None:
    """Each recipient gets a reply in order, and one recipient's failure does not affect the
    others.
    """
    await mail.update_account("bob", max_bytes=10)
    replies = await send_pipelined(
        port,
        b"LHLO me\r\nMAIL FROM:<c@x> BODY=8BITMIME\r\nRCPT TO:<alice@x>\r\nRCPT TO:<nobody@x>\r\n",
        b"RCPT TO:<bob@x>\r\nDATA\r\n" + MESSAGE.replace(b"\r\n.", b"\r\n..") + b".\r\nQUIT\r\n",
    )
    codes = [line[:9] for line in replies if not line.startswith(b"250-")]
    assert codes[-8:] == [
        b"250 2.1.0",
        b"250 2.1.5",
        b"550 5.1.1",
        b"250 2.1.5",
        b"354 end d",
        b"250 2.0.0",
        b"452 4.2.2",
        b"221 2.0.0",
    ]
    assert len(await fetch_messages(mail, "alice")) == 1


@pytest.mark.slow
async def test_a_retried_message_is_stored_once(mail: AsyncClient, port: int) -> None:
    """A message that an MTA retries is stored once, but a new one with the same text is stored
    again.
    """
    raw = make_received_field() + MESSAGE
    for _ in range(3):
        assert await send(port, ["alice", "bob"], raw) == {}
    assert await send(port, ["alice"], make_received_field(7) + MESSAGE) == {}
    assert (len(await fetch_messages(mail, "alice")), len(await fetch_messages(mail, "bob"))) == (
        2,
        1,
    )


@pytest.mark.slow
async def test_an_address_extension_selects_a_mailbox(mail: AsyncClient, port: int) -> None:
    """Mail for `user+name` goes to the mailbox of that name, or to the INBOX if there is none."""
    lists = await mail.create_mailbox("alice", "Lists")
    assert await send(port, ["alice+lists@example.org", "bob+lists@example.org"], MESSAGE) == {}
    assert (
        len(await fetch_messages(mail, "alice", lists.id)),
        len(await fetch_messages(mail, "alice")),
    ) == (1, 0)
    assert len(await fetch_messages(mail, "bob")) == 1


@pytest.mark.slow
async def test_an_alias_delivers_to_each_local_target(mail: AsyncClient, port: int) -> None:
    """An alias delivers once to each local target.

    One with an external target or a loop is deferred.
    """
    await mail.set_alias("team@example.org", ["alice", "both"])
    await mail.set_alias("both", ["bob", "alice"])
    await mail.set_alias("away", ["alice", "someone@example.com"])
    await mail.set_alias("ring", ["ring"])
    assert await send(port, ["Team@example.org"], MESSAGE) == {}
    assert [len(await fetch_messages(mail, each)) for each in ("alice", "bob")] == [1, 1]
    for name in ("away", "ring"):
        assert (await send(port, [name], MESSAGE))[name].startswith(b"451 4.3.5")


@pytest.mark.slow
async def test_bdat_receives_a_message_in_chunks(mail: AsyncClient, port: int) -> None:
    """BDAT chunks are stored byte for byte, without dot-stuffing or a terminating dot."""
    replies = await send_pipelined(
        port,
        b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n",
        b"BDAT 10\r\n" + MESSAGE[:10] + b"BDAT %d LAST\r\n" % (len(MESSAGE) - 10) + MESSAGE[10:],
    )
    assert [line[:3] for line in replies[-2:]] == [b"250", b"250"]
    assert await fetch_messages(mail, "alice") == [
        b"Return-Path: <>\r\nDelivered-To: alice\r\n" + MESSAGE
    ]


@pytest.mark.slow
async def test_an_empty_message_is_delivered(mail: AsyncClient, port: int) -> None:
    """A DATA command that contains only the terminating dot stores just the envelope header
    fields.
    """
    await send_pipelined(port, b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\nDATA\r\n.\r\n")
    assert await fetch_messages(mail, "alice") == [b"Return-Path: <>\r\nDelivered-To: alice\r\n"]


@pytest.mark.slow
async def test_recipients_are_deferred_while_the_store_is_unavailable(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the store does not respond, RCPT gets a temporary failure, so that the MTA bounces
    nothing.
    """

    async def unavailable(*_: object, **__: object) -> None:
        raise errors.UnavailableError("down")

    monkeypatch.setattr(mail, "get_account", unavailable)
    replies = await send_pipelined(port, b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n")
    assert replies[-1].startswith(b"451 4.3.0")


@pytest.mark.slow
async def test_an_oversized_message_is_rejected_and_discarded(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message over the size limit gets 552 and is not stored, and the connection remains
    usable.
    """
    monkeypatch.setattr(server.limits, "UPLOAD_MAX_BYTES", 100_000)
    envelope = b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n"
    oversized = b"x" * 200_000 + b"\r\n"
    for part in (
        b"DATA\r\n" + oversized + b".\r\n",
        b"BDAT 60000\r\n" + oversized[:60_000] + b"BDAT 60000 LAST\r\n" + oversized[:60_000],
    ):
        replies = await send_pipelined(port, envelope, part, b"NOOP\r\n")
        assert replies[-2][:9] == b"552 5.3.4"
        assert replies[-1][:3] == b"250"
    size_replies = await send_pipelined(port, b"LHLO me\r\nMAIL FROM:<> SIZE=100001\r\n")
    assert size_replies[-1][:9] == b"552 5.3.4"
    assert await fetch_messages(mail, "alice") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "code"),
    [
        (b"EHLO me\r\n", b"500 5.5.1 this is LMTP"),
        (b"MAIL FROM:<a>\r\n", b"503"),
        (b"LHLO me\r\nRCPT TO:<alice>\r\n", b"503"),
        (b"LHLO me\r\nMAIL FROM:<a>\r\nDATA\r\n", b"503"),
        (b"LHLO me\r\nMAIL TO:<a>\r\n", b"501"),
        (b"x" * 10_000 + b"\r\n", b"500 5.5.2 the line is too long"),
        (b"\xff\xff\r\n", b"500 5.5.2"),
        (b"HOLA\r\n" * 25, b"421 4.7.0 too many"),
        (b"BDAT 10000000000 LAST\r\n", b"552 5.3.4"),
    ],
)
async def test_protocol_errors_get_an_error_reply(port: int, commands: bytes, code: bytes) -> None:
    """Each invalid command gets the matching error reply, and too many errors end the
    connection.
    """
    assert (await send_pipelined(port, commands))[-1].startswith(code)


async def test_a_delivery_resets_the_count_of_errors(port: int) -> None:
    """Occasional errors do not end a connection that an MTA keeps open for many deliveries."""
    mistakes = b"HOLA\r\n" * (server.BAD_COMMANDS_MAX - 1)
    delivery = b"MAIL FROM:<>\r\nRCPT TO:<alice>\r\nDATA\r\nSubject: a\r\n\r\n.\r\n"
    replies = await send_pipelined(port, b"LHLO me\r\n", mistakes, delivery, mistakes, b"NOOP\r\n")
    assert replies[-1].startswith(b"250")


@pytest.mark.slow
async def test_a_retry_after_the_mailbox_was_created_is_stored_once(
    mail: AsyncClient, port: int
) -> None:
    """A retry is recognized even if the mailbox that its address extension names was created since.

    The message stays in the INBOX, and the retry does not bounce.
    """
    raw = make_received_field() + MESSAGE
    assert await send(port, ["alice+lists"], raw) == {}
    mailbox = await mail.create_mailbox("alice", "lists")
    assert await send(port, ["alice+lists"], raw) == {}
    assert [len(await fetch_messages(mail, "alice", each)) for each in ("INBOX", mailbox.id)] == [
        1,
        0,
    ]


@pytest.mark.slow
async def test_a_new_account_is_found_despite_a_lagging_replica(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recipients are looked up with LEASE reads, so mail for a new account does not bounce."""
    get_account = mail.get_account

    async def lagging_get_account(
        name: str, consistency: Consistency = Consistency.SESSION
    ) -> object:
        if consistency != Consistency.LEASE:
            raise errors.AccountNotFoundError
        return await get_account(name)

    monkeypatch.setattr(mail, "get_account", lagging_get_account)
    assert await send(port, ["alice"], MESSAGE) == {}
