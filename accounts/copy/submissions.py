"""Restores submissions without sending anything twice.

Mail that is queued in a backup may have been sent or cancelled since. If the target has a record of
it, that record knows. Otherwise the status becomes UNKNOWN until an operator queues the mail again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.source import CopySource
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.records import RecipientState
from mailraft.client import PutDocument
from mailraft.v1.document_pb2 import Document

_DETAIL: Final = (
    "the mail was queued in the backup from which the account was restored, and has not been "
    "queued again"
)


class InterruptedSubmission(NamedTuple):
    """The scheduled time of a submission, and the change that makes its record pending again."""

    send_at_ms: int
    change: PutDocument


def may_lack_submissions(policy: CopyPolicy) -> bool:
    """Return whether the target of a restore may have lost submissions that were made in it."""
    return not policy.same_account or policy.keep_later_changes


def plan_record(original: Document, copy: Document | None) -> list[PutDocument]:
    """Return the change, if any, that restores a record without its queue entry."""
    record = replace(records.decode_record(original), etag=copy.etag if copy else "")
    if copy is None:
        record = record.finish(RecipientState.UNKNOWN, _DETAIL)
    elif record.is_pending or not records.decode_record(copy).is_pending:
        return []
    # Otherwise a forced recovery has put mail back into the queue that has since been sent.
    change = records.build_put(record)
    return [replace(change, expire_time_ms=original.expire_time_ms or change.expire_time_ms)]


async def find_interrupted(
    source: CopySource, target: CopyTarget | None, entry_name: str
) -> InterruptedSubmission | None:
    """Return a submission that is queued in the source, unless the target knows its outcome."""
    submission_id = entry_name.rpartition("/")[2]
    name = records.RECORDS_PREFIX + submission_id
    original = (await source.read_documents([name])).get(name)
    if original is None:
        return None
    current = None
    if target is not None:
        current = await records.read_record(target.client, target.account_id, submission_id)
    if current and not current.is_pending and not current.has_state(RecipientState.UNKNOWN):
        return None
    record = replace(records.decode_record(original), etag=current.etag if current else "")
    return InterruptedSubmission(record.send_at_ms, records.build_put(record))
