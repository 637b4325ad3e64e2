"""Tests of scheduled and expiring submissions while the clocks of all processes jump together."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import QueueEntry
from mailraft.client import UpdateDocument
from mailraft.gateway.queue import clock_jumps
from mailraft.gateway.queue.clock_jumps import HOLD_MS, HOLD_REASON, ClockJumpGuard
from released_mail import ANNA, CAROL, DAVE, ReleaseSite, run_release_site
from waiting import wait_until

HOUR_MS = 3_600_000
NOW_MS = 1_800_000_000_000


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        yield running


def jump(monkeypatch: pytest.MonkeyPatch, days: int) -> None:
    """Move the time of day of the node, the gateway and the client."""
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + days * 24 * HOUR_MS * 1_000_000)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)


async def test_a_jump_holds_mail_until_an_operator_releases_it(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The queue and the log show the hold, and the log has the times of what follows it."""
    caplog.set_level("INFO", "mailraft.gateway.queue")
    send_at = datetime.now(UTC) + timedelta(days=2)
    scheduled = await site.send(CAROL, send_at=send_at)
    expiring = await site.send(DAVE, send_at=send_at, expire_at=send_at + timedelta(days=1))
    jump(monkeypatch, 5)

    async def is_held() -> bool:
        return [each.entry.last_error for each in await site.list_entries()] == [HOLD_REASON] * 2

    await wait_until(is_held)
    assert not site.relay.commands
    for each in await site.list_entries():
        assert await admin.flush_entry(site.client, each)
    await site.wait_for_queue()
    assert await site.read_status(scheduled) == ["RELAYED 2.0.0"]
    assert await site.read_status(expiring) == ["EXPIRED 4.4.7"]
    for submission, text in (
        (scheduled, f"scheduled={send_at:%Y-%m-%dT%H:%M}"),
        (expiring, f"expires={send_at + timedelta(days=1):%Y-%m-%dT%H:%M}"),
    ):
        held, ended = (each for each in caplog.messages if each.startswith(submission.id))
        assert "status=held" in held
        assert text in ended


async def test_a_rewind_does_not_release_scheduled_mail(site: ReleaseSite) -> None:
    """An entry whose due time was moved back gets its scheduled time again."""
    await site.send(CAROL, send_at=datetime.now(UTC) + timedelta(days=2))
    [before] = await site.list_entries()
    change = UpdateDocument(before.ref.name, due_time_ms=int(time.time() * 1000))
    await site.api.connect().write_documents(ANNA, [change])

    async def is_restored() -> bool:
        [listed] = await site.list_entries()
        return listed.etag != before.etag and listed.due_ms == before.due_ms

    await wait_until(is_restored)
    assert not site.relay.commands


@pytest.mark.parametrize(
    ("overdue_h", "attempts", "is_scheduled", "expires_in_h", "is_held"),
    [
        (2, 0, True, None, True),
        (2, 0, True, 24, True),
        (2, 3, False, -1, True),
        (0.5, 0, True, None, False),
        (2, 0, False, None, False),
        (2, 3, True, None, False),
        (2, 0, True, 0.5, False),  # The hold itself must not make mail expire.
    ],
)
def test_what_a_new_gateway_holds(overdue_h, attempts, is_scheduled, expires_in_h, is_held) -> None:
    """Only mail that would leave early or expire waits, and only for the gateway's first hour."""
    due_ms = NOW_MS - int(overdue_h * HOUR_MS)
    attributes = {"send_at_ms": str(due_ms)} if is_scheduled else {}
    if expires_in_h is not None:
        attributes["expire_at_ms"] = str(NOW_MS + int(expires_in_h * HOUR_MS))
    entry = QueueEntry(due_ms, "", attributes, attempts=attempts)
    guard = ClockJumpGuard(NOW_MS)
    assert guard.find_hold_end_ms(entry, due_ms, NOW_MS) == (NOW_MS + HOLD_MS if is_held else None)
    assert guard.find_hold_end_ms(entry, due_ms, NOW_MS + HOLD_MS) is None


def test_a_backlog_is_not_a_jump(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mail that is overdue because the relay is slow is not delayed any further."""
    monkeypatch.setattr(clock_jumps, "time", SimpleNamespace(monotonic=lambda: 0))
    guard = ClockJumpGuard(NOW_MS)
    monkeypatch.setattr(clock_jumps, "time", SimpleNamespace(monotonic=lambda: 5 * 3_600))
    guard.observe(NOW_MS + 5 * HOUR_MS)
    entry = QueueEntry(NOW_MS, "", {"send_at_ms": str(NOW_MS + 1)})
    assert guard.find_hold_end_ms(entry, NOW_MS + 1, NOW_MS + 5 * HOUR_MS) is None
    guard.observe(NOW_MS + 9 * HOUR_MS)
    assert guard.find_hold_end_ms(entry, NOW_MS + 1, NOW_MS + 9 * HOUR_MS) == NOW_MS + 10 * HOUR_MS
