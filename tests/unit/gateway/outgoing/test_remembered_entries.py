"""The first attempt of a submission omits only those reads whose results cannot have changed."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import EntryRef, NewEntry
from mailraft.accounts.submissions import suppression_calls
from mailraft.accounts.submissions.acceptance import Submitter
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import PutDocument
from mailraft.client.ids import request_ids
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.delivery.submissions import RelayTransport
from mailraft.gateway.outgoing.mail import OutgoingPolicy
from mailraft.gateway.outgoing.release import SUBMISSION_POLICY, SubmissionHandler
from mailraft.gateway.outgoing.sender import RelaySender
from mailraft.gateway.outgoing.sender_check import SenderCheck
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.outgoing.transmission import TransmissionCheck
from mailraft.gateway.queue import attempt, runner
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.v1 import submission_pb2 as pb
from released_mail import ANNA, CAROL, DAVE, ReleaseSite, run_release_site
from store_calls import record_store_calls

type Accepted = tuple[EntryRef, NewEntry | None]


class ManualQueue:
    """Accepts and relays submissions as a gateway does, but only when the test says so."""

    def __init__(self, site: ReleaseSite) -> None:
        self.site = site
        self._accepted: list[Accepted] = []
        resolver = AddressResolver(site.client, ["example.org"])
        self._submitter = Submitter(site.client, resolver, self._notify, has_relay=True)
        self.sender = RelaySender(SmtpRelay(site.relay.address), "mx")
        check = TransmissionCheck(SenderCheck())
        check.senders = SenderRules(site.client, resolver)
        metrics = GatewayMetrics(CollectorRegistry())
        transport = RelayTransport(self.sender, resolver)
        handler = SubmissionHandler(transport.send, check, OutgoingPolicy("mx"), metrics, 1)
        self.processor = EntryProcessor(site.client, handler, SUBMISSION_POLICY, metrics, str)

    def _notify(self, ref: EntryRef, _due_ms: int, new_entry: NewEntry | None) -> None:
        self._accepted.append((ref, new_entry))

    async def accept(self, *recipients: str, request_id: bytes = b"") -> Accepted:
        """Accept a message of Anna, and return what a gateway would remember of it."""
        request = pb.SendMessageRequest(
            account_id=ANNA, request_id=request_id or request_ids.next()
        )
        request.raw = f"To: {', '.join(recipients)}\r\nSubject: Offer\r\n\r\nHello\r\n".encode()
        await self._submitter.send(request)
        return self._accepted.pop()

    async def count_reads(self, ref: EntryRef, new_entry: NewEntry | None) -> Counter[str]:
        """Relay a submission, and return the reads that this has needed."""
        with record_store_calls() as calls:
            outcome = await self.processor.process(ref, new_entry)
        assert outcome.status == "done"
        total = calls.batched + calls.tunneled + calls.separate
        assert total.pop("WriteDocuments") == 2
        return total


@pytest.fixture
async def queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManualQueue]:
    """Yield a queue that has relayed one message, so it knows the clock and Anna has Sent."""
    monkeypatch.setattr(attempt, "_STORE_TIME_MAX_AGE_S", 3_600)
    async with run_release_site(tmp_path) as site:
        created = ManualQueue(site)
        await created.processor.process(*await created.accept(DAVE))
        site.relay.commands.clear()
        yield created
        created.sender.close()


async def test_new_mail_is_relayed_without_a_read(queue: ManualQueue) -> None:
    """The entry, its record, its payload and the account are known from the acceptance."""
    assert await queue.count_reads(*await queue.accept(CAROL)) == {}


async def test_the_clock_of_the_store_costs_one_read(
    queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gateway that sends rarely still uses the other documents that it remembers."""
    monkeypatch.setattr(attempt, "_STORE_TIME_MAX_AGE_S", -1)
    assert await queue.count_reads(*await queue.accept(CAROL)) == {"GetDocuments": 1}


async def test_the_record_and_the_payload_share_a_read(queue: ManualQueue) -> None:
    """Mail that a poll has found needs the entry, those two documents, and the account."""
    ref, _ = await queue.accept(CAROL)
    assert await queue.count_reads(ref, None) == {"GetDocuments": 2, "GetAccount": 1}
    assert queue.site.relay.messages[-1].endswith(b"Hello\r\n")


async def disable(site: ReleaseSite) -> None:
    """Disable Anna's account."""
    await site.client.disable_account(ANNA)


async def suppress(site: ReleaseSite) -> None:
    """Turn Anna's suppression list on, with Carol's address."""
    request = pb.UpdateSuppressionListRequest(account_id=ANNA, request_id=request_ids.next())
    request.enabled = True
    request.add.append(CAROL)
    await suppression_calls.update_list(site.client, request)


@pytest.mark.parametrize("is_retry", [False, True])
@pytest.mark.parametrize("change", [disable, suppress])
async def test_a_change_of_the_account_before_the_claim_stops_the_mail(
    queue: ManualQueue, change: Callable[[ReleaseSite], Awaitable[None]], is_retry: bool
) -> None:
    """That also holds for a retry, which reads the account after the write that it repeats."""
    request_id = request_ids.next()
    ref, new_entry = await queue.accept(CAROL, request_id=request_id)
    if is_retry:
        new_entry = new_entry._replace(account=await queue.site.client.get_account(ANNA))
    await change(queue.site)
    outcome = await queue.processor.process(ref, new_entry)
    assert outcome.status == "failed"
    assert not queue.site.list_commands("RCPT")


async def test_a_remembered_record_is_not_used_after_an_attempt_of_another_gateway(
    queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recipient who has received the mail meanwhile does not get it again."""
    monkeypatch.setattr(attempt, "_STORE_TIME_MAX_AGE_S", -1)
    site = queue.site
    ref, new_entry = await queue.accept(CAROL, DAVE)
    site.relay.replies = {"RCPT": ["250 ok", "451 later"]}
    assert (await queue.processor.process(ref)).status == "deferred"
    [listed] = await site.list_entries()
    assert await admin.flush_entry(site.client, listed)
    assert (await queue.processor.process(ref, new_entry)).status == "done"
    recipients = [CAROL in each for each in site.list_commands("RCPT")]
    assert recipients == [True, False, False]


def test_the_remembered_entries_are_bounded_by_their_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large entry is omitted, and a full gateway keeps the entries that it needs first."""
    entry_bytes = runner.NEW_ENTRY_OVERHEAD_BYTES + 1_000
    monkeypatch.setattr(runner, "NEW_ENTRIES_MAX_BYTES", 200 * entry_bytes)
    metrics = GatewayMetrics(CollectorRegistry())
    queue = runner.QueueRunner(AsyncMock(), "submit", AsyncMock(), SUBMISSION_POLICY, metrics)
    sizes = [runner.NEW_ENTRY_MAX_BYTES] + [1_000] * 300
    for number, size_bytes in enumerate(sizes):
        new_entry = NewEntry("", {"payload": PutDocument("payload", bytes(size_bytes))})
        queue.offer(EntryRef(ANNA, "", "submit", str(number)), 0, new_entry)
    assert sorted(int(each.entry_id) for each in queue._new_entries) == list(range(1, 201))
