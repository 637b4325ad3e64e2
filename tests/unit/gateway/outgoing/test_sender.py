"""Tests of the reuse of connections, of the relay's limits, and of the check before sending."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
from mailraft.cluster.process.smtp_relay import load_smtp_relay
from mailraft.gateway.outgoing import session_cache, throttle
from mailraft.gateway.outgoing.relay_limits import Throttling
from mailraft.gateway.outgoing.release import SUBMISSION_POLICY
from mailraft.gateway.outgoing.sender import RelaySender
from mailraft.gateway.outgoing.smtp import RelayBusyError, SmtpRelay
from mailraft.gateway.outgoing.throttle import RelayThrottle
from mailraft.gateway.queue.handler import QueuePolicy, TemporaryError
from released_mail import CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import run_relay, wait_until

RELAYED = "RELAYED 2.0.0"


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ReleaseSite]:
    """Yield a site without gateways, whose idle sessions outlast any pause of the test."""
    monkeypatch.setattr(session_cache, "IDLE_MAX_S", 3_600)
    async with run_release_site(tmp_path) as running:
        yield running


async def send_one(site: ReleaseSite) -> str:
    """Send a mail, and return its status once it has left the queue."""
    sent = await site.send(CAROL)
    await site.wait_for_queue()
    [status] = await site.read_status(sent)
    return status


async def test_connection_is_reused_within_its_limits(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unfinished transaction is reset, and a session ends when it is used up or idle."""
    await site.start_gateway(limits={"messages_per_connection": 3})
    site.relay.replies = {"RCPT": ["550 5.1.1 unknown"]}
    assert [await send_one(site) for _ in range(3)] == ["FAILED 5.1.1", RELAYED, RELAYED]
    await wait_until(lambda: site.list_commands("QUIT"))
    commands = " ".join(each[:4] for each in site.relay.commands)
    assert commands == "EHLO MAIL RCPT RSET MAIL RCPT DATA MAIL RCPT DATA QUIT"
    monkeypatch.setattr(session_cache, "IDLE_MAX_S", 0.01)
    await send_one(site)
    await wait_until(lambda: len(site.list_commands("QUIT")) == 2)


async def test_session_that_the_relay_has_ended_is_replaced(site: ReleaseSite) -> None:
    """The mail goes out once and in its first attempt, however the relay has ended the session."""
    await site.start_gateway()
    await send_one(site)
    site.relay.connections[-1].write(b"421 4.4.2 timeout exceeded\r\n")
    site.relay.connections[-1].close()
    assert await send_one(site) == RELAYED
    site.relay.replies = {"MAIL": ["421 too many messages in this connection"]}
    assert await send_one(site) == RELAYED
    gate = site.relay.gates["MAIL"] = asyncio.Event()
    sending = asyncio.create_task(send_one(site))
    await wait_until(lambda: site.relay.waiting)
    site.relay.connections[-1].close()
    gate.set()
    assert await sending == RELAYED
    assert len(site.relay.connections) == 4
    assert len(site.relay.messages) == len(set(site.relay.messages)) == 4


@pytest.mark.parametrize(
    "reply", ["451 timeout", "535 token expired", "554 5.7.0 too many messages in this session"]
)
async def test_refusal_in_a_reused_session_is_not_final(site: ReleaseSite, reply: str) -> None:
    """Only a new session shows whether a refusal of MAIL concerns the message."""
    await site.start_gateway()
    await send_one(site)
    site.relay.replies = {"MAIL": [reply]}
    assert await send_one(site) == RELAYED
    await wait_until(lambda: site.list_commands("QUIT"))
    site.relay.replies = {"MAIL": [reply, "553 5.7.1 sender rejected"]}
    assert await send_one(site) == "FAILED 5.7.1"
    assert (len(site.relay.connections), len(site.relay.messages)) == (3, 2)


async def test_lost_reply_in_a_reused_session_is_not_repeated_at_once(site: ReleaseSite) -> None:
    """Once the relay may have the message, only the queue retries it, and reports the risk."""
    await site.start_gateway()
    await send_one(site)
    site.relay.gates["."] = asyncio.Event()
    await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    site.relay.connections[-1].close()
    await site.wait_for_queue("deferred")
    assert "may be sent more than once" in (await site.list_entries())[0].entry.last_error
    assert len(site.relay.connections) == 1


async def test_session_is_not_reused_after_an_error(site: ReleaseSite) -> None:
    """Its replies may be out of step, so that a stale one could confirm the next mail."""
    await site.start_gateway()
    site.relay.replies = {"DATA": ["250 ok"]}
    await site.send(CAROL)
    await site.flush()
    assert (len(site.relay.connections), len(site.relay.messages)) == (2, 1)


async def test_status_is_stored_between_transactions(site: ReleaseSite) -> None:
    """If the gateway dies in the second transaction, the first recipient gets no duplicate."""
    await site.start_gateway()
    site.relay.replies = {"RCPT": ["250 ok", "452 4.5.3 too many recipients"]}
    end_of_data = site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL, DAVE)
    await wait_until(lambda: site.relay.waiting)
    next_mail = site.relay.gates["MAIL"] = asyncio.Event()
    end_of_data.set()
    await wait_until(lambda: len(site.list_commands("MAIL")) == 2)
    between = await site.read_status(sent)
    next_mail.set()
    await site.wait_for_queue()
    assert between == [RELAYED, "QUEUED"]


async def test_concurrency_limits_the_connections(site: ReleaseSite) -> None:
    """A backlog passes through as few connections as the relay allows."""
    await site.start_gateway(limits={"concurrency": 1}, concurrency=100)
    gate = site.relay.gates["."] = asyncio.Event()
    for _ in range(4):
        await site.send(CAROL)
    await site.wait_for_queue(*["active"] * 4)
    gate.set()
    await site.wait_for_queue()
    assert (len(site.relay.connections), len(site.relay.messages)) == (1, 4)


async def test_transactions_keep_to_the_rate() -> None:
    """Concurrent transactions start no closer together than the rate allows."""
    limiter = RelayThrottle(8, 100)
    starts_s = []

    async def start() -> None:
        async with limiter.hold():
            starts_s.append(time.monotonic())

    first_s = time.monotonic()
    await asyncio.gather(*(start() for _ in range(5)))
    assert all(each >= first_s + 0.01 * n for n, each in zip(itertools.count(), starts_s))


async def test_reply_421_slows_the_gateway_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent refusals count once, further mail has to wait, and successes undo the effect."""
    limiter = RelayThrottle(4, 0)
    async with run_relay() as relay:
        relay.replies = {"CONNECT": ["421 too many connections"]}
        with pytest.raises(RelayBusyError):
            async with limiter.hold(), limiter.hold(), limiter.hold(), limiter.hold():
                await SmtpRelay(relay.address).open("mx")
    assert (limiter.concurrency, limiter.delay_s) == (2, throttle.DELAY_MIN_S)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(limiter.hold())
        await stack.enter_async_context(limiter.hold())
        with monkeypatch.context() as patch:
            patch.setattr(throttle, "WAIT_MAX_S", 0.05)
            with pytest.raises(TemporaryError, match="busy"):
                await stack.enter_async_context(limiter.hold())
    for expected in (3, 4):  # The last step to the refused concurrency takes longest.
        for _ in range(20):
            async with limiter.hold():
                pass
        assert (int(limiter.concurrency), limiter.delay_s) == (expected, 0)


async def test_one_session_with_a_login_stays_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Occasional mail needs no login of its own, and the surplus sessions end early."""
    monkeypatch.setattr(session_cache, "IDLE_MAX_S", 0)
    cache = session_cache.SessionCache(has_login=True)
    sessions = [Mock(), Mock()]
    for each in sessions:
        cache.put(each)
    await wait_until(lambda: any(each.close.called for each in sessions))
    assert not cache.take().close.called


@pytest.mark.parametrize(
    ("settings", "workers"),
    [({}, [16, 8, 64]), ({"concurrency": 1}, [1, 1, 3]), ({"messages_per_s": 0.2}, [2, 2, 2])],
)
def test_settings_decide_the_number_of_workers(settings: dict, workers: list[int]) -> None:
    """The defaults are those of version 0.7.0, and a slow relay has little mail claimed for it."""
    values = {f"smtp_relay_{name}": value for name, value in settings.items()}
    relay = load_smtp_relay(SmtpRelaySettings(insecure=True, smtp_relay="127.0.0.1:25", **values))
    assert relay == SmtpRelay("127.0.0.1:25", **settings)
    sender = RelaySender(relay, "mx")
    submissions, sieve = map(sender.scale_policy, (SUBMISSION_POLICY, QueuePolicy()))
    assert [submissions.concurrency, sieve.concurrency, submissions.concurrency_max] == workers


async def test_quota_pause_doubles_until_a_success(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each quota reply doubles the pause up to its limit, and a success resets it."""
    monotonic = Mock(return_value=0)
    monkeypatch.setattr(throttle, "time", Mock(monotonic=monotonic))
    limiter = RelayThrottle(1, 0)

    async def assert_pause(pause_s: int) -> None:
        with pytest.raises(RelayBusyError):
            async with limiter.hold():
                raise RelayBusyError("quota exceeded", Throttling.QUOTA)
        monotonic.return_value += pause_s - 1
        with pytest.raises(RelayBusyError, match="quota exceeded"):
            limiter.check_not_paused()
        monotonic.return_value += 1
        limiter.check_not_paused()

    for pause_s in (5, 10, 20, 40, 60):
        await assert_pause(pause_s)
    async with limiter.hold():
        monotonic.return_value += throttle.DELAY_MAX_S
    await assert_pause(5)
