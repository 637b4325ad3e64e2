"""The queue handler of submissions, which hands them to the relay or to local delivery."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.accounts.queue.entries import QueueEntry, get_expire_time_ms, get_send_time_ms
from mailraft.accounts.submissions.records import RECORDS_PREFIX, RecipientState, decode_record
from mailraft.client import errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.outgoing.mail import OutgoingPolicy
from mailraft.gateway.outgoing.outbox import list_recipients
from mailraft.gateway.outgoing.release_status import ReleaseStatus
from mailraft.gateway.outgoing.transmission import (
    CheckedMessage,
    MailExpiredError,
    TransmissionCheck,
)
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import Completion, PermanentError, QueuePolicy, TemporaryError
from mailraft.v1.document_pb2 import Document
from mailraft.wire.addresses import MailAddress

# After this wait for a transfer, mail is deferred, and another gateway may send it.
TRANSFER_WAIT_MAX_S = 30.0
# A user waits for this mail, so that of a dead gateway is found sooner than other entries.
SUBMISSION_POLICY: Final = QueuePolicy(
    concurrency=16,
    concurrency_max=64,
    poll_interval_s=5.0,
    claim_s=30.0,
    # The relay keeps its full time, because a timeout after the data could repeat the mail.
    attempt_timeout_s=QueuePolicy().attempt_timeout_s + TRANSFER_WAIT_MAX_S,
    checks_store_clock=True,
)

_LATEST_MS: Final = 2**48

# A transport sends the mail to the remaining recipients, and adds a result for each of them. If it
# raises TemporaryError or PermanentError, that applies to those without a result.
SubmissionTransport = Callable[[CheckedMessage, ReleaseStatus], Awaitable[None]]


class SubmissionHandler:
    """Releases the submissions of one kind through a transport.

    A transfer lasts until its result is stored. `transfers_max` therefore limits both the
    connections of the transport and the messages that are sent twice if the gateway dies.
    """

    def __init__(
        self,
        transport: SubmissionTransport,
        check: TransmissionCheck,
        policy: OutgoingPolicy,
        metrics: GatewayMetrics,
        transfers_max: int,
    ) -> None:
        self._transfers = asyncio.Semaphore(transfers_max)
        self._transport = transport
        self._check = check
        self._policy = policy
        self._metrics = metrics

    def describe(self, entry: QueueEntry) -> str:
        """Return the size and the times of a submission, and the domain of a pending recipient."""
        text = f"size={entry.size_bytes}"
        if pending := list_recipients(entry):
            text += f", domain={MailAddress.parse(pending[0]).domain}"
        # These times identify the mail that was sent or has expired while a clock was wrong.
        if send_ms := get_send_time_ms(entry):
            text += f", scheduled={_format_time(send_ms)}"
        if expire_ms := get_expire_time_ms(entry):
            text += f", expires={_format_time(expire_ms)}"
        return text

    async def handle(self, claim: Claim) -> Completion:
        """Send a submission to its pending recipients, and store the status of each."""
        document = await claim.read_with_payload(_format_record_name(claim))
        if document is None:
            raise PermanentError("the submission has no record")
        status = self._decode_status(claim, document)
        pending = status.record.list_pending()
        if not pending:
            return Completion("no recipient was pending")
        was_busy = False
        try:
            message = await self._check.admit(claim, status.record)
            status.results.update((each.address, each) for each in message.refusals)
            if status.list_remaining():
                was_busy = self._transfers.locked()
                await self._transfer(message, status)
        except errors.SenderNotAllowedError as error:
            status.add(pending, RecipientState.FAILED, "5.7.1", str(error))
        except MailExpiredError:
            status.add(pending, RecipientState.EXPIRED, "4.4.7", "the expiry time has passed")
        except PermanentError as error:
            status.add(pending, RecipientState.FAILED, "5.6.0", str(error))
        except (TemporaryError, DomainSuspendedError) as error:
            status.add(pending, RecipientState.DEFERRED, "4.0.0", str(error))
            await status.store_all()
            raise
        await status.store_all()
        summary = _summarize(status)
        if status.record.is_pending:
            raise TemporaryError(summary)
        if all(each.state.is_failure for each in status.results.values()):
            raise PermanentError(summary)
        return Completion(summary, was_service_busy=was_busy)

    async def _transfer(self, message: CheckedMessage, status: ReleaseStatus) -> None:
        try:
            async with asyncio.timeout(TRANSFER_WAIT_MAX_S):
                await self._transfers.acquire()
        except TimeoutError:
            raise TemporaryError("the relay is busy with other mail") from None
        try:
            await self._transport(message, status)
            await status.store_sent()
        finally:
            self._transfers.release()

    async def abandon(self, claim: Claim, reason: str) -> str:
        """Fail the recipients that are still pending, and report that to the sender."""
        name = _format_record_name(claim)
        document = (await claim.documents.read([name])).found.get(name)
        if document is None:
            return "the mail was not sent"
        status = self._decode_status(claim, document)
        for each in status.record.recipients:
            if each.state.is_pending:
                detail = f"the mail has expired in the queue: {each.detail or reason}"
                status.add([each.address], RecipientState.FAILED, "4.4.7", detail)
        await status.store_all()
        if status.record.skips_copy:
            return "the status was stored"
        return "a report was stored in the INBOX"

    def _decode_status(self, claim: Claim, document: Document) -> ReleaseStatus:
        return ReleaseStatus(claim, decode_record(document), self._policy, self._metrics)


def _format_time(time_ms: int) -> str:
    # Any application can write an entry, and its log line must not fail.
    bounded_ms = max(0, min(time_ms, _LATEST_MS))
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(bounded_ms // 1000))


def _format_record_name(claim: Claim) -> str:
    return RECORDS_PREFIX + claim.ref.entry_id


def _summarize(status: ReleaseStatus) -> str:
    """Return the number of recipients with each result, together with one of their replies."""
    counts = Counter(each.state for each in status.results.values())
    details = {each.state: each.detail for each in status.results.values()}
    return "; ".join(f"{counts[state]} {state}: {details[state]}" for state in sorted(counts))
