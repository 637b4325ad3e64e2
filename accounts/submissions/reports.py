"""Finds the submission that a bounce or a complaint names."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from contextlib import aclosing
from typing import Final

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.batches import find_batch
from mailraft.accounts.submissions.records import SubmissionRecord
from mailraft.accounts.submissions.return_paths import parse_return_path
from mailraft.client import AsyncClient, Consistency
from mailraft.mime.delivery_reports import StatusNotification, parse_status_notification
from mailraft.mime.report_senders import is_null_sender
from mailraft.v1.message_pb2 import Message
from mailraft.wire.addresses import fold

REPORT_MAX_BYTES: Final = 1024 * 1024  # The rest of a longer report is the returned message.
# A delivery puts these fields first (mailraft.gateway.common.trace_fields).
_TRACE_FIELDS: Final = re.compile(rb"Return-Path: <(.*)>\r\n(?:Delivered-To: (.*)\r\n)?")


def list_candidates(
    report: StatusNotification, addresses: Iterable[str], delimiter: RecipientDelimiter
) -> list[StatusNotification]:
    """Return a report to some addresses once for each way in which it may identify its submission.

    `envelope_id` is the ID of a submission in each result, or else empty.
    """
    envelope_id = report.envelope_id.lower()
    if records.is_submission_id(envelope_id):
        return [report._replace(envelope_id=envelope_id)]
    candidates = []
    for address in addresses:
        if submission_id := parse_return_path(address, delimiter):
            candidates.append(report._replace(envelope_id=submission_id))
            break
    # A service's own address extension can look like the ID of a submission.
    if report.message_id:
        candidates.append(report._replace(envelope_id=""))
    return candidates


def list_addresses(report: StatusNotification) -> set[str]:
    """Return the folded addresses that a report names."""
    addresses = {fold(each.original_address) for each in report.recipients}
    addresses.update(fold(each.final_address) for each in report.recipients)
    return addresses - {""}


async def find_record(
    client: AsyncClient, account_id: str, candidate: StatusNotification
) -> SubmissionRecord | None:
    """Return the submission of an account that a result of `list_candidates` names."""
    if candidate.envelope_id:
        return await records.read_record(client, account_id, candidate.envelope_id)
    return await find_batch(client, account_id, candidate.message_id, list_addresses(candidate))


async def find_by_report(
    access: AccountAccess, message: Message, delimiter: RecipientDelimiter
) -> SubmissionRecord | None:
    """Return the submission that a stored message names, or None if the message is no report.

    The report is parsed again, because a stored link would not survive a rename of the account.
    """
    chunks = access.mail.download(
        access.account_id,
        message.id,
        length=min(message.size_bytes, REPORT_MAX_BYTES),
        consistency=Consistency.LEASE,
    )
    async with aclosing(chunks):
        beginning = b"".join([each async for each in chunks])
    trace = _TRACE_FIELDS.match(beginning)
    has_null_sender = trace is not None and is_null_sender(trace[1].decode(errors="replace"))
    report = await asyncio.to_thread(
        parse_status_notification, beginning, has_null_sender=has_null_sender
    )
    if report is None:
        return None
    addresses = [trace[2].decode(errors="replace")] if trace and trace[2] else []
    addresses += [f"{each.mailbox}@{each.host}" for each in message.derived.envelope.to_addrs]
    for candidate in list_candidates(report, addresses, delimiter):
        if record := await find_record(access.store, access.account_id, candidate):
            return record
    return None
