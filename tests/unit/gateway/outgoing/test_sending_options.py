"""Tests expiry, late cancellation and mail without a copy, on a gateway and a scripted relay."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.submissions import acceptance
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.outgoing import throttle, transmission
from mailraft.gateway.queue import claim
from mailraft.gateway.sessions import service as sessions
from mailraft.router.server import gateway_directory
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire import feature_levels, submissions
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from returned_reports import build_complaint, build_report
from scripted_relay import wait_until

RELAYED = "RELAYED 2.0.0"
EXPIRED = "EXPIRED 4.4.7"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        yield running


def compute_time(**delay: float) -> datetime:
    """Return the time after a delay."""
    return datetime.now(UTC) + timedelta(**delay)


async def count_messages(site: ReleaseSite, account_id: str = ANNA) -> int:
    """Return the number of messages that count towards the quota of an account."""
    return (await site.client.get_account(account_id)).usage.messages


@pytest.mark.parametrize("lead_ms", [-7_200_000, 0, 7_200_000])
async def test_the_clock_of_the_store_decides_the_expiry(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch, lead_ms: int
) -> None:
    """A gateway with a wrong clock neither sends mail late nor gives it up early."""
    monkeypatch.setattr(claim, "now_ms", lambda: now_ms() + lead_ms)
    await site.client.update_suppression_list(ANNA, enabled=True)
    expired = await site.send(CAROL, expire_at=compute_time(seconds=-1))
    current = await site.send(DAVE, expire_at=compute_time(hours=1))
    await site.wait_for_queue()
    assert (await site.read_status(expired), await site.read_status(current)) == (
        [EXPIRED],
        [RELAYED],
    )
    assert len(site.list_commands("MAIL")) == 1
    [report] = await site.read_inbox()
    assert b"the expiry time has passed" in report
    assert (await site.client.get_suppression_list(ANNA)).size == 0


async def test_deferred_mail_is_due_at_its_expiry(site: ReleaseSite) -> None:
    """The backoff of an hour does not delay the status."""
    site.relay.replies = {"MAIL": ["451 later"]}
    sent = await site.send(CAROL, expire_at=compute_time(minutes=10))
    await site.wait_for_queue("deferred")
    [entry] = await site.list_entries()
    assert sent.expire_time_ms <= entry.due_ms < sent.expire_time_ms + 60_000


async def test_mail_expires_during_a_slow_transaction(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway does not end the data, so the relay drops the message."""
    site.relay.gates["DATA"] = asyncio.Event()
    sent = await site.send(CAROL, expire_at=compute_time(minutes=10))
    await wait_until(lambda: site.relay.waiting)
    later_s = transmission.time.monotonic() + 601
    monkeypatch.setattr(transmission, "time", SimpleNamespace(monotonic=lambda: later_s))
    site.relay.gates["DATA"].set()
    await site.wait_for_queue()
    assert (await site.read_status(sent), site.relay.messages) == ([EXPIRED], [])


async def test_mail_expires_while_it_waits_for_the_relay(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway starts no transaction, which it would have to abort with its connection."""

    async def wait_too_long(_: throttle.RelayThrottle) -> None:
        later_s = transmission.time.monotonic() + 601
        monkeypatch.setattr(transmission, "time", SimpleNamespace(monotonic=lambda: later_s))

    monkeypatch.setattr(throttle.RelayThrottle, "_wait", wait_too_long)
    sent = await site.send(CAROL, expire_at=compute_time(minutes=10))
    await site.wait_for_queue()
    assert (await site.read_status(sent), site.relay.commands) == ([EXPIRED], [])


async def test_deferred_recipients_can_be_cancelled(site: ReleaseSite) -> None:
    """That needs the option, keeps the Sent copy, and can be repeated, also concurrently."""
    site.relay.replies = {"RCPT": ["250 ok", "450 later"]}
    sent = await site.send(CAROL, DAVE)
    await site.wait_for_queue("deferred")
    cancel = site.client.cancel_submission
    with pytest.raises(errors.SubmissionStartedError):
        await cancel(ANNA, sent.id)
    results = await asyncio.gather(*(cancel(ANNA, sent.id, include_deferred=True) for _ in "ab"))
    assert [each.message_id for each in results] == [sent.message_id] * 2
    assert await site.read_status(sent) == [RELAYED, "CANCELLED"]
    assert [each async for each in site.client.list_documents(ANNA, "queue/")] == []


async def test_mail_in_transit_cannot_be_cancelled(site: ReleaseSite) -> None:
    """Even with the option, a cancellation never succeeds for mail that the relay receives."""
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    with pytest.raises(errors.SubmissionStartedError, match="in progress"):
        await site.client.cancel_submission(ANNA, sent.id, include_deferred=True)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    with pytest.raises(errors.SubmissionStartedError):
        await site.client.cancel_submission(ANNA, sent.id, include_deferred=True)
    assert await site.read_status(sent) == [RELAYED]


@pytest.mark.parametrize("max_bytes", [0, 1])
async def test_mail_without_a_copy_uses_no_quota(site: ReleaseSite, max_bytes: int) -> None:
    """Refusals, expiries, bounces and complaints change the status, and store no message."""
    await site.client.update_account(ANNA, max_bytes=max_bytes)
    site.relay.replies = {"RCPT": ["550 5.1.1 unknown"]}
    options = {"skip_sent_copy": True, "request_id": request_ids.next()}
    sent = await site.send(CAROL, DAVE, **options)
    expired = await site.send(CAROL, skip_sent_copy=True, expire_at=compute_time(seconds=-1))
    await site.wait_for_queue()
    bounce = build_report("", DAVE, message_id=sent.header_message_id)
    for report in (build_complaint(sent.header_message_id), bounce, bounce):
        await site.client.deliver_to_addresses(report, ANNA)
    repeated = await site.send(CAROL, DAVE, **options)
    assert (repeated.id, repeated.message_id, len(site.relay.messages)) == (sent.id, "", 1)
    assert repeated.complaint_time_ms
    assert await site.read_status(sent) == ["FAILED 5.1.1"] * 2
    assert await site.read_status(expired) == [EXPIRED]
    assert await count_messages(site) == 0


async def test_only_recorded_reports_are_discarded(site: ReleaseSite) -> None:
    """A failure that the status lacks is stored, and another account keeps its own copy."""
    sent = await site.send(CAROL, skip_sent_copy=True)
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report(sent.id, DAVE), ANNA)
    await site.client.deliver_to_addresses(build_report(sent.id), [ANNA, BOB])
    assert [await count_messages(site, each) for each in (ANNA, BOB)] == [1, 1]
    assert await site.read_status(sent) == ["FAILED 5.1.1"]


async def test_the_options_survive_a_rename(site: ReleaseSite) -> None:
    """A reply without a copy marks its original, and its cancellation stores no draft."""
    await site.client.deliver_to_addresses(f"From: {CAROL}\r\n\r\nHi\r\n".encode(), ANNA)
    [original] = (await site.client.list_messages(ANNA, "INBOX")).messages
    times = {"send_at": compute_time(hours=1), "expire_at": compute_time(hours=2)}
    sent = await site.client.send(ANNA, reply=original.id, skip_sent_copy=True, **times)
    assert "$answered" in (await site.client.get_message(ANNA, original.id)).keywords
    await rename_account(site.client, ANNA, "amy@example.org")
    cancelled = await site.client.cancel_submission("amy@example.org", sent.id)
    assert (cancelled.expire_time_ms, cancelled.skip_sent_copy) == (sent.expire_time_ms, True)
    assert await count_messages(site, "amy@example.org") == 1


async def test_contradictory_options_are_refused(site: ReleaseSite) -> None:
    """A time in seconds would otherwise expire all mail, and a draft would stay."""
    draft_id = await site.client.save_draft(ANNA, to=CAROL)
    cases: list[dict[str, Any]] = [
        {"to": CAROL, "expire_at": datetime.fromtimestamp(now_ms() / 1_000_000, UTC)},
        {"to": CAROL, "expire_at": compute_time(hours=1), "send_at": compute_time(hours=2)},
        {"to": CAROL, "skip_sent_copy": True, "replace_draft_id": draft_id},
        {"draft_id": draft_id, "skip_sent_copy": True},
    ]
    for options in cases:
        with pytest.raises(errors.BadFieldError):
            await site.client.send(ANNA, **options)
    assert await site.list_entries() == []


@pytest.mark.parametrize(
    ("message", "level"),
    [
        (pb.SendMessageRequest(send_time_ms=1), 6),
        (pb.SendMessageRequest(expire_time_ms=1), 7),
        (pb.SendMessageRequest(skip_sent_copy=True), 7),
        (pb.CancelSubmissionRequest(), 6),
        (pb.CancelSubmissionRequest(include_deferred=True), 7),
        (pb.UpdateSuppressionListRequest(), 7),
    ],
    ids=["schedule", "expire", "skip", "cancel", "cancel-deferred", "suppress"],
)
def test_only_the_new_options_need_level_7(message: Any, level: int) -> None:
    """The calls of 0.7.0 keep working during an upgrade."""
    assert submissions.get_required_level(message) == level


async def test_the_options_wait_for_the_level_of_the_cluster(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server refuses them, so the check also protects callers with plain stubs."""
    monkeypatch.setattr(feature_levels, "SENDING_OPTIONS", feature_levels.LEVEL + 1)
    with pytest.raises(errors.FeatureNotEnabledError, match="upgrade finalize"):
        await site.client.update_suppression_list(ANNA, enabled=True)


@pytest.mark.slow
async def test_the_options_wait_for_the_last_old_gateway(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That gateway could transmit the mail, whichever server accepts it."""
    monkeypatch.setattr(gateway_directory, "REFRESH_INTERVAL_S", 0)
    monkeypatch.setattr(gateway_directory, "LEVEL_REFRESH_INTERVAL_S", 0)
    with monkeypatch.context() as patch:
        patch.setattr(sessions, "feature_levels", SimpleNamespace(LEVEL=0))
        old = await site.api.start_gateway()
    for client in (site.client, site.api.connect(), site.api.connect(via="router")):
        with pytest.raises(errors.FeatureNotEnabledError, match="upgrade every gateway"):
            await client.send(ANNA, to=CAROL, skip_sent_copy=True)
    await site.send(CAROL)
    await site.api.stop_gateway(old)
    assert (await site.send(CAROL, skip_sent_copy=True)).skip_sent_copy


async def test_the_client_notices_ignored_options(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that reaches an old gateway directly has passed no check."""
    monkeypatch.setattr(
        acceptance, "_check_request", lambda each: each.ClearField("expire_time_ms")
    )
    with pytest.raises(errors.FeatureNotEnabledError, match="has ignored"):
        await site.send(CAROL, expire_at=compute_time(hours=1))
