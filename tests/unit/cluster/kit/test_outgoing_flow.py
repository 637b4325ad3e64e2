"""Tests the orders of events in the kit's outgoing mail that a real cluster rarely produces."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from mailraft.cluster.errors import ClusterError
from mailraft.cluster.kit import outgoing, relay
from mailraft.cluster.kit.smtp_sink import OK, SinkMessage

MESSAGE = SinkMessage("shop@example.org", ("kim@example.net",), b"Subject: Order\r\n\r\n")


def build_entry(*, is_scheduled: bool = False) -> SimpleNamespace:
    """Return a stand-in for a listed entry of the queue."""
    ref = SimpleNamespace(account_id="shop")
    return SimpleNamespace(ref=ref, state="deferred", is_scheduled=is_scheduled)


def test_a_new_relay_defers_and_is_idle_until_it_accepts() -> None:
    """A kit that was never reset or asked for a retry already behaves as documented."""
    capturing = relay.CapturingRelay()
    assert capturing.check_recipient("kim@defer.test").startswith("450 4.2.0")
    assert capturing.is_idle
    capturing.accept(MESSAGE)
    assert not capturing.is_idle


async def test_a_full_relay_is_reported_before_the_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test that waits for a refused message learns the cause instead of a timeout."""
    monkeypatch.setattr(relay, "MESSAGES_MAX", 0)
    capturing = relay.CapturingRelay()
    capturing.accept(MESSAGE)
    with pytest.raises(ClusterError, match="the relay has refused mail"):
        await outgoing.OutgoingFlow(Mock(), capturing).list_messages(1, 1)


async def test_a_refusal_during_the_last_listing_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The refused mail has left the queue, so the list would appear to be complete."""
    monkeypatch.setattr(relay, "MESSAGES_MAX", 0)
    capturing = relay.CapturingRelay()

    async def list_queue(_client: object) -> list[object]:
        capturing.accept(MESSAGE)
        return []

    monkeypatch.setattr(outgoing, "list_queue", list_queue)
    with pytest.raises(ClusterError, match="the relay has refused mail"):
        await outgoing.OutgoingFlow(Mock(), capturing).list_messages(0, 60)


async def test_mail_during_a_listing_repeats_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The delivery of such mail can have queued a redirect that the listing has missed."""
    capturing = Mock(messages=[], is_idle=True, last_error="")
    arrivals = [MESSAGE, MESSAGE]

    async def list_queue(_client: object) -> list[object]:
        if arrivals:
            capturing.messages.append(arrivals.pop())
        return []

    monkeypatch.setattr(outgoing, "list_queue", list_queue)
    assert await outgoing.OutgoingFlow(Mock(), capturing).list_messages(0, 60) == [MESSAGE] * 2


async def test_a_retry_does_not_wait_for_scheduled_mail(monkeypatch: pytest.MonkeyPatch) -> None:
    """The relay accepts deferred mail until none is left, and then defers again."""
    capturing = relay.CapturingRelay()
    scheduled = build_entry(is_scheduled=True)
    listings = [[build_entry(), scheduled], [scheduled]]
    replies = []

    async def list_queue(_client: object) -> list[SimpleNamespace]:
        replies.append(capturing.check_recipient("kim@defer.test"))
        return listings.pop(0)

    monkeypatch.setattr(outgoing, "list_queue", list_queue)
    monkeypatch.setattr(outgoing.admin, "flush_entry", AsyncMock())
    await outgoing.OutgoingFlow(Mock(), capturing).retry_deferred()
    assert replies == [OK, OK]
    assert capturing.is_deferring


async def test_a_reset_deletes_until_the_queue_is_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry that is being transmitted survives its first deletion."""
    capturing = relay.CapturingRelay()
    capturing.messages.append(MESSAGE)
    entry = build_entry()
    delete_entry = AsyncMock()
    monkeypatch.setattr(outgoing, "list_queue", AsyncMock(side_effect=[[entry], [entry], []]))
    monkeypatch.setattr(outgoing.admin, "delete_entry", delete_entry)
    await outgoing.OutgoingFlow(Mock(), capturing).discard()
    assert delete_entry.await_count == 2
    assert capturing.messages == []
