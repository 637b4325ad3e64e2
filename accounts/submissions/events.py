"""Derives the events of the feed from a change to the record of a submission.

The events are a part of the change that stores the record, which is conditional on its etag. They
therefore need no write of their own, and a crash or a retry can neither lose nor repeat them.

Letting the state machine compare the records was rejected. Every replica would parse each record
twice, and the copies of a rename or a restore would look like news.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.accounts.submissions.status import format_recipient
from mailraft.client import PutDocument
from mailraft.v1 import change_pb2
from mailraft.v1.document_pb2 import SubmissionChanges

# Only a caller or a restore sets these states. Every other state needs a cause with its name.
_UNREPORTED_STATES: Final = (RecipientState.QUEUED, RecipientState.UNKNOWN)
_CAUSES: Final[dict[RecipientState, change_pb2.ChangeCause.ValueType]] = {
    state: change_pb2.ChangeCause.Value(f"CHANGE_CAUSE_SUBMISSION_{state.name}")
    for state in RecipientState
    if state not in _UNREPORTED_STATES
}


def build_status_put(record: SubmissionRecord, stored: SubmissionRecord | None) -> PutDocument:
    """Return the change that replaces the record `stored`, with an event for each new status.

    `stored` is None for a new submission.
    """
    put = records.build_put(record)
    events = SubmissionChanges(submission_id=record.submission_id, labels=record.labels)
    previous = {each.address: each for each in stored.recipients} if stored else {}
    has_named_complaint = False
    for new in record.recipients:
        old = previous.get(new.address) or RecipientRecord(new.address)
        cause = _choose_cause(old, new)
        if cause:
            events.changes.add(cause=cause, recipient=format_recipient(new, record))
        has_named_complaint |= cause == change_pb2.CHANGE_CAUSE_SUBMISSION_COMPLAINT
    if stored and record.complaint_ms != stored.complaint_ms and not has_named_complaint:
        events.changes.add(cause=change_pb2.CHANGE_CAUSE_SUBMISSION_COMPLAINT)
    return replace(put, submission_changes=events) if events.changes else put


def _choose_cause(old: RecipientRecord, new: RecipientRecord) -> change_pb2.ChangeCause.ValueType:
    """Return the cause of a recipient's event, or UNSPECIFIED if there is nothing to report."""
    if new.state is not old.state:
        return _CAUSES.get(new.state, change_pb2.CHANGE_CAUSE_UNSPECIFIED)
    if new.complaint_ms != old.complaint_ms:
        return change_pb2.CHANGE_CAUSE_SUBMISSION_COMPLAINT
    # The detail is not compared, because a reply often contains a time or the ID of its session.
    if new.status_code == old.status_code:
        return change_pb2.CHANGE_CAUSE_UNSPECIFIED
    # A report that has overtaken the relay's reply is announced once its state takes effect.
    is_deferred = new.state is RecipientState.DEFERRED and not new.reported_state
    if is_deferred or new.state is RecipientState.RELAYED:
        return change_pb2.CHANGE_CAUSE_SUBMISSION_DEFERRED
    return change_pb2.CHANGE_CAUSE_UNSPECIFIED
