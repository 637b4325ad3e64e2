"""Tests of the log lines for deliveries and logins."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import AsyncIterator, Callable
from functools import partial

import pytest

from filtered_mail import (
    SENDER,
    FilteringGateway,
    RecordingRelay,
    User,
    make_message,
    run_filtering_gateway,
)
from mailraft.accounts.aliases.table import set_alias
from mailraft.gateway.auth.logins import AuthenticatedUser, LoginAttempt
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.delivery.header import ReceivedHeader
from mailraft.gateway.maillog import lines
from mailraft.gateway.maillog.writer import LoggedMessage, MailLog
from mailraft.gateway.sessions.registry import SessionRegistry
from mailraft.wire.server.call_stats import pseudonymize

TakeLines = Callable[[], list[dict]]


@pytest.fixture
def take_lines(caplog: pytest.LogCaptureFixture) -> TakeLines:
    """Return a function that returns the lines of the mail log since its last call."""
    caplog.set_level(logging.INFO, "mailraft.gateway.maillog")

    def take() -> list[dict]:
        records = [each for each in caplog.records if hasattr(each, lines.FIELDS_ATTRIBUTE)]
        caplog.clear()
        return [json.loads(lines.render_json(each, each.mail_log)) for each in records]

    return take


@pytest.fixture
async def gateway(node: str) -> AsyncIterator[FilteringGateway]:
    """Yield a gateway that serves LMTP."""
    async with run_filtering_gateway(node, relay=RecordingRelay()) as running:
        yield running


async def converse(gateway: FilteringGateway, *commands: str, data: bytes = b"") -> list[str]:
    """Send LMTP commands and data, and return all replies."""
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    writer.write("".join(f"{each}\r\n" for each in ("LHLO mta", *commands)).encode() + data)
    writer.write_eof()
    replies = (await asyncio.wait_for(reader.read(), 120)).decode().splitlines()
    writer.close()
    return replies


@pytest.mark.slow
async def test_every_outcome_has_one_line(gateway: FilteringGateway, take_lines: TakeLines) -> None:
    """Each recipient has one line per attempt, and a retry shows what was already committed."""
    scripts = {
        "": ("delivered", "INBOX", "duplicate"),
        'require "fileinto"; fileinto "A";': ("delivered", "A", "duplicate"),
        'require "fileinto"; fileinto "A"; keep;': ("delivered", "A, INBOX", "duplicate"),
        "discard;": ("discarded", None, "discarded"),
        'redirect "d@example.com";': ("redirected", None, "duplicate"),
        'require "ereject"; ereject "private";': ("rejected", None, "rejected"),
        "keep;": ("deferred", None, "deferred"),
    }
    users = [await User.create(gateway.client, script, ["A"]) for script in scripts]
    await gateway.client.update_account(users[-1].name, max_bytes=10)
    data, addresses = make_message(), [each.address for each in users]
    await gateway.send(data, *addresses)
    first = take_lines()
    assert [(each["recipient"], each["account"]) for each in first] == [
        (each.address, each.name) for each in users
    ]
    assert [(each["outcome"], each.get("mailbox")) for each in first] == [
        each[:2] for each in scripts.values()
    ]
    for line in first:
        assert f"id {line['queue_id']};".encode() in data
        assert f"Message-ID: {line['message_id']}\r\n".encode() in data
        assert (line["sender"], line["size_bytes"]) == (SENDER, len(data))
    assert (first[-1]["level"], first[-1]["reply"]) == ("warning", "452 4.2.2 the mailbox is full")
    assert "private" not in str(first)
    await gateway.send(data, *addresses)
    assert [each["outcome"] for each in take_lines()] == [each[2] for each in scripts.values()]


@pytest.mark.slow
async def test_replies_and_lines_share_their_ids(
    gateway: FilteringGateway, take_lines: TakeLines
) -> None:
    """XFORWARD names one transaction, even for a refused RCPT. An alias has a line per account."""
    bob = await User.create(gateway.client, mailboxes=["lists"])
    await set_alias(gateway.client, "team@example.org", ["alice", f"{bob.name}+lists@example.org"])
    data = make_message()
    replies = await converse(
        gateway,
        "XFORWARD NAME=mx IDENT=4AbC12",
        "MAIL FROM:<>",
        "XFORWARD IDENT=late",
        "RCPT TO:<nobody@example.org>",
        "RCPT TO:<team@example.org>",
        f"BDAT {len(data)} LAST",
        data=data + b"MAIL FROM:<> SIZE=9999999999\r\n",
    )
    *first, oversized = take_lines()
    assert [(each["outcome"], each.get("account"), each.get("mailbox")) for each in first] == [
        ("refused", None, None),
        ("delivered", "alice", "INBOX"),
        ("delivered", bob.name, "lists"),
    ]
    [(transaction_id, queue_id)] = {(each["id"], each["queue_id"]) for each in first}
    assert (queue_id, oversized.get("queue_id")) == ("4AbC12", None)
    assert replies[-5].startswith("503 ")
    assert replies[-4:] == [
        f"550 5.1.1 no such user (id {transaction_id})",
        "250 2.1.5 ok",
        f"250 2.0.0 delivered (id {transaction_id})",
        f"552 5.3.4 the message is too large (id {oversized['id']})",
    ]


@pytest.mark.parametrize(
    ("header", "queue_id"),
    [
        (b"Received: from id forged (x)\r\n\tby mx (Postfix) with ESMTP id 4F2A\r\n\tfor", "4F2A"),
        (b"DKIM-Signature: %b\r\nreceived: by mx (Postfix)\r\n\tid 4F2A;" % (b"x" * 4000), "4F2A"),
        (b"Received: by mx with esmtp (Exim) id 1qWx-0003-Ab; date", "1qWx-0003-Ab"),
        (b"Received: by mx; date\r\nReceived: by other id 4F2A", ""),
        (b"Subject: x\r\n\r\nReceived: by mx id 4F2A", ""),
    ],
    ids=["smtp", "signed", "exim", "older", "body"],
)
async def test_the_queue_id_comes_from_the_topmost_field(header: bytes, queue_id: str) -> None:
    """Without XFORWARD, only the ID clause that the local MTA has written counts."""
    with SpoolBudget().open() as spool:
        await spool.write(header + b"\r\n\r\n")
        assert ReceivedHeader(spool.get_extent_from(0)).find_queue_id() == queue_id


async def test_pseudonyms_replace_every_name(take_lines: TakeLines) -> None:
    """Without `log_addresses` no line has a name, but the client's IP address remains."""
    hide = partial(pseudonymize, key=b"key")
    mail_log, sessions = MailLog(hide), SessionRegistry()
    sessions.add_observer(mail_log.observe_session)
    message = LoggedMessage("1", "alice\udcff@example.net", "Q1", "<alice@example.net>")
    mail_log.record_delivery(message, "alice@x", "deferred", account="alice", reply="451 x: alice")
    mail_log.record_login(LoginAttempt("imap", "alice", "192.0.2.1", "ok", master="alice2"))
    mail_log.record_login(LoginAttempt("imap", "", "192.0.2.1", "wrong", name="alice@example.org"))
    user = AuthenticatedUser("alice", "", master=AuthenticatedUser("alice2", ""))
    with sessions.register(user, "imap", "192.0.2.1") as session:
        session.end_reason = "Kicked"
    delivery, login, _, logout = logged = take_lines()
    assert "alice" not in str(logged)
    assert delivery["account"] == login["account"] == logout["account"] == hide("alice")
    assert (logout["event"], logout["client"], logout["reason"]) == (
        "logout",
        "192.0.2.1",
        "Kicked",
    )


def test_an_unknown_name_is_logged_only_if_it_is_an_address(take_lines: TakeLines) -> None:
    """A password that was typed as the name stays out of the log."""
    for name in ("P@ssw0rd", "alcie@example.org"):
        MailLog().record_login(LoginAttempt("imap", "", "192.0.2.1", "wrong", name=name))
    logged = take_lines()
    assert [each.get("unknown_name") for each in logged] == [None, "alcie@example.org"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", logged[0]["timestamp"])
