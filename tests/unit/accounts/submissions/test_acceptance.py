"""Tests that a request gives one Sent copy and one queue entry, and that it can be cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from mailraft.accounts.queue.entries import QueueEntry, now_ms
from mailraft.accounts.submissions import acceptance, cancellation, history, limits, records
from mailraft.accounts.submissions import access as access_module
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.counting import SendingCounter
from mailraft.client import Consistency, DeleteDocument, PutDocument, SendingState, errors
from mailraft.client.ids import request_ids
from mailraft.internal.v1 import command_pb2
from mailraft.mime.compose.header import format_date
from mailraft.node.engine.admission import adds_data
from mailraft.v1.account_pb2 import GetAccountRequest
from mailraft.v1.cluster_pb2 import LevelPolicy
from mailraft.v1.common_pb2 import ACK_LEVEL_QUORUM, LEVEL_MET_YES, WriteOptions
from mailraft.v1.document_pb2 import Document
from native_comparison import lower_limit
from sending_site import ANN, FIELDS, RAW, TOMORROW_MS, SendingSite, build_request, list_states

QUESTION = b"From: zoe@remote.test\r\nMessage-ID: <q@remote.test>\r\nSubject: Help\r\n\r\nHow?\r\n"
LARGE = RAW + b"0123456789\n" * 100_000


async def test_only_the_sent_copy_has_bcc(site: SendingSite) -> None:
    """The copy is seen, and goes to an existing mailbox that has a customary name."""
    mailbox = await site.client.create_mailbox(ANN, "Sent Items")
    sent = await site.send()
    [copy] = (await site.client.list_messages(ANN, mailbox.id)).messages
    assert (copy.id, copy.keywords) == (sent.message_id, ["$seen"])
    assert [each.email for each in sent.recipients] == ["zoe@remote.test", "hidden@remote.test"]
    before, after = (await site.client.fetch_body(ANN, copy.id)).split(
        b"Bcc: hidden@remote.test\r\n"
    )
    end_of_header = f"\r\nReferences: <{sent.header_message_id}>\r\n\r\n".encode()
    assert await site.read_payload(sent) == (before + after).replace(b"\r\n\r\n", end_of_header, 1)
    assert await site.get(message_id=copy.id) == sent


async def test_a_created_mailbox_is_subscribed(site: SendingSite) -> None:
    """Many IMAP clients show only subscribed mailboxes."""
    await site.save_draft(fields=FIELDS)
    assert (await site.client.find_mailbox(ANN, "Drafts")).subscribed


async def test_retries_are_accepted_once(site: SendingSite) -> None:
    """Concurrent and late retries get the same submission, and other content is refused."""
    values = {"request_id": request_ids.next(), "draft_id": await site.save_draft()}
    await limits.set_limits(site.client, ANN, {"per_hour": 1})
    results = await asyncio.gather(*(site.send(**values) for _ in range(4)))
    assert results == [results[0]] * 4
    assert await site.count() == (1, 1)
    await site.client.expunge_messages(ANN, [results[0].message_id])
    await site.client.write_documents(ANN, [DeleteDocument(f"queue/submit/{results[0].id}")])
    late = await site.send(**values)
    assert (late.id, late.message_id, list_states(late)) == (results[0].id, "", ["UNKNOWN"])
    with pytest.raises(errors.RequestIdReusedError):
        await site.send(**values, rcpt_to=["other@remote.test"])
    assert await site.count() == (0, 0)


async def test_a_late_attempt_leaves_a_large_payload_alone(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An attempt with another Date cannot replace the chunks that another has committed."""
    values = {"request_id": request_ids.next(), "raw": LARGE}
    prepare_entry = acceptance.prepare_entry
    payloads = []

    async def overtake(*arguments: Any) -> Any:
        monkeypatch.undo()
        payloads.append(await site.read_payload(await site.send(**values)))
        return await prepare_entry(*arguments)

    monkeypatch.setattr(acceptance, "prepare_entry", overtake)
    monkeypatch.setattr(acceptance, "now_ms", lambda: now_ms() + 3_600_000)
    assert [await site.read_payload(await site.send(**values))] == payloads
    assert payloads[0].count(b"0123456789\r\n") == 100_000
    assert await site.count() == (1, 1)


async def test_two_callers_cannot_send_one_draft(site: SendingSite) -> None:
    """The draft does not count toward the quota of its Sent copy, and other mail is no draft."""
    draft_id = await site.save_draft()
    results = await asyncio.gather(
        *(site.send(draft_id=draft_id) for _ in range(3)), return_exceptions=True
    )
    assert sum(isinstance(each, errors.MessageNotFoundError) for each in results) == 2
    await site.client.update_account(ANN, max_messages=2)
    sent = await site.send(draft_id=await site.save_draft())
    with pytest.raises(errors.OverQuotaError):
        await site.send()
    for call in (site.send, site.save_draft):
        with pytest.raises(errors.BadFieldError, match="draft"):
            await call(replace_draft_id=sent.message_id)
    assert await site.count() == (2, 2)


async def test_replacing_a_draft_can_be_retried(site: SendingSite) -> None:
    """This holds even if the new draft takes an attachment from the one that it replaces."""
    first = await site.save_draft(fields={**FIELDS, "attachments": [{"data": b"x"}]})
    previous = first
    for fields in ({"attachments": [{"part": {"message_id": first, "part_id": "2"}}]}, FIELDS):
        values = {"request_id": request_ids.next(), "replace_draft_id": previous, "fields": fields}
        previous = await site.save_draft(**values)
        assert await site.save_draft(**values) == previous
    with pytest.raises(errors.MessageNotFoundError):
        await site.save_draft(replace_draft_id=first)
    assert await site.count() == (1, 0)


async def test_cancelling_gives_a_draft_back(site: SendingSite) -> None:
    """The original is marked only while its answer stands, and Date follows the schedule."""
    [question] = await site.client.append(ANN, [QUESTION])
    original = {"message_id": question.message_id}

    async def read_keywords() -> list[str]:
        return list((await site.client.get_message(ANN, question.message_id)).keywords)

    values = {
        "request_id": request_ids.next(),
        "fields": {"reply": original},
        "send_time_ms": TOMORROW_MS,
    }
    sent = await site.send(**values)
    date = format_date(TOMORROW_MS / 1000).encode()
    assert date in await site.read_payload(sent)
    assert [each.due_time_ms for each in await site.list_queue()] == [TOMORROW_MS]
    assert (sent.thread_id, await read_keywords()) == (question.thread_id, ["$answered"])
    cancelled = await site.cancel(sent.id)
    assert list_states(cancelled) == ["CANCELLED"]
    assert await site.cancel(sent.id) == await site.send(**values) == cancelled
    assert (await site.count(), await read_keywords()) == ((2, 0), [])
    assert date not in await site.read_payload(await site.send(draft_id=cancelled.message_id))
    await site.send(draft_id=await site.save_draft(fields={**FIELDS, "forward": original}))
    assert await read_keywords() == ["$answered", "$forwarded"]
    assert await site.list_ids(states=[SendingState.CANCELLED]) == [sent.id]


async def test_a_claim_defeats_a_cancellation(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A claim between the read and the write of a cancellation makes that fail."""
    sent = await site.send()
    [document] = await site.list_queue()
    claimed = replace(QueueEntry.decode(document.content), claim="other", attempts=1)

    async def claim_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        await site.client.write_documents(ANN, [PutDocument(document.name, claimed.encode())])
        return await cancellation.find_copy(*arguments)

    monkeypatch.setattr(cancellation, "find_copy", claim_first)
    with pytest.raises(errors.SubmissionStartedError):
        await site.cancel(sent.id)
    assert await site.get(submission_id=sent.id) == sent


async def test_limits_are_exact_with_two_gateways(site: SendingSite) -> None:
    """Concurrent submissions fail only because of the limit."""
    await limits.set_limits(site.client, ANN, {"per_day": 17})
    sends = (each.send(build_request()) for each in [site.make_gateway(), site.make_gateway()] * 5)
    results = await asyncio.gather(*sends, return_exceptions=True)
    assert sum(isinstance(each, errors.RateLimitedError) for each in results) == 2
    assert await site.count() == (8, 8)


async def test_refused_submissions_are_not_counted(site: SendingSite) -> None:
    """One write counts a whole burst, and the submissions that then fail are subtracted."""
    access = await AccountAccess.open(site.client, ANN, WriteOptions())
    counter = SendingCounter()

    async def write(counts: Sequence[PutDocument]) -> None:
        if not counts:
            raise errors.OverQuotaError
        await site.client.write_documents(ANN, counts)

    async def commit() -> None:
        record = records.SubmissionRecord(
            submission_id=records.derive_submission_id(request_ids.next()),
            sender=ANN,
            recipients=(records.RecipientRecord(ANN),),
        )
        await counter.commit(access, record, write)

    results = await asyncio.gather(*(commit() for _ in range(4)), return_exceptions=True)
    assert sum(isinstance(each, errors.OverQuotaError) for each in results) == 3
    [document] = (await site.client.get_documents(ANN, [limits.USAGE_DOCUMENT])).values()
    assert limits.SendingUsage(document, now_ms()).count(limits.DAY_MS) == 1


def test_the_error_says_when_a_retry_succeeds() -> None:
    """Counts leave their window, and those of a clock that was far ahead are ignored."""
    start_ms = 100 * limits.DAY_MS
    allowed = limits.SendingLimits(per_day=50).resolve(LevelPolicy(send_recipients_per_hour=10))
    document = Document(content=limits.SendingUsage(None, start_ms).build_put(8).content)
    with pytest.raises(errors.RateLimitedError, match="10 recipients per hour") as caught:
        limits.SendingUsage(document, start_ms + 1_000).check(allowed, 3)
    assert caught.value.retry_after_ms == limits.HOUR_MS - 1_000
    limits.SendingUsage(document, start_ms + limits.HOUR_MS).check(allowed, 10)
    limits.SendingUsage(document, limits.DAY_MS).check(allowed, 10)
    with pytest.raises(errors.LimitReachedError):
        limits.SendingUsage(None, start_ms).check(allowed, 11)


async def test_a_full_collection_drops_finished_records(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pending record stays, and the request of a dropped record is not accepted again."""
    lower_limit(monkeypatch, "DOCUMENTS_PER_COLLECTION_MAX", 4)
    monkeypatch.setattr(history, "REMOVED_RECORDS_MAX", 1)
    requests = [
        (now_ms() - age_ms).to_bytes(6) + request_ids.next()[6:] for age_ms in range(5, 0, -1)
    ]
    ids = []
    for request_id in requests:
        ids.append((await site.send(request_id=request_id)).id)
        if len(ids) > 1:
            await site.cancel(ids[-1])
    assert await site.list_ids() == [ids[4], ids[3], ids[2], ids[0]]
    with pytest.raises(errors.RequestIdTooOldError):
        await site.send(request_id=requests[1])


async def test_without_a_relay_only_local_recipients_are_queued(site: SendingSite) -> None:
    """An account without a domain does not get the mail for a stranger with its name."""
    await site.client.create_account("zoe")
    await site.client.create_account("eva@other.test")
    gateway = site.make_gateway(has_relay=False)
    with pytest.raises(errors.RelayNotConfiguredError, match="smtp_relay"):
        await gateway.send(build_request())
    response = await gateway.send(
        build_request(rcpt_to=["zoe", "eva@other.test", "zoe@remote.test"])
    )
    assert list_states(response.submission) == ["QUEUED", "QUEUED", "FAILED"]
    assert "smtp_relay" in response.submission.recipients[2].detail


async def test_bad_input_names_its_cause(site: SendingSite) -> None:
    """Nothing is stored for a request that is refused."""
    cases: dict[str, dict[str, Any]] = {
        "UUIDv7": {"request_id": b"1"},
        "clock": {"request_id": TOMORROW_MS.to_bytes(6) + request_ids.next()[6:]},
        "empty": {"raw": b""},
        "seconds": {"send_time_ms": TOMORROW_MS // 1000},
        "366 days": {"send_time_ms": TOMORROW_MS * 1000},
        "recipients": {"fields": {}},
        "rcpt_to": {"rcpt_to": ["a@remote.test\r\nDATA"]},
        "mail_from": {"mail_from": "<>"},
        "with a domain": {"raw": b"From: The Boss:;\n" + RAW},
        "998": {"raw": RAW + b"x" * 999},
        "NUL": {"raw": RAW + b"\0"},
        "address": {"raw": b"Cc: \xff@remote.test\n" + RAW},
        "if_in_state": {"write_options": {"if_in_state": "x"}},
    }
    for cause, values in cases.items():
        with pytest.raises(errors.BadFieldError, match=cause):
            await site.send(**values)
    assert await site.count() == (0, 0)


async def test_resent_mail_goes_to_its_newest_recipients(site: SendingSite) -> None:
    """Neither the original recipients nor those of an earlier block get it again."""
    blocks = "".join(f"Resent-From: {ANN}\nResent-To: {each}@remote.test\n" for each in "ab")
    sent = await site.send(raw=blocks.encode() + RAW)
    assert [each.email for each in sent.recipients] == ["a@remote.test"]


def test_a_full_disk_accepts_the_status_of_many_recipients() -> None:
    """An existing record can be replaced whatever its size, but none can be added."""
    command = command_pb2.Command()
    change = command.write_documents.document_changes.add(
        name="$submissions/records/1", operation=command_pb2.DOCUMENT_OPERATION_PUT, content=LARGE
    )
    assert adds_data(command)
    change.if_object.modseq = 1
    assert not adds_data(command)


async def test_a_bare_name_receives_only_in_local_domains(site: SendingSite) -> None:
    """The reserved domains are local, and a mistyped user in them is reported as unknown."""
    await site.client.create_account("zoe")
    gateway = site.make_gateway(has_relay=False)
    to = ["zoe@localhost", "zoe@example.net", "zoe@remote.test", "zeo@localhost"]
    response = await gateway.send(build_request(account_id="zoe", rcpt_to=to))
    assert list_states(response.submission) == ["QUEUED", "QUEUED", "FAILED", "FAILED"]
    with pytest.raises(errors.RelayNotConfiguredError, match="unknown user"):
        await gateway.send(build_request(rcpt_to=["zeo@example.org"]))


async def test_a_burst_is_served_in_order(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first calls of a burst finish before the last ones cause any work."""
    monkeypatch.setattr("mailraft.accounts.submissions.acceptance.CONCURRENT_SENDS_MAX", 1)
    stored_counts = []

    async def note_start(access: Any) -> None:
        stored_counts.append(access.account.usage.messages)

    monkeypatch.setattr(
        "mailraft.accounts.submissions.access.AccountAccess.check_in_use", note_start
    )
    gateway = site.make_gateway()
    await asyncio.gather(*(gateway.send(build_request()) for _ in range(3)))
    assert stored_counts == [0, 1, 2]


async def test_a_repeated_send_meets_the_default_level(site: SendingSite) -> None:
    """The Python clients would raise LevelNotMetError for LEVEL_MET_UNKNOWN."""
    request = build_request()
    await site.make_gateway().send(request)
    served = (await site.make_gateway().send(request)).served
    assert (served.ack_asked, served.level_met) == (ACK_LEVEL_QUORUM, LEVEL_MET_YES)


async def test_a_send_needs_no_read_index(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sender's account is read under the leader's lease, unlike that of a status request."""
    levels = []
    call_store = access_module.call_store

    async def record(client: Any, request: Any) -> Any:
        if isinstance(request, GetAccountRequest):
            levels.append(request.read_options.consistency)
        return await call_store(client, request)

    monkeypatch.setattr(access_module, "call_store", record)
    await site.get(submission_id=(await site.send()).id)
    assert levels == [Consistency.LEASE, Consistency.LINEARIZABLE]
