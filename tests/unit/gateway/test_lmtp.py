"""Tests of the LMTP protocol over a socket, as an MTA uses it."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator, Sequence
from email.utils import format_datetime

import pytest

from doors import open_door
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.common.addresses import Addresses
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.lmtp import server
from mailraft.gateway.lmtp.server import Lmtp

MAIL = b"Subject: hello\r\n\r\n.a dot\r\n..and two\r\n"
PATH = b"Return-Path: <carol@example.org>\r\n"


@pytest.fixture
async def port(mail: AsyncClient) -> AsyncIterator[int]:
    """Yield the port of an LMTP server."""
    async with open_door(
        Lmtp(mail, Addresses(mail), "mx.example.org", SpoolBudget(4)).serve
    ) as found:
        yield found


def received(minutes_ago: int = 1) -> bytes:
    """Return a Received header field, as an MTA prepends it, dated `minutes_ago` minutes ago."""
    when = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=minutes_ago)
    line = f"Received: from x (x [192.0.2.1])\r\n\tby mx; {format_datetime(when)}\r\n"
    return line.encode()


async def send(port: int, to: Sequence[str], raw: bytes) -> dict[str, bytes]:
    """Send a message over LMTP, and return the error reply for each recipient that failed.

    smtplib is not used because it reads one reply after DATA, whereas LMTP sends one per recipient.
    """
    lines = [b"RCPT TO:<%s>\r\n" % each.encode() for each in to]
    data = raw.replace(b"\r\n.", b"\r\n..")
    answers = await talk(
        port, b"LHLO me\r\nMAIL FROM:<carol@example.org>\r\n", *lines, b"DATA\r\n%s.\r\n" % data
    )
    # Skip three replies: the greeting, LHLO and MAIL.
    said = [line for line in answers if not line.startswith(b"250-")][3:]
    failed = {
        each: line for each, line in zip(to, said, strict=False) if not line.startswith(b"250")
    }
    taken = [each for each in to if each not in failed]
    ends = said[len(to) + 1 :] if taken else []  # These replies follow the 354.
    assert len(ends) == len(taken)
    pairs = zip(taken, ends, strict=True)
    return failed | {each: line for each, line in pairs if not line.startswith(b"250")}


async def stored(mail: AsyncClient, account: str, mailbox: str = "INBOX") -> list[bytes]:
    """Return the content of every message in a mailbox."""
    return [
        await mail.fetch_body(account, each.id)
        async for each in mail.iter_messages(account, mailbox)
    ]


async def talk(port: int, *lines: bytes) -> list[bytes]:
    """Send all lines at once, as PIPELINING allows, and return the server's reply lines."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"".join(lines))
    writer.write_eof()
    async with asyncio.timeout(20):
        found = await reader.read()
    writer.close()
    return found.splitlines()


async def test_a_message_is_stored_unchanged(mail: AsyncClient, port: int) -> None:
    """A delivered message is stored as it was sent, including leading dots, after a Return-Path."""
    assert await send(port, ["alice@example.org", "bob"], MAIL) == {}
    assert await stored(mail, "alice") == [PATH + MAIL]
    assert await stored(mail, "bob") == [PATH + MAIL]


async def test_each_recipient_gets_a_reply(mail: AsyncClient, port: int) -> None:
    """Each recipient gets a reply in order, and one recipient's failure does not affect the
    others.
    """
    await mail.update_account("bob", max_bytes=10)
    answers = await talk(
        port,
        b"LHLO me\r\nMAIL FROM:<c@x> BODY=8BITMIME\r\nRCPT TO:<alice@x>\r\nRCPT TO:<nobody@x>\r\n",
        b"RCPT TO:<bob@x>\r\nDATA\r\n" + MAIL.replace(b"\r\n.", b"\r\n..") + b".\r\nQUIT\r\n",
    )
    codes = [line[:9] for line in answers if not line.startswith(b"250-")]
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
    assert len(await stored(mail, "alice")) == 1


async def test_a_retried_message_is_stored_once(mail: AsyncClient, port: int) -> None:
    """A message that an MTA retries is stored once, but a new one with the same text is stored
    again.
    """
    raw = received() + MAIL
    for _ in range(3):
        assert await send(port, ["alice", "bob"], raw) == {}
    assert await send(port, ["alice"], received(7) + MAIL) == {}
    assert (len(await stored(mail, "alice")), len(await stored(mail, "bob"))) == (2, 1)


async def test_an_address_extension_selects_a_mailbox(mail: AsyncClient, port: int) -> None:
    """Mail for `user+name` goes to the mailbox of that name, or to the INBOX if there is none."""
    lists = await mail.create_mailbox("alice", "Lists")
    assert await send(port, ["alice+lists@example.org", "bob+lists@example.org"], MAIL) == {}
    assert (len(await stored(mail, "alice", lists.id)), len(await stored(mail, "alice"))) == (1, 0)
    assert len(await stored(mail, "bob")) == 1


async def test_an_alias_delivers_to_each_local_target(mail: AsyncClient, port: int) -> None:
    """An alias delivers once to each local target.

    One with an external target or a loop is deferred.
    """
    await mail.set_alias("team@example.org", ["alice", "both"])
    await mail.set_alias("both", ["bob", "alice"])
    await mail.set_alias("away", ["alice", "someone@example.com"])
    await mail.set_alias("ring", ["ring"])
    assert await send(port, ["Team@example.org"], MAIL) == {}
    assert [len(await stored(mail, each)) for each in ("alice", "bob")] == [1, 1]
    for name in ("away", "ring"):
        assert (await send(port, [name], MAIL))[name].startswith(b"451 4.3.5")


async def test_bdat_receives_a_message_in_chunks(mail: AsyncClient, port: int) -> None:
    """BDAT chunks are stored byte for byte, without dot-stuffing or a terminating dot."""
    answers = await talk(
        port,
        b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n",
        b"BDAT 10\r\n" + MAIL[:10] + b"BDAT %d LAST\r\n" % (len(MAIL) - 10) + MAIL[10:],
    )
    assert [line[:3] for line in answers[-2:]] == [b"250", b"250"]
    assert await stored(mail, "alice") == [b"Return-Path: <>\r\nDelivered-To: alice\r\n" + MAIL]


async def test_an_empty_message_is_delivered(mail: AsyncClient, port: int) -> None:
    """A DATA command that contains only the terminating dot stores just the envelope header
    fields.
    """
    await talk(port, b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\nDATA\r\n.\r\n")
    assert await stored(mail, "alice") == [b"Return-Path: <>\r\nDelivered-To: alice\r\n"]


async def test_recipients_are_deferred_while_the_store_is_unavailable(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the store does not respond, RCPT gets a temporary failure, so that the MTA bounces
    nothing.
    """

    async def unavailable(*_: object, **__: object) -> None:
        raise errors.UnavailableError("down")

    monkeypatch.setattr(mail, "get_account", unavailable)
    answers = await talk(port, b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n")
    assert answers[-1].startswith(b"451 4.3.0")


async def test_an_oversized_message_is_rejected_and_discarded(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message over the size limit gets 552 and is not stored, and the connection remains
    usable.
    """
    monkeypatch.setattr(server.limits, "UPLOAD_MAX_BYTES", 100_000)
    begin = b"LHLO me\r\nMAIL FROM:<>\r\nRCPT TO:<alice>\r\n"
    much = b"x" * 200_000 + b"\r\n"
    for part in (
        b"DATA\r\n" + much + b".\r\n",
        b"BDAT 60000\r\n" + much[:60_000] + b"BDAT 60000 LAST\r\n" + much[:60_000],
    ):
        answers = await talk(port, begin, part, b"NOOP\r\n")
        assert answers[-2][:9] == b"552 5.3.4"
        assert answers[-1][:3] == b"250"
    said = await talk(port, b"LHLO me\r\nMAIL FROM:<> SIZE=100001\r\n")
    assert said[-1][:9] == b"552 5.3.4"
    assert await stored(mail, "alice") == []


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
    assert (await talk(port, commands))[-1].startswith(code)


async def test_a_retry_after_the_mailbox_was_created_is_stored_once(
    mail: AsyncClient, port: int
) -> None:
    """A retry is recognized even if the mailbox that its address extension names was created since.

    The message stays in the INBOX, and the retry does not bounce.
    """
    raw = received() + MAIL
    assert await send(port, ["alice+lists"], raw) == {}
    made = await mail.create_mailbox("alice", "lists")
    assert await send(port, ["alice+lists"], raw) == {}
    assert [len(await stored(mail, "alice", each)) for each in ("INBOX", made.id)] == [1, 0]


async def test_a_new_account_is_found_despite_a_lagging_replica(
    mail: AsyncClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recipients are looked up with linearizable reads, so mail for a new account does not
    bounce.
    """
    ask = mail.get_account

    async def behind(name: str, consistency: Consistency = Consistency.SESSION) -> object:
        if consistency != Consistency.LINEARIZABLE:
            raise errors.AccountNotFoundError
        return await ask(name)

    monkeypatch.setattr(mail, "get_account", behind)
    assert await send(port, ["alice"], MAIL) == {}
