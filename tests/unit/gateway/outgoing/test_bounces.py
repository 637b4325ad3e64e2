"""Tests of the delivery reports that return for submissions."""

from __future__ import annotations

import asyncio
import base64
import random
import smtplib
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE, FORWARD_ONLY_ATTRIBUTE
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.accounts.submissions.return_paths import format_return_path
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.delivery import bounces
from mailraft.gateway.delivery.bounces import BounceMatcher
from mailraft.mime.delivery_reports import parse_status_notification
from mailraft.v1 import common_pb2, rights_pb2
from mailraft.v1.document_pb2 import Document
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from returned_reports import build_complaint, build_report
from scripted_relay import wait_until
from submission_feed import read_submission_events, start_feed, summarize

RELAYED = "RELAYED 2.0.0"
FAILED = "FAILED 5.1.1"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        yield running


async def test_reports_update_their_recipient(site: ReleaseSite) -> None:
    """ENVID or the Message-ID finds the submission, and a late report changes no final status."""
    sent = await site.send(CAROL, DAVE)
    await site.wait_for_queue()
    final = [FAILED, "DELIVERED 2.0.0"]
    steps = [
        (build_report(sent.id, action="relayed"), [RELAYED, RELAYED]),
        (build_report(sent.id, action="delayed"), ["RELAYED 4.4.1", RELAYED]),
        (build_report("", message_id=sent.header_message_id), [FAILED, RELAYED]),
        (build_report(sent.id, DAVE, "delivered"), final),
        (build_report(sent.id, action="delayed"), final),
    ]
    for report, expected in steps:
        await site.client.deliver_to_addresses(report, ANNA)
        assert await site.read_status(sent) == expected
    assert len(await site.read_inbox()) == len(steps)


async def test_unrelated_reports_change_nothing(site: ReleaseSite) -> None:
    """A report needs the right ID, recipient and destination, and cannot stop queued mail."""
    await grant_send_as(site)
    site.relay.replies = {"RCPT": ["250 ok", "450 later"]}
    sent = await site.send(CAROL, DAVE)
    await site.wait_for_queue("deferred")
    for report, address in (
        (build_report("0" * 36, message_id=sent.header_message_id), ANNA),
        (build_report(sent.id, "other@example.com"), ANNA),
        (build_report(sent.id), BOB),
        (build_report(sent.id, DAVE), ANNA),
        (b"Content-Type: message/rfc822\r\n\r\n" + build_report(sent.id), ANNA),
    ):
        await site.client.deliver_to_addresses(report, address)
    await site.flush()
    assert await site.read_status(sent) == [RELAYED, RELAYED]


async def test_report_can_overtake_the_reply_of_the_relay(site: ReleaseSite) -> None:
    """The later write of the queue does not turn a bounce back into RELAYED."""
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL, DAVE)
    await wait_until(lambda: site.relay.waiting)
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    assert await site.read_status(sent) == [FAILED, RELAYED]
    assert len(await site.read_inbox()) == 1


async def grant_send_as(site: ReleaseSite) -> None:
    """Allow Anna to send from the addresses of Bob."""
    anna = await site.client.get_account(ANNA)
    grantee = common_pb2.Grantee(
        kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=ANNA, incarnation=anna.incarnation
    )
    await site.client.set_rights(
        BOB, [rights_pb2.Grant(grantee=grantee, rights="lr", send_as=True)]
    )


async def test_simultaneous_bounces_do_not_conflict(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each bounce of a submission costs a gateway one write of the record."""
    addresses = [f"user{number}@example.com" for number in range(5)]
    sent = await site.send(*addresses)
    await site.wait_for_queue()
    write = Mock(wraps=bounces.write_once)
    monkeypatch.setattr(bounces, "write_once", write)
    reports = [build_report(sent.id, each) for each in addresses]
    await asyncio.gather(*(site.client.deliver_to_addresses(each, ANNA) for each in reports))
    assert await site.read_status(sent) == [FAILED] * len(addresses)
    assert write.call_count == len(addresses)


async def test_a_presumed_bounce_is_not_discarded(site: ReleaseSite) -> None:
    """The postmaster may be a person, whose message must not be lost."""
    sent = await site.send(CAROL, skip_sent_copy=True)
    await site.wait_for_queue()
    header = b"From: postmaster@example.com\r\nSubject: Delivery failure\r\n"
    bounce = header + build_report(sent.id).replace(b"Multipart/Report", b"multipart/mixed")
    await site.client.deliver_to_addresses(bounce, ANNA)
    assert await site.read_status(sent) == [FAILED]
    assert len(await site.read_inbox()) == 1


async def test_report_finds_the_delegate_of_an_alias(site: ReleaseSite) -> None:
    """The status changes although another account receives the report, and discards it."""
    await grant_send_as(site)
    await site.client.set_alias("help@example.org", [BOB])
    await AccountScripts(site.client, BOB).put("main", b"discard;", activate=True)
    sent = await site.send(CAROL, sender="help@example.org")
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report(sent.id), "help@example.org")
    assert await site.read_status(sent) == [FAILED]
    assert await site.read_inbox(BOB) == []


async def test_report_finds_the_delegate_of_an_account(site: ReleaseSite) -> None:
    """The receiving account has no submissions, so only its grant leads to the record."""
    await grant_send_as(site)
    sent = await site.send(CAROL, sender=BOB)
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report(sent.id), BOB)
    assert await site.read_status(sent) == [FAILED]


async def test_report_that_the_sender_forwards(site: ReleaseSite) -> None:
    """The status changes although only an account without submissions stores the report."""
    sent = await site.send(CAROL)
    await site.wait_for_queue()
    forwarding = {FORWARD_ATTRIBUTE: BOB, FORWARD_ONLY_ATTRIBUTE: "true"}
    await site.client.update_account(ANNA, attributes=forwarding)
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    assert await site.read_inbox(ANNA) == []
    assert await site.read_status(sent) == [FAILED]


@pytest.mark.slow
async def test_report_follows_a_rename(site: ReleaseSite) -> None:
    """A report to the former address updates the record in the renamed account."""
    sent = await site.send(CAROL)
    await site.wait_for_queue()
    await rename_account(site.client, ANNA, "anne@example.org", domains=["example.org"])
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    assert await site.read_status(sent, "anne@example.org") == [FAILED]


async def test_a_failed_update_defers_only_reports(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry stores the status and no second copy, and other mail is never examined."""

    async def fail(*_: object, **__: object) -> None:
        raise errors.UnavailableError("no leader")

    sent = await site.send(CAROL)
    await site.wait_for_queue()
    deliver = site.client.deliver_to_addresses
    request_id = request_ids.next()
    with monkeypatch.context() as patch:
        patch.setattr(BounceMatcher, "apply", fail)
        [deferred] = await deliver(build_report(sent.id), ANNA, request_id=request_id)
        [ordinary] = await deliver(b"Subject: Hello\r\n\r\n", BOB)
    assert "4.3.0" in str(deferred)
    assert "4.3.0" not in str(ordinary)
    await deliver(build_report(sent.id), ANNA, request_id=request_id)
    assert await site.read_status(sent) == [FAILED]
    assert len(await site.read_inbox()) == 1


def build_text_bounce(recipient: str, message_id: str, author: str = "MAILER-DAEMON@x") -> bytes:
    """Return a bounce that has only an explanation and the returned header."""
    return (
        f"From: {author}\r\n\r\nYour mail could not be delivered.\r\n\r\n<{recipient}>: "
        f"552 5.2.2 no space\r\n\r\nMessage-ID: <{message_id}>\r\nTo: {CAROL}, {DAVE}\r\n"
    ).encode()


def deliver_with_null_sender(address: str, raw: bytes) -> None:
    """Deliver a message to Anna over LMTP."""
    host, _, port = address.rpartition(":")
    with smtplib.LMTP(host, int(port), local_hostname="mx", timeout=120) as connection:
        connection.sendmail("", [ANNA], raw)


async def read_complaints(site: ReleaseSite, submission_id: str) -> list[bool]:
    """Return whether the submission has a complaint, followed by the same for each recipient."""
    current = await site.client.get_submission(ANNA, submission_id)
    return [each.complaint_time_ms > 0 for each in (current, *current.recipients)]


async def test_bounce_in_text_marks_only_its_recipient(site: ReleaseSite) -> None:
    """A person's copy of the text changes nothing, and a full mailbox is a temporary failure."""
    sent = await site.send(CAROL, DAVE)
    await site.wait_for_queue()
    deliver = site.client.deliver_to_addresses
    await deliver(build_text_bounce(CAROL, sent.header_message_id, author=BOB), ANNA)
    await deliver(build_text_bounce("other@example.com", sent.header_message_id), ANNA)
    assert await site.read_status(sent) == [RELAYED, RELAYED]
    # Over LMTP, the null sender suffices to identify a mail system.
    bounce = build_text_bounce(DAVE, sent.header_message_id, author="no-reply@example.com")
    await asyncio.to_thread(deliver_with_null_sender, site.api.addresses["lmtp"], bounce)
    assert await site.read_status(sent) == [RELAYED, "FAILED 5.2.2"]
    await deliver(build_report(sent.id), ANNA)
    current = await site.client.get_submission(ANNA, sent.id)
    assert [each.permanent_failure for each in current.recipients] == [True, False]


async def test_reports_find_their_batch(site: ReleaseSite) -> None:
    """Of the submissions with one Message-ID, only the one with the named recipient changes."""
    rest = b"Message-ID: <news@example.org>\r\n\r\nHello\r\n"
    first = await site.send(CAROL, rest=rest)
    last = await site.send(DAVE, rest=rest)
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report("", message_id="news@example.org"), ANNA)
    assert await site.read_status(first) == [FAILED]
    assert await site.read_status(last) == [RELAYED]
    await site.client.deliver_to_addresses(build_complaint("news@example.org"), ANNA)
    assert await read_complaints(site, last.id) == [False, False]


async def test_complaints_are_recorded(site: ReleaseSite) -> None:
    """A concealed recipient is known only if there is no other, and a bounce keeps the mark."""
    single = await site.send(CAROL)
    several = await site.send(CAROL, DAVE)
    await site.wait_for_queue()
    deliver = site.client.deliver_to_addresses
    await deliver(build_complaint(single.header_message_id), ANNA)
    assert await read_complaints(site, single.id) == [True, True]
    await deliver(build_complaint(several.header_message_id), ANNA)
    assert await read_complaints(site, several.id) == [True, False, False]
    await deliver(build_complaint(several.header_message_id, DAVE), ANNA)
    assert await site.read_status(several) == [RELAYED, RELAYED]
    await deliver(build_report(several.id, DAVE), ANNA)
    assert await read_complaints(site, several.id) == [True, False, True]


@pytest.mark.parametrize(
    ("reply", "status"), [("250 2.0.0 ok", RELAYED), ("450 4.3.0 later", "FAILED 5.7.1")]
)
async def test_complaint_can_overtake_the_reply_of_the_relay(
    site: ReleaseSite, reply: str, status: str
) -> None:
    """The complaint survives each later result, and the suppression list prevents a retry."""
    await site.client.update_suppression_list(ANNA, enabled=True)
    cursor = await start_feed(site.client)
    site.relay.replies = {".": [reply]}
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    await site.client.deliver_to_addresses(build_complaint(sent.header_message_id), ANNA)
    site.relay.gates["."].set()
    if reply.startswith("4"):
        await site.wait_for_queue("deferred")
        await site.flush()
    await site.wait_for_queue()
    assert await site.read_status(sent) == [status]
    assert await read_complaints(site, sent.id) == [True, True]
    assert [each.email async for each in site.client.list_suppressions(ANNA)] == [CAROL]
    events = summarize(await read_submission_events(site.client, cursor))
    assert [each for each in events if each.startswith("COMPLAINT")] == ["COMPLAINT carol"]


@pytest.mark.parametrize("order", [1, -1], ids=["bounce first", "complaint first"])
async def test_early_reports_keep_each_other(site: ReleaseSite, order: int) -> None:
    """A bounce and a complaint that both overtake the reply change only their own recipient."""
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL, DAVE)
    await wait_until(lambda: site.relay.waiting)
    reports = [build_report(sent.id), build_complaint(sent.header_message_id, CAROL)]
    for report in reports[::order]:
        await site.client.deliver_to_addresses(report, ANNA)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    assert await site.read_status(sent) == [FAILED, RELAYED]
    assert await read_complaints(site, sent.id) == [True, True, False]


async def test_complaint_about_unsent_mail_is_ignored(site: ReleaseSite) -> None:
    """Nobody can have received mail that waits in the queue after a refusal."""
    site.relay.replies = {"RCPT": ["450 later"]}
    sent = await site.send(CAROL)
    await site.wait_for_queue("deferred")
    await site.client.deliver_to_addresses(build_complaint(sent.header_message_id), ANNA)
    assert await read_complaints(site, sent.id) == [False, False]


def test_a_final_status_keeps_an_early_complaint() -> None:
    """The feed has already reported the complaint, so a cancellation must not remove it."""
    recipient = RecipientRecord(CAROL, complaint_ms=7)
    record = SubmissionRecord(submission_id="0" * 36, sender=ANNA, recipients=(recipient,))
    marked = Document(content=records.build_put(record).content, expire_time_ms=1)
    for cancelled in (record.finish(RecipientState.CANCELLED), records.decode_record(marked)):
        [status] = cancelled.recipients
        assert (status.state, status.complaint_ms) == (RecipientState.CANCELLED, 7)


async def test_return_path_identifies_the_submission(tmp_path: Path) -> None:
    """With VERP, a bounce needs no known Message-ID. A sender's own extension is kept."""
    async with run_release_site(tmp_path) as site:
        await site.start_gateway(verp=True)
        sent = await site.send(CAROL)
        await site.wait_for_queue()
        extended = f"anna+{'a' * 36}@example.org"
        own = await site.send(CAROL, mail_from=extended)
        await site.wait_for_queue()
        return_path = f"anna+{sent.id}@example.org"
        senders = [each.split()[1] for each in site.list_commands("MAIL")]
        assert senders == [f"FROM:<{return_path}>", f"FROM:<{extended}>"]
        deliver = site.client.deliver_to_addresses
        await deliver(build_report("", message_id="replaced@relay.example"), return_path)
        await deliver(build_report("", message_id=own.header_message_id), extended)
        assert await site.read_status(sent) == [FAILED]
        assert await site.read_status(own) == [FAILED]
        assert len(await site.read_inbox()) == 2


@pytest.mark.parametrize(
    ("sender", "characters", "expected"),
    [
        ("a" * 27 + "@x", "-+", "a" * 27 + "-" + "0" * 36 + "@x"),
        ("a" * 28 + "@x", "+", "a" * 28 + "@x"),
        ('"a b"@x', "+", '"a b"@x'),
        ("a@x", "", "a@x"),
    ],
)
def test_return_path_stays_a_valid_address(sender: str, characters: str, expected: str) -> None:
    """The ID is added only if the result is short enough and leads back to the sender."""
    record = SubmissionRecord(submission_id="0" * 36, sender=sender, recipients=())
    assert format_return_path(record, RecipientDelimiter(characters)) == expected


async def test_error_of_the_parser_fails_no_delivery(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The message is stored, and the error is logged."""
    sent = await site.send(CAROL)
    await site.wait_for_queue()
    monkeypatch.setattr(bounces, "parse_status_notification", Mock(side_effect=RecursionError))
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    assert len(await site.read_inbox()) == 1
    assert "could not be parsed" in caplog.text


@pytest.mark.parametrize("address", ["jö@example.com", r"<j\x{F6}@example.com>"])
@pytest.mark.parametrize("encoding", [b"8bit", b"base64"])
def test_international_reports_are_parsed(address: str, encoding: bytes) -> None:
    """Both forms of an address are read, in any transfer encoding (RFC 6533)."""
    status = (
        f"Reporting-MTA: dns; x\n\nFinal-Recipient: utf-8; {address}\nAction: Failed\n".encode()
    )
    if encoding == b"base64":
        status = base64.encodebytes(status)
    report = parse_status_notification(
        b"Content-Type: multipart/report; boundary=b\n\n--b\n"
        b"Content-Type: message/global-delivery-status\nContent-Transfer-Encoding: %b\n\n%b\n--b\n"
        b"Content-Type: message/global\n\nMessage-Id:\n <1@x>\n\nMessage-Id: <2@x>"
        % (encoding, status)
    )
    assert report == ("", "<1@x>", [("", "jö@example.com", "failed", "", "", False)], False, False)


def test_damaged_reports_raise_no_error() -> None:
    """A report is delivered whatever it contains, so the parser accepts any bytes."""
    rng = random.Random(0)
    insertions = [b"\xff", b"\0", b"\r", b"\n\n", b'"', b"*", b"*0*", b";", b"'", b"\n--b/1\n"]
    parsed = 0
    for _ in range(500):
        raw = bytearray(build_report("1"))
        for _ in range(4):
            offset = rng.randrange(len(raw))
            raw[offset:offset] = rng.choice(insertions)
        parsed += parse_status_notification(bytes(raw)) is not None
    assert 0 < parsed < 500
