"""Cancels a submission that no gateway is transmitting.

The queue entry is deleted on the condition of its etag, which a claim changes. Either the
cancellation or the claim therefore fails.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.queue.entries import QueueEntry, build_removal
from mailraft.accounts.submissions import counting, events, status
from mailraft.accounts.submissions.access import AccountAccess, call_store
from mailraft.accounts.submissions.copies import find_copy, unmark_original
from mailraft.accounts.submissions.draft_envelopes import ENVELOPE_KEYWORD, differs_from_header
from mailraft.accounts.submissions.drafts import DRAFT_KEYWORDS
from mailraft.accounts.submissions.records import RecipientState, SubmissionRecord
from mailraft.client import AsyncClient, MailboxRole, errors
from mailraft.client.documents import build_changes
from mailraft.client.ids import request_ids
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2, document_pb2
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire.request_ids import check_request_id


async def cancel_submission(
    client: AsyncClient, request: pb.CancelSubmissionRequest
) -> pb.CancelSubmissionResponse:
    """Remove a submission from the queue, and turn its Sent copy into a draft."""
    check_request_id(request.request_id)
    access = await AccountAccess.open(client, request.account_id, request.write_options)
    await access.check_in_use()
    if not await access.has_send_as():
        raise errors.RightsMissingError("the principal lacks send_as in this account")
    options = await access.build_write_options(request.write_options)
    if access.delegate is not None:
        # A principal would limit the write to the user's rights, of which send_as must suffice.
        options.on_behalf_of = access.delegate.account_id
    attempt = partial(_cancel, access, request, options)
    return await retry_on_conflict("the submission", attempt)


async def _cancel(
    access: AccountAccess, request: pb.CancelSubmissionRequest, options: common_pb2.WriteOptions
) -> pb.CancelSubmissionResponse:
    record, ref, document = await status.read_visible(access, request.submission_id)
    states = {each.state for each in record.recipients} - {RecipientState.FAILED}
    is_partly_cancelled = request.include_deferred and RecipientState.CANCELLED in states
    if states == {RecipientState.CANCELLED} or is_partly_cancelled:
        return pb.CancelSubmissionResponse(
            state=access.state,
            served=access.describe_repetition(options),
            submission=await status.describe(access, record),
        )
    if ref is None or document is None:
        raise errors.SubmissionStartedError("the submission is no longer in the queue")
    entry = QueueEntry.decode(document.content)
    # Even an attempt that has failed or expired may have transmitted the mail.
    is_attempted = bool(entry.attempts) or states != {RecipientState.QUEUED}
    if is_attempted and not (request.include_deferred and record.is_pending):
        raise errors.SubmissionStartedError
    if entry.claim:  # The holder of an expired claim may still be transmitting as well.
        raise errors.SubmissionStartedError("an attempt to transmit the mail is in progress")
    cancelled = record.finish(RecipientState.CANCELLED)
    put = events.build_status_put(cancelled, record)
    write = document_pb2.WriteDocumentsRequest(
        account_id=access.account_id,
        request_id=request_ids.next(),  # The etags make the write happen once.
        write_options=options,
        changes=build_changes([put, *build_removal(ref, entry.chunks, document.etag)]),
    )
    if is_attempted or record.skips_copy:
        response = await call_store(access.store, write)
    else:
        response = await _write_with_draft(access, cancelled, write)
    if not is_attempted:
        # This is a separate write, because conflicts over the counts must not delay a cancellation.
        await counting.refund(access, record, record.created_ms)
    submission = await status.describe(access, cancelled)
    return pb.CancelSubmissionResponse(
        state=response.state, served=response.served, submission=submission
    )


async def _write_with_draft(
    access: AccountAccess, record: SubmissionRecord, write: document_pb2.WriteDocumentsRequest
) -> delivery_pb2.AppendMessagesResponse | document_pb2.WriteDocumentsResponse:
    """Commit a cancellation, and replace the Sent copy with a draft if that is possible."""
    copy = await find_copy(access, MailboxRole.SENT, record.created_ms, record.message_id)
    if copy is not None:
        draft = delivery_pb2.AppendItem(
            blob_id=copy.blob_id, keywords=DRAFT_KEYWORDS, internal_time_ms=record.created_ms
        )
        if differs_from_header(record, copy.derived.envelope):
            draft.keywords.append(ENVELOPE_KEYWORD)
        append = delivery_pb2.AppendMessagesRequest(
            account_id=access.account_id,
            request_id=request_ids.next(),
            write_options=write.write_options,
            messages=[draft],
            document_changes=write.changes,
            ignore_quota=True,
            cause=change_pb2.CHANGE_CAUSE_DRAFT_SAVED,
            replace_message_id=copy.id,
        )
        # Stopping the mail matters more than the place of its copy.
        with suppress(errors.NotFoundError, errors.ResourceExhaustedError):
            appended = await access.append(access.store, append, MailboxRole.DRAFTS)
            await unmark_original(access, copy)
            return appended
    written: document_pb2.WriteDocumentsResponse = await call_store(access.store, write)
    return written
