"""Tests that an account redirects a message once to each address, and to as many as 100."""

from __future__ import annotations

import asyncio
from email.utils import formatdate
from functools import partial
from pathlib import Path

import pytest

from filtered_mail import DELIVERED, RecordingRelay, User, make_message, run_filtering_gateway
from imap_gateway import run_single_node
from mailraft.client import AsyncClient
from mailraft.cluster.process.gateway import load_filter_options
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.wire.submissions import LOAD_TEST_DOMAIN
from scripted_relay import run_relay, wait_until

pytestmark = pytest.mark.asyncio(loop_scope="module")

REQUIRE = 'require ["copy", "editheader"];'
ID, DATE = "Message-ID: <1@example.net>\r\n", "Date: Mon, 1 Jun 2026 10:00:00 +0000\r\n"
MANY = [f"friend{number}@example.com" for number in range(100)]
REDIRECT_TO_MANY = "".join(f'redirect "{each}";' for each in MANY)


def add_hop(number: int, message: str | bytes) -> bytes:
    """Return a message as an MTA passes it on."""
    content = message.encode() if isinstance(message, str) else message
    return f"Received: by mx id H{number}; {formatdate()}\r\n".encode() + content


def allow_many() -> FilterOptions:
    """Return the options of a gateway with `sieve_redirects_max = 100`."""
    return load_filter_options(
        GatewaySettings(server="x:1", insecure=True, sieve_redirects_max=100)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "edit"),
    [
        (ID + DATE, ""),
        (ID, ""),
        ("", ""),
        (ID + DATE, 'deleteheader "Subject"; addheader "Subject" "from {}";'),
    ],
    ids=["complete", "no date", "no id", "edited"],
)
async def test_colleagues_do_not_multiply_a_message(
    shared_node: str, store: AsyncClient, fields: str, edit: str
) -> None:
    """Each user forwards once to each colleague, on any gateway and whatever the MTA adds."""
    users, relay = [await User.create(store) for _ in range(4)], RecordingRelay()
    for user in users:
        others = "".join(f'redirect :copy "{each.address}";' for each in users if each is not user)
        await user.save(REQUIRE + edit.format(user.name) + others)
    async with (
        run_filtering_gateway(shared_node, relay=relay) as first,
        run_filtering_gateway(shared_node, relay=relay) as second,
    ):
        original = add_hop(0, f"{fields}From: a@example.net\r\nSubject: once\r\n\r\ntext\r\n")
        await first.send(original, users[0].address)
        for number in range(1, 13):
            envelope, content = await relay.receive()
            if b"\nDate:" not in content:
                content = f"Date: {formatdate(number)}\r\n".encode() + content
            gateway = (first, second)[number % 2]
            assert await gateway.send(add_hop(number, content), envelope.recipient) == [DELIVERED]
        assert first.count("redirect") + second.count("redirect") == 12


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (f"{ID}{DATE}\r\none\r\n", f"{ID}{DATE}\r\ntwo\r\n"),
        (f"{ID}Subject: one\r\n\r\n", f"{ID}Subject: two\r\n\r\n"),
        (f"{ID}{DATE}\r\nalarm\r\n", f"{ID}{DATE.replace('10:00', '10:05')}\r\nalarm\r\n"),
        ("Subject: alarm\r\n\r\n", "Subject: alarm\r\n\r\n"),
    ],
    ids=["body", "subject", "date", "no identity"],
)
async def test_a_different_message_is_not_suppressed(
    shared_node: str, store: AsyncClient, first: str, second: str
) -> None:
    """A reused or missing Message-ID does not make two messages the same."""
    user = await User.create(store, 'redirect "friend@example.com";')
    async with run_filtering_gateway(shared_node, relay=RecordingRelay()) as gateway:
        for number, message in enumerate((first, second)):
            await gateway.send(add_hop(number, message), user.address)
        assert gateway.count("redirect") == 2
    assert await user.count_messages() == {}


async def test_the_mail_of_a_load_test_is_not_redirected(
    shared_node: str, store: AsyncClient
) -> None:
    """The account keeps the message, although the gateway has a relay."""
    user = User(store)
    user.name = f"load-0@{LOAD_TEST_DOMAIN}"
    await store.create_account(user.name)
    await user.save('redirect "archive@example.com";')
    async with run_filtering_gateway(shared_node, relay=RecordingRelay()) as gateway:
        assert await gateway.send(make_message(), user.name) == [DELIVERED]
        assert gateway.count("redirect") == 0
    assert await user.count_messages() == {"INBOX": 1}
    [failure] = await user.read_errors()
    assert "must not leave the cluster" in failure


async def test_concurrent_copies_are_redirected_once(shared_node: str, store: AsyncClient) -> None:
    """Only one of several simultaneous copies is sent, and a new address still gets its own."""
    user = await User.create(store, REQUIRE + 'redirect :copy "friend@example.com";')
    message = make_message()
    async with run_filtering_gateway(shared_node, relay=RecordingRelay()) as gateway:
        sends = (gateway.send(add_hop(number, message), user.address) for number in range(6))
        assert await asyncio.gather(*sends) == [[DELIVERED]] * 6
        assert (gateway.count("redirect"), gateway.count("redirect_suppressed")) == (1, 5)
        await user.save('redirect "Friend@example.com"; redirect "other@example.com";')
        await gateway.send(add_hop(6, message), user.address)
        assert gateway.count("redirect") == 2
    assert await user.read_errors() == []


async def test_a_suppressed_redirect_keeps_the_message(
    shared_node: str, store: AsyncClient
) -> None:
    """A message for two users who redirect to each other without a copy is not lost."""
    one, two, relay = await User.create(store), await User.create(store), RecordingRelay()
    await one.save(f'redirect "{two.address}";')
    await two.save(f'redirect "{one.address}";')
    async with run_filtering_gateway(shared_node, relay=relay) as gateway:
        await gateway.send(make_message(), one.address, two.address)
        for number in range(2):
            envelope, content = await relay.receive()
            await gateway.send(add_hop(number, content), envelope.recipient)
    assert await one.count_messages() == await two.count_messages() == {"INBOX": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("level", "lines"), [(5, 1), (5, 80_000), (4, 1_000)])
async def test_one_hundred_redirects(tmp_path: Path, level: int, lines: int) -> None:
    """Every address gets the message, even if 100 copies would exceed a write or the queue."""
    relay, body = RecordingRelay(), (b"x" * 78 + b"\r\n") * lines
    async with (
        run_single_node(tmp_path, level) as node,
        run_filtering_gateway(node, allow_many(), relay) as gateway,
    ):
        user = await User.create(gateway.client, REDIRECT_TO_MANY + "keep;")
        assert await gateway.send(make_message(body=body), user.address) == [DELIVERED]
        assert await user.read_errors() == []
        recipients = []
        for _ in MANY:
            envelope, content = await relay.receive()
            assert content.endswith(body + b"\r\n")
            recipients.append(envelope.recipient)
        await wait_until(user.has_empty_queue)
        assert sorted(recipients) == sorted(MANY)
        assert relay.sent.empty()


async def test_a_shared_entry_tracks_each_recipient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry goes only to the deferred address, and a refusal stores the only copy."""
    policy = QueuePolicy(backoff_min_s=0.01, poll_interval_s=0.05)
    monkeypatch.setattr("mailraft.gateway.server.Outbox", partial(Outbox, queue_policy=policy))
    async with (
        run_single_node(tmp_path) as node,
        AsyncClient(node, insecure=True) as store,
        run_relay() as relay,
    ):
        user = await User.create(store, "".join(f'redirect "{each}";' for each in MANY[:10]))
        relay.replies["RCPT"] = ["250 ok", "450 later", "550 unknown"]
        smtp = SmtpRelay(relay.address)
        async with run_filtering_gateway(node, allow_many(), smtp) as gateway:
            await gateway.send(make_message(), user.address)
            await wait_until(user.has_empty_queue)
            await wait_until(user.read_errors)
        [stored], [error] = await user.fetch(), await user.read_errors()
    attempts = [each[9:-1] for each in relay.commands if each.startswith("RCPT")]
    assert attempts == [*MANY[:10], MANY[1]]
    assert len(relay.messages) == 9
    assert f"X-Sieve-Redirect-Failed: <{MANY[2]}>".encode() in stored
    assert f"<{MANY[2]}>: the relay replied to RCPT: 550" in error
