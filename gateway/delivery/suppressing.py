"""Decides which addresses a returning report may put on a suppression list.

A report has no authentication. It only proves that its author knows the ID or the Message-ID of a
submission, and every recipient of the mail can learn those. It is therefore believed only if the
identifier was revealed to a single recipient, who can then suppress nobody else.
"""

from __future__ import annotations

from mailraft.accounts.submissions import batches, evidence, suppressions
from mailraft.accounts.submissions.records import RecipientState, SubmissionRecord
from mailraft.accounts.submissions.suppressions import SuppressedAddress, SuppressionCause
from mailraft.client import AsyncClient
from mailraft.mime.delivery_reports import StatusNotification


async def suppress_reported(
    client: AsyncClient,
    account_id: str,
    report: StatusNotification,
    before: SubmissionRecord,
    after: SubmissionRecord,
) -> None:
    """Suppress the recipient of a submission if a credible report has changed its record."""
    entry = _find_entry(report, before, after)
    if entry is None:
        return
    if report.envelope_id or await batches.is_only_batch(client, account_id, after):
        await suppressions.add_if_enabled(client, account_id, [entry])


def _find_entry(
    report: StatusNotification, before: SubmissionRecord, after: SubmissionRecord
) -> SuppressedAddress | None:
    if len(after.recipients) != 1:
        return None
    [old] = before.recipients
    [new] = after.recipients
    if new.complaint_ms != old.complaint_ms:
        if not evidence.is_complaint_by(new.address, report):
            return None
        cause = SuppressionCause.COMPLAINT
        return SuppressedAddress(new.address, cause, new.complaint_ms, after.submission_id)
    has_failed = RecipientState.FAILED in (new.state, new.reported_state)
    if has_failed and not report.is_complaint and evidence.is_bounce_of(new.address, report):
        return SuppressedAddress.from_failure(after.submission_id, new)
    return None
