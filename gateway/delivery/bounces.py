"""Applies returning delivery reports and complaints to the status of submissions.

Anybody can send a report. It therefore has to name a submission and one of its recipients, and has
to arrive where the bounces of that submission go. It never changes a final status, and can keep
queued mail from being sent only through the suppression list.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.queue.entries import SUBMIT_KIND, EntryRef, is_claimed, now_ms
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.accounts.submissions import events, records, reports
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpooledMessage, SpoolExtent
from mailraft.gateway.delivery.recipients import ResolvedRecipient
from mailraft.gateway.delivery.suppressing import suppress_reported
from mailraft.mime.delivery_reports import (
    ReportedRecipient,
    StatusNotification,
    parse_status_notification,
)
from mailraft.wire.addresses import fold

log = logging.getLogger(__name__)

ACCOUNTS_MAX: Final = 1_024
ADDRESSES_MAX: Final = 64  # A report has one recipient, but the MTA may have expanded an alias.
_CONCURRENT_READS: Final = 16
_STATES: Final = {
    "failed": RecipientState.FAILED,
    "delayed": RecipientState.RELAYED,
    "delivered": RecipientState.DELIVERED,
}
_UNSENT_STATES: Final = (RecipientState.CANCELLED, RecipientState.EXPIRED)
# A retry of the delivery would meet these errors again.
_PERMANENT_ERRORS: Final = (
    errors.InternalError,
    errors.InvalidArgumentError,
    errors.LimitReachedError,
    errors.NotFoundError,
    errors.PermissionDeniedError,
)


class ReportMatch(NamedTuple):
    """The account that has the submission of a report, and whether it needs the message itself."""

    account_id: str
    is_wanted: bool


class BounceMatcher:
    """Finds the submission that a report concerns, and updates its recipients."""

    def __init__(
        self, client: AsyncClient, addresses: AddressResolver, metrics: GatewayMetrics
    ) -> None:
        self._client = client
        self._addresses = addresses
        self._metrics = metrics
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    async def apply(
        self, data: SpoolExtent, recipients: Sequence[ResolvedRecipient], *, has_null_sender: bool
    ) -> ReportMatch | None:
        """Process a message that may be a report. Raises MailraftError if it must be retried."""
        accepted = [each for each in recipients if not each.refusal]
        if not any(map(_may_have_submissions, accepted)):
            return None
        beginning = SpooledMessage([data]).read(0, reports.REPORT_MAX_BYTES)
        try:
            report = await asyncio.to_thread(
                parse_status_notification, beginning, has_null_sender=has_null_sender
            )
        except Exception:
            # Every retry would fail in the same way, until the MTA gives up on the message.
            log.exception("a possible delivery report could not be parsed")
            return None
        if report is None:
            return None
        addresses = [each.path.original_recipient for each in accepted]
        addresses += [each.path.address for each in accepted]
        try:
            for candidate in reports.list_candidates(report, addresses, self._addresses.delimiter):
                if match := await self._apply_report(candidate, accepted):
                    return match
        except _PERMANENT_ERRORS as error:
            log.warning("a delivery report was not matched with its submission: %s", error)
        return None

    async def _apply_report(
        self, report: StatusNotification, recipients: Sequence[ResolvedRecipient]
    ) -> ReportMatch | None:
        """Apply a report, and return None if its submission was not found."""
        receivers = {target.account_id for each in recipients for target in each.destinations}
        if match := await self._search(report, receivers, receivers):
            return match
        # The record of mail that a user has sent as a team can be in the user's own account.
        list_delegates = partial(list_delegated_senders, self._client)
        addresses = {each.path.address for each in recipients}
        addresses.update(each.path.original_recipient for each in recipients)
        senders: set[str] = set()
        for address in sorted(addresses - {""})[:ADDRESSES_MAX]:
            senders.update(await self._addresses.find_senders(address, list_delegates))
        return await self._search(report, senders - receivers, receivers)

    async def _search(
        self, report: StatusNotification, account_ids: Collection[str], receivers: set[str]
    ) -> ReportMatch | None:
        """Apply a report in some accounts, and return None if none of them has the submission."""
        ordered = sorted(account_ids)[:ACCOUNTS_MAX]
        failure = None
        for start in range(0, len(ordered), _CONCURRENT_READS):
            batch = ordered[start : start + _CONCURRENT_READS]
            attempts = [self._apply_in_account(report, each, receivers) for each in batch]
            for result in await asyncio.gather(*attempts, return_exceptions=True):
                if isinstance(result, BaseException):
                    failure = result
                elif result:
                    return result
        if failure is not None:
            raise failure
        return None

    async def _apply_in_account(
        self, report: StatusNotification, account_id: str, receivers: set[str]
    ) -> ReportMatch | None:
        record = await self._find_record(report, account_id)
        if record is None:
            return None
        if account_id not in receivers:
            route = await self._addresses.find_route(record.sender)
            if receivers.isdisjoint(route.account_ids):
                return None
        # The record is read again afterwards, because an attempt stores it before its claim ends.
        is_sending = record.is_pending and await self._is_sending(account_id, record)
        update = partial(self._update, report, account_id, record.submission_id, is_sending)
        # The bounces of one submission arrive together, and all but one write would conflict.
        lock = self._locks.setdefault((account_id, record.submission_id), asyncio.Lock())
        async with lock:
            updated = await retry_on_conflict("the submission", update)
        is_redundant = updated is not None and updated.skips_copy and _is_recorded(report, updated)
        return ReportMatch(account_id, is_wanted=report.is_presumed or not is_redundant)

    async def _find_record(
        self, report: StatusNotification, account_id: str
    ) -> SubmissionRecord | None:
        try:
            return await reports.find_record(self._client, account_id, report)
        except errors.AccountNotFoundError, errors.AccountNotAllowedError:
            return None

    async def _is_sending(self, account_id: str, record: SubmissionRecord) -> bool:
        name = EntryRef(account_id, "", SUBMIT_KIND, record.submission_id).name
        found = await self._client.get_documents(account_id, [name], consistency=Consistency.LEASE)
        return name in found and is_claimed(found[name], 0)  # An expired claim counts as well.

    async def _update(
        self, report: StatusNotification, account_id: str, submission_id: str, is_sending: bool
    ) -> SubmissionRecord | None:
        record = await records.read_record(self._client, account_id, submission_id)
        if record is None:
            return None
        if report.is_complaint:
            updated, outcomes = _apply_complaint(report, record, is_sending=is_sending)
        else:
            updated, outcomes = _apply_results(report, record, is_sending=is_sending)
        if not outcomes:
            return record
        await suppress_reported(self._client, account_id, report, record, updated)
        change = events.build_status_put(updated, record)
        await write_once(self._client.write_documents, account_id, [change])
        for outcome, count in outcomes.items():
            self._metrics.submission_recipients.labels(outcome).inc(count)
            log.info("%s: kind=report, recipients=%d, status=%s", submission_id, count, outcome)
        return updated


def _is_recorded(report: StatusNotification, record: SubmissionRecord) -> bool:
    """Return whether a record shows the complaint or all failures that a report has."""
    if report.is_complaint:
        return bool(record.complaint_ms)
    failed = {
        fold(each.address)
        for each in record.recipients
        if RecipientState.FAILED in (each.state, each.reported_state)
    }
    return all(
        not failed.isdisjoint((fold(each.original_address), fold(each.final_address)))
        for each in report.recipients
        if each.action == "failed"
    )


def _may_have_submissions(recipient: ResolvedRecipient) -> bool:
    """Return False if the lookup of an address has shown that no submission can come from it.

    That holds for the address of an account that has neither submissions nor delegates.
    """
    if len(recipient.destinations) != 1 or recipient.forwards:
        return True
    [local] = recipient.destinations.values()
    path = recipient.path
    addresses = (path.address, path.original_recipient or path.address, local.final_address)
    if len(set(map(fold, addresses))) > 1:
        return True
    return local.account.grants > 0 or records.COLLECTION in local.account.document_collections


def _apply_complaint(
    report: StatusNotification, record: SubmissionRecord, *, is_sending: bool
) -> tuple[SubmissionRecord, Counter[str]]:
    """Return a record with a complaint, and the number of changes. A repetition changes nothing."""
    if not any(_may_have_mail(each, is_sending=is_sending) for each in record.recipients):
        return record, Counter()
    addresses = reports.list_addresses(report)
    if len(record.recipients) == 1:  # Many providers redact the address (RFC 6590).
        addresses = {fold(record.recipients[0].address)}
    time_ms = now_ms()
    count = 0
    recipients = []
    for old in record.recipients:
        is_sent = _may_have_mail(old, is_sending=is_sending)
        is_new = is_sent and fold(old.address) in addresses and not old.complaint_ms
        count += is_new
        recipients.append(replace(old, complaint_ms=time_ms) if is_new else old)
    if not count and record.complaint_ms:
        return record, Counter()
    first_ms = record.complaint_ms or time_ms
    updated = replace(record, recipients=tuple(recipients), complaint_ms=first_ms)
    return updated, Counter(complained=max(count, 1))


def _may_have_mail(recipient: RecipientRecord, *, is_sending: bool) -> bool:
    """Return whether the mail can have reached a recipient, even if no result is stored yet."""
    return is_sending if recipient.state.is_pending else recipient.state not in _UNSENT_STATES


def _apply_results(
    report: StatusNotification, record: SubmissionRecord, *, is_sending: bool
) -> tuple[SubmissionRecord, Counter[str]]:
    """Return a record with the results of a report, and the number of changes by action."""
    reported = _match_recipients(report, record)
    recipients = []
    outcomes: Counter[str] = Counter()
    for old in record.recipients:
        result = reported.get(fold(old.address))
        new = _apply_result(old, result, is_sending=is_sending) if result else old
        if result and replace(new, time_ms=old.time_ms) != old:
            outcomes[result.action] += 1
        recipients.append(new)
    return replace(record, recipients=tuple(recipients)), outcomes


def _match_recipients(
    report: StatusNotification, record: SubmissionRecord
) -> Mapping[str, ReportedRecipient]:
    """Return the results in a report by the folded address to which the mail was submitted."""
    submitted = {fold(each.address) for each in record.recipients}
    matched: dict[str, ReportedRecipient] = {}
    for result in report.recipients:
        address = fold(result.original_address)
        if address not in submitted:
            address = fold(result.final_address)
        # If an alias has several results, the sender needs to know of the failure.
        if result.action == "failed" or (result.action in _STATES and address not in matched):
            matched[address] = result
    return matched


def _apply_result(
    old: RecipientRecord, result: ReportedRecipient, *, is_sending: bool
) -> RecipientRecord:
    detail = result.diagnostic or f"a delivery report has the action {result.action}"
    new = records.build_status(old.address, _STATES[result.action], result.status_code, detail)
    new = replace(new, complaint_ms=old.complaint_ms)
    if old.state in (RecipientState.RELAYED, RecipientState.UNKNOWN):
        return new
    if old.state.is_pending and is_sending and old.reported_state in ("", RecipientState.RELAYED):
        return replace(new, state=old.state, reported_state=new.state)
    return old
