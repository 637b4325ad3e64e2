"""Reads and lists submissions with the rights of a principal."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER, RecipientDelimiter
from mailraft.accounts.queue.entries import SUBMISSION_KINDS, EntryRef
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.access import AccountAccess, call_store
from mailraft.accounts.submissions.copies import find_copy
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.accounts.submissions.reports import find_by_report
from mailraft.client import AsyncClient, Consistency, MailboxRole, MessageView, errors
from mailraft.v1 import common_pb2, document_pb2
from mailraft.v1 import submission_pb2 as pb

PAGE_SIZE_MAX: Final = 100
_STATES: Final = {
    each: pb.RecipientState.Value(f"RECIPIENT_STATE_{each.name}") for each in RecipientState
}


class StoredSubmission(NamedTuple):
    """A record and its queue entry, which is absent once the submission has finished."""

    record: SubmissionRecord
    ref: EntryRef | None = None
    entry: document_pb2.Document | None = None


async def read_submission(access: AccountAccess, submission_id: str) -> StoredSubmission | None:
    """Read a record and its queue entry at one state."""
    if not records.is_submission_id(submission_id):
        return None
    name = records.RECORDS_PREFIX + submission_id
    incarnation = access.account.incarnation
    refs = [
        EntryRef(access.account_id, incarnation, each, submission_id) for each in SUBMISSION_KINDS
    ]
    found = await access.store.get_documents(
        access.account_id, [name, *(each.name for each in refs)], consistency=Consistency.LEASE
    )
    if name not in found:
        return None
    record = records.decode_record(found[name])
    for ref in refs:
        if ref.name in found:
            return StoredSubmission(record, ref, found[ref.name])
    detail = "the mail has been removed from the queue"
    return StoredSubmission(record.finish(RecipientState.UNKNOWN, detail))


async def read_visible(access: AccountAccess, submission_id: str) -> StoredSubmission:
    """Return a submission that the principal may see, or raise SubmissionNotFoundError."""
    stored = await read_submission(access, submission_id)
    if stored is None or not await is_visible(access, stored.record):
        raise errors.SubmissionNotFoundError
    return stored


async def is_visible(access: AccountAccess, record: SubmissionRecord) -> bool:
    """Return whether the principal may see a submission, which names the Bcc recipients."""
    return _is_own(access, record) or await access.has_right(MailboxRole.SENT, "r")


def _is_own(access: AccountAccess, record: SubmissionRecord) -> bool:
    delegate = access.delegate
    submitter = (record.delegate_id, record.delegate_incarnation)
    return delegate is None or submitter == (delegate.account_id, delegate.incarnation)


def format_record(record: SubmissionRecord) -> pb.Submission:
    """Return a submission as the API reports it, without the IDs of its Sent copy."""
    submission = pb.Submission(
        id=record.submission_id,
        header_message_id=record.message_id.strip("<>"),
        mail_from=record.sender,
        created_time_ms=record.created_ms,
        send_time_ms=record.release_ms,
        delegate_account_id=record.delegate_id,
        complaint_time_ms=record.complaint_ms,
        labels=record.labels,
        expire_time_ms=record.expire_at_ms,
        skip_sent_copy=record.skips_copy,
    )
    submission.recipients.extend(format_recipient(each, record) for each in record.recipients)
    return submission


def format_recipient(recipient: RecipientRecord, record: SubmissionRecord) -> pb.RecipientStatus:
    """Return the status of one recipient of a submission as the API reports it."""
    return pb.RecipientStatus(
        email=recipient.address,
        state=_STATES[recipient.state],
        status_code=recipient.status_code,
        detail=recipient.detail,
        update_time_ms=recipient.time_ms or record.created_ms,
        permanent_failure=recipient.has_failed_permanently,
        complaint_time_ms=recipient.complaint_ms,
        suppressed=recipient.is_suppressed,
    )


async def describe(access: AccountAccess, record: SubmissionRecord) -> pb.Submission:
    """Return a submission with the current IDs of its Sent copy, if the principal may read that."""
    submission = format_record(record)
    if record.skips_copy:
        return submission
    roles = [MailboxRole.SENT]
    if record.has_state(RecipientState.CANCELLED):
        roles.insert(0, MailboxRole.DRAFTS)
    for role in roles:
        copy = await find_copy(access, role, record.created_ms, record.message_id)
        if copy is not None and await access.has_right(role, "r"):
            submission.message_id = copy.id
            submission.thread_id = copy.thread_id
            break
    return submission


async def get_submission(
    client: AsyncClient,
    request: pb.GetSubmissionRequest,
    delimiter: RecipientDelimiter = DEFAULT_DELIMITER,
) -> pb.GetSubmissionResponse:
    """Return the submission that has an ID, or that belongs to a Sent copy or a report."""
    if not request.HasField("key"):
        raise errors.BadFieldError(fields={"key": "either submission_id or message_id must be set"})
    access = await AccountAccess.open(client, request.account_id, request.read_options)
    submission_id = request.submission_id
    if request.HasField("message_id"):
        message = await access.mail.get_message(
            access.account_id,
            request.message_id,
            view=MessageView.ENVELOPE,
            consistency=Consistency.LEASE,
        )
        header_id = message.derived.envelope.message_id
        record = await records.find_by_message_id(access.store, access.account_id, header_id)
        record = record or await find_by_report(access, message, delimiter)
        submission_id = record.submission_id if record else ""
    stored = await read_visible(access, submission_id)
    submission = await describe(access, stored.record)
    return pb.GetSubmissionResponse(state=access.state, served=access.served, submission=submission)


async def list_submissions(
    client: AsyncClient, request: pb.ListSubmissionsRequest
) -> pb.ListSubmissionsResponse:
    """Return one page of the submissions that the principal may see, newest first."""
    wanted = set(request.states or _STATES.values())
    if not wanted.issubset(_STATES.values()):
        raise errors.BadFieldError(fields={"states": "has a value that is not a recipient's state"})
    access = await AccountAccess.open(client, request.account_id, request.read_options)
    response = pb.ListSubmissionsResponse(state=access.state, served=access.served)
    sees_all = await access.has_right(MailboxRole.SENT, "r")
    if not sees_all and not await access.has_send_as():
        return response  # The page tokens would reveal when the account sends mail.
    listing = document_pb2.ListDocumentsRequest(
        account_id=access.account_id,
        prefix=records.RECORDS_PREFIX,
        with_content=True,
        page_size=min(request.page_size or PAGE_SIZE_MAX, PAGE_SIZE_MAX),
        page_token=request.page_token,
    )
    listing.read_options.consistency = common_pb2.CONSISTENCY_SESSION
    listing.read_options.min_state = access.state
    page = await call_store(access.store, listing)

    async def select(record: SubmissionRecord) -> pb.Submission | None:
        if not sees_all and not _is_own(access, record):
            return None
        if record.is_pending and (stored := await read_submission(access, record.submission_id)):
            record = stored.record
        if wanted.isdisjoint(_STATES[each.state] for each in record.recipients):
            return None
        return await describe(access, record)

    listed = [records.decode_record(each) for each in page.documents]
    response.submissions.extend(filter(None, await asyncio.gather(*map(select, listed))))
    response.next_page_token = page.next_page_token
    return response
