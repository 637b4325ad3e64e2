"""Stores the results of one attempt to release a submission.

The record, and not the queue entry, says who still needs the mail. Its writes do not depend on the
claim, so that even a gateway that has lost its claim records what it has sent. The last of them
also removes the entry.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.retry import write_once
from mailraft.accounts.submissions import events, records
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.accounts.submissions.suppressions import SuppressedAddress, add_if_enabled
from mailraft.client import ChangeCause, DocumentChange, NewMessage, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.outgoing.failure_report import compose_failure_report
from mailraft.gateway.outgoing.mail import IncomingMail, OutgoingPolicy
from mailraft.gateway.outgoing.reports import RETURNED_HEADER_MAX_BYTES
from mailraft.gateway.outgoing.results import AttemptResults
from mailraft.gateway.queue.claim import Claim, ClaimLostError, MissingChunkError

log = logging.getLogger(__name__)

_RETRY_S: Final = 0.5
_SENT: Final = (RecipientState.RELAYED, RecipientState.DELIVERED)


class ReleaseStatus(AttemptResults):
    """The record of a claimed submission, and the results of this attempt by address."""

    def __init__(
        self,
        claim: Claim,
        record: SubmissionRecord,
        policy: OutgoingPolicy,
        metrics: GatewayMetrics,
    ) -> None:
        super().__init__()
        self.claim = claim
        self.record = record
        self._policy = policy
        self._metrics = metrics
        self._is_current = True

    def list_remaining(self) -> list[str]:
        """Return the pending recipients that have no result in this attempt."""
        return [each for each in self.record.list_pending() if each not in self.results]

    async def store_sent(self) -> None:
        """Store who has the mail, and outlast an outage of the store, which would repeat it.

        The timeout of the attempt limits the wait.
        """
        sent = {address: each for address, each in self.results.items() if each.state in _SENT}
        while True:
            try:
                return await retry_on_conflict("the submission", partial(self._store, sent))
            except errors.AccountNotFoundError:
                raise ClaimLostError("the account has been deleted") from None
            except errors.MailraftError as error:
                log.debug("%s: cannot store the status yet: %s", self.claim.ref.entry_id, error)
                await asyncio.sleep(_RETRY_S)

    async def store_all(self) -> None:
        """Store all results. Failures and their report are one write, so it appears only once."""
        await self._suppress_bad_addresses()
        await retry_on_conflict("the submission", partial(self._store, self.results))
        self.claim.entry.attributes["recipients"] = "\n".join(self.record.list_pending())

    async def _suppress_bad_addresses(self) -> None:
        entries = [
            SuppressedAddress.from_failure(self.record.submission_id, self.results[each])
            for each in self.bad_addresses
        ]
        if entries:
            await self.store_sent()  # An error of the next step must not repeat the mail.
            await add_if_enabled(self.claim.client, self.claim.ref.account_id, entries)

    async def _store(self, results: Mapping[str, RecipientRecord]) -> None:
        client = self.claim.client
        account_id = self.claim.ref.account_id
        if not self._is_current:
            stored = await records.read_record(client, account_id, self.record.submission_id)
            if stored is None:
                raise ClaimLostError("the record of the submission has been removed")
            self.record = stored
        recipients = []
        applied = []
        for old in self.record.recipients:
            new = _apply_result(old, results[old.address]) if old.address in results else old
            recipients.append(new)
            if new is not old:
                applied.append(results[old.address])
        if not applied:
            return
        record = replace(self.record, recipients=tuple(recipients))
        changes = [events.build_status_put(record, self.record)]
        self._is_current = False
        failures = [each for each in applied if each.state.is_failure]
        if failures and not record.skips_copy:
            await write_once(
                client.append,
                account_id,
                [NewMessage(await self._compose_report(failures))],
                documents=changes,
                ignore_quota=True,  # The Sent copy itself may have filled the account.
                cause=ChangeCause.DELIVERED,
            )
            self.record = record
        else:
            etag = await self._write(changes, is_final=not record.is_pending)
            self.record = replace(record, etag=etag)
            self._is_current = True
        for each in applied:
            self._metrics.submission_recipients.labels(each.state.value).inc()

    async def _write(self, changes: Sequence[DocumentChange], *, is_final: bool) -> str:
        """Store the record and return its etag. A final record also removes the queue entry."""
        etag = ""

        async def write(removal: Sequence[DocumentChange]) -> None:
            nonlocal etag
            etag = await self.claim.documents.write([*changes, *removal])

        if is_final:
            with suppress(ClaimLostError):  # The record is also stored if the entry is gone.
                await self.claim.remove(write)
        if not etag:
            await write(())
        return etag

    async def _compose_report(self, failures: Sequence[RecipientRecord]) -> bytes:
        beginning = b""
        with suppress(MissingChunkError):
            async with aclosing(self.claim.read_chunks()) as chunks:
                beginning = await anext(chunks, b"")
        header = beginning[:RETURNED_HEADER_MAX_BYTES].partition(b"\r\n\r\n")[0] + b"\r\n"
        sender = self.record.sender
        submission_id = self.record.submission_id
        time_s = self.claim.read_clock_ms() / 1000
        original = IncomingMail(sender, sender, header, submission_id.encode(), time_s)
        return await asyncio.to_thread(
            compose_failure_report, original, self._policy, submission_id, failures
        )


def _apply_result(old: RecipientRecord, result: RecipientRecord) -> RecipientRecord:
    """Return the new status of a recipient, or `old` itself if it does not change."""
    if old.complaint_ms:  # A complaint can overtake the relay's reply.
        result = replace(result, complaint_ms=old.complaint_ms)
    if old.state is RecipientState.CANCELLED and result.state in _SENT:
        return result  # An operator has deleted the entry after its claim had expired.
    if not old.state.is_pending or replace(result, time_ms=old.time_ms) == old:
        return old
    if old.reported_state and result.state is RecipientState.RELAYED:
        return replace(old, state=RecipientState(old.reported_state), reported_state="")
    return result
