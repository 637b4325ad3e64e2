"""Tests of the release of submissions, on a real node and a scripted relay."""

from __future__ import annotations

import asyncio
import email
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner

from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import EntryRef, now_ms
from mailraft.client import PutDocument, errors
from mailraft.cluster.cli import app
from mailraft.cluster.ops.certs import authority
from mailraft.gateway.outgoing.release_status import ReleaseStatus
from mailraft.gateway.queue import attempt, backlog, claim, runner
from mailraft.wire.server.access import Role
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import wait_until

RELAYED = "RELAYED 2.0.0"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site without gateways."""
    async with run_release_site(tmp_path) as running:
        yield running


def advance_gateway_clock(monkeypatch: pytest.MonkeyPatch, lead_ms: int) -> None:
    """Set the clock of the queue ahead of the node's."""
    for module in (attempt, claim, runner):
        monkeypatch.setattr(module, "now_ms", lambda: now_ms() + lead_ms)


async def test_all_recipients_share_one_transaction(site: ReleaseSite) -> None:
    """The mail leaves without a poll, without Bcc, and with the parameters that it needs."""
    await site.start_gateway(poll_interval_s=3_600)
    padding = (b"x" * 900 + b"\r\n") * 1_200
    rest = b"Bcc: a+b@example.com\r\n\r\n" + padding + b"a\n.\n\xc3\xbc\r\n"
    sent = await site.send("a+b@example.com", "jö@example.com", rest=rest)
    await site.wait_for_queue()
    [message] = site.relay.messages
    assert message.endswith(padding + b"a\r\n.\r\n\xc3\xbc\r\n")
    assert b"Bcc" not in message
    assert site.relay.commands[1:4] == [
        f"MAIL FROM:<{ANNA}> SIZE={len(message)} BODY=8BITMIME SMTPUTF8 RET=HDRS ENVID={sent.id}",
        "RCPT TO:<a+b@example.com> ORCPT=rfc822;a+2Bb@example.com",
        r"RCPT TO:<jö@example.com> ORCPT=utf-8;j\x{F6}@example.com",
    ]
    assert await site.read_status(sent) == [RELAYED, RELAYED]


async def test_only_deferred_recipients_are_retried(site: ReleaseSite) -> None:
    """A refusal is reported once, in the thread of the mail, even if the account is full."""
    await site.start_gateway()
    site.relay.replies = {"RCPT": ["250 ok", "452 4.2.2 full", "550 5.1.1 unknown"]}
    site.relay.gates["MAIL"] = asyncio.Event()
    sent = await site.send(CAROL, DAVE, "nobody@example.com")
    await site.client.update_account(ANNA, max_bytes=1)
    site.relay.gates["MAIL"].set()
    await site.wait_for_queue("deferred")
    assert await site.read_status(sent) == [RELAYED, "DEFERRED 4.2.2", "FAILED 5.1.1"]
    assert (await site.list_entries())[0].recipients == [DAVE]
    await site.flush()
    assert site.list_commands("RCPT")[3:] == [f"RCPT TO:<{DAVE}> ORCPT=rfc822;{DAVE}"]
    assert await site.read_status(sent) == [RELAYED, RELAYED, "FAILED 5.1.1"]
    [report] = map(email.message_from_bytes, await site.read_inbox())
    assert report["Subject"] == "Undelivered: Offer"
    assert sent.header_message_id in report["In-Reply-To"]
    [_, recipient] = report.get_payload(1).get_payload()
    assert recipient["Final-Recipient"] == "rfc822; nobody@example.com"
    assert recipient["Diagnostic-Code"] == "smtp; 550 5.1.1 unknown"


async def test_limits_of_the_relay_divide_the_recipients(site: ReleaseSite) -> None:
    """Too many recipients or refusals lead to further transactions within the same attempt."""
    await site.start_gateway()
    limits = ["250 ok", "452 4.5.3 too many", "250 ok", "552 too many"]
    site.relay.replies = {"RCPT": limits + ["550 unknown"] * 10}
    sent = await site.send(*(f"{number}@example.com" for number in range(13)))
    await site.wait_for_queue()
    assert await site.read_status(sent) == [RELAYED] * 2 + ["FAILED 5.0.0"] * 10 + [RELAYED]
    assert len(site.list_commands("MAIL")) == 4
    assert len(site.relay.messages) == 3


async def test_refusals_fail_only_whom_they_concern(site: ReleaseSite) -> None:
    """A missing extension and a refusal of the message or its sender each have their status."""
    await site.start_gateway()
    site.relay.extensions = ()
    for replies, expected in (
        ({}, RELAYED),
        ({"MAIL": ["552 5.3.4 too large"] * 2}, "FAILED 5.3.4"),  # A new session is tried too.
        ({".": ["554 5.7.1 spam"]}, "FAILED 5.7.1"),
        ({"RCPT": ["552 Mailbox full"]}, "FAILED 5.2.2"),
        ({".": ["550 User is over quota"]}, "FAILED 5.2.2"),
    ):
        site.relay.replies = replies
        sent = await site.send(CAROL, "jö@example.com")
        await site.wait_for_queue()
        assert await site.read_status(sent) == [expected, "FAILED 5.6.7"]
    assert site.relay.commands[1:3] == [f"MAIL FROM:<{ANNA}>", f"RCPT TO:<{CAROL}>"]


async def test_mail_expires_unless_the_login_is_at_fault(site: ReleaseSite) -> None:
    """Refused access raises the alert's metric, and bounces no mail of any age."""
    await site.start_gateway(age_max_s=0)
    site.relay.replies = {"MAIL": ["530 5.7.0 log in", "451 later"]}
    sent = await site.send(CAROL)
    await site.wait_for_queue("deferred")
    assert await site.read_inbox() == []
    name = "mailraft_gateway_queue_access_failures_total"
    assert site.registry.get_sample_value(name, {"kind": "submit"}) == 1
    await site.flush()
    assert await site.read_status(sent) == ["FAILED 4.4.7"]
    [report] = await site.read_inbox()
    assert b"451 later" in report


@pytest.mark.parametrize(("change", "code"), [("alias", "5.7.1"), ("payload", "5.6.0")])
async def test_mail_is_checked_at_release(site: ReleaseSite, change: str, code: str) -> None:
    """Mail is not sent after its account has lost the address, or after it was altered."""
    await site.client.set_alias("sales@example.org", [ANNA])
    await site.start_gateway()
    site.relay.replies = {"MAIL": ["451 later"]}
    sent = await site.send(CAROL, sender="sales@example.org")
    await site.wait_for_queue("deferred")
    if change == "alias":
        await site.client.set_alias("sales@example.org", [BOB])
    else:
        [entry] = await site.list_entries()
        await site.client.write_documents(ANNA, [PutDocument(entry.ref.get_chunk_name(0), b"x")])
    await site.flush()
    assert site.relay.messages == []
    assert await site.read_status(sent) == [f"FAILED {code}"]


async def test_claimed_mail_cannot_be_cancelled(site: ReleaseSite) -> None:
    """A cancellation never succeeds for mail that the relay receives."""
    await site.start_gateway()
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    with pytest.raises(errors.SubmissionStartedError):
        await site.client.cancel_submission(ANNA, sent.id)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    assert await site.read_status(sent) == [RELAYED]


async def test_scheduled_mail_needs_no_poll(site: ReleaseSite) -> None:
    """A timer releases the mail, whose lifetime starts at its scheduled time."""
    await site.start_gateway(poll_interval_s=3_600)
    site.relay.replies = {"MAIL": ["451 later"]}
    send_at = datetime.now(UTC) + timedelta(seconds=0.4)
    await site.send(CAROL, send_at=send_at)
    await site.wait_for_queue("deferred")
    [listed] = await site.list_entries()
    assert listed.entry.created_ms >= send_at.timestamp() * 1000 - 1


async def test_scheduled_mail_is_never_early(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a flush nor a fast clock releases it, and the web process can delete it."""
    advance_gateway_clock(monkeypatch, 7_200_000)
    await site.start_gateway(concurrency=1)
    scheduled = await site.send(CAROL, send_at=datetime.now(UTC) + timedelta(hours=1))
    await site.send(DAVE)  # The only worker takes this entry after the scheduled one.
    await wait_until(lambda: site.relay.messages)
    assert site.list_commands("RCPT") == [f"RCPT TO:<{DAVE}> ORCPT=rfc822;{DAVE}"]
    await site.wait_for_queue("scheduled")
    [listed] = await site.list_entries()
    assert not await admin.flush_entry(site.client, listed)
    authority.issue(site.api.certs, "pages", Role.WEB)
    assert await admin.delete_entry(site.api.connect("pages"), listed)
    assert await site.read_status(scheduled) == ["CANCELLED"]


async def test_a_fast_clock_expires_nothing(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The age of an entry follows the store's clock."""
    advance_gateway_clock(monkeypatch, 1_800_000)
    await site.start_gateway(age_max_s=900)
    site.relay.replies = {"MAIL": ["451 later"]}
    sent = await site.send(CAROL)
    await site.flush()
    assert await site.read_status(sent) == [RELAYED]


async def test_local_recipients_get_one_copy(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An attempt that ends between the delivery and its record is repeated without a duplicate."""

    async def fail(_: ReleaseStatus) -> None:
        raise TimeoutError

    await site.start_gateway(has_relay=False)
    with monkeypatch.context() as patch:
        patch.setattr(ReleaseStatus, "store_sent", fail)
        sent = await site.send(ANNA, BOB)
        await site.wait_for_queue("deferred")
    await site.flush()
    assert await site.read_status(sent) == ["DELIVERED 2.0.0"] * 2
    assert [len(await site.read_inbox(each)) for each in (ANNA, BOB)] == [1, 1]


@pytest.mark.slow
async def test_only_a_gateway_with_a_relay_takes_over(site: ReleaseSite) -> None:
    """The mail of a dead gateway waits for a gateway that can send it."""
    await site.start_gateway(claim_s=1.0)
    site.relay.gates["DATA"] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    await site.api.stop_gateway(site.api.gateways[0], 0)
    site.relay.gates["DATA"].set()
    await site.start_gateway(has_relay=False)
    await site.wait_for_queue("deferred")
    await site.start_gateway()
    await site.wait_for_queue()
    assert await site.read_status(sent) == [RELAYED]
    assert len(site.relay.messages) == 1


@pytest.mark.slow
async def test_queue_commands_know_submissions(site: ReleaseSite) -> None:
    """With real certificates, a flush retries only deferred mail, and a deletion cancels."""

    async def run(*words: str) -> str:
        options = ["--server", site.api.addresses["node"], "--certs", str(site.api.certs)]
        result = await asyncio.to_thread(CliRunner().invoke, app, ["queue", *words, *options])
        return result.output

    await site.start_gateway()
    site.relay.replies = {"MAIL": ["451 later"]}
    deferred = await site.send(CAROL)
    scheduled = await site.send(DAVE, send_at=datetime.now(UTC) + timedelta(days=1))
    await site.wait_for_queue("deferred", "scheduled")
    assert "scheduled" in await run("list")
    assert "nothing was flushed" in await run("flush", scheduled.id)
    assert "flushed 1 of 1" in await run("flush")
    await site.wait_for_queue("scheduled")
    assert "deleted 1 of 1" in await run("delete", scheduled.id)
    assert await site.read_status(deferred) == [RELAYED]
    assert await site.read_status(scheduled) == ["CANCELLED"]


async def test_accounts_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """An account that has filled the backlog neither excludes nor delays another."""
    monkeypatch.setattr(backlog, "WAITING_MAX", 3)
    waiting = backlog.EntryBacklog()
    added = [waiting.put(EntryRef(name, "", "submit", str(n))) for n, name in enumerate("aaaab")]
    assert added == [True, True, True, False, True]
    assert [(await waiting.get()).entry_id for _ in range(4)] == ["0", "4", "1", "2"]
    assert waiting.drained.is_set()
