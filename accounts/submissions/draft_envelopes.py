"""Keeps the envelope of a cancelled message for the draft that it becomes.

`rcpt_to` and `mail_from` are not part of a message, so only the record of its submission has them.
That record expires, whereas a draft does not. A keyword therefore marks the draft, which is refused
without its record instead of going to the addresses in its header.
"""

from __future__ import annotations

from typing import Final

from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.records import SubmissionRecord
from mailraft.client import errors
from mailraft.v1.message_pb2 import Address, Envelope, Message
from mailraft.v1.submission_pb2 import SendMessageRequest
from mailraft.wire.addresses import MailAddress, fold

ENVELOPE_KEYWORD: Final = "$explicitenvelope"


def differs_from_header(record: SubmissionRecord, header: Envelope) -> bool:
    """Return whether the header of a message implies another envelope than its submission had."""
    domain = MailAddress.parse(record.sender).domain
    senders = _fold_addresses([*header.sender_addrs, *header.from_addrs], domain)
    named = _fold_addresses([*header.to_addrs, *header.cc_addrs, *header.bcc_addrs], domain)
    recipients = {fold(each.address) for each in record.recipients}
    return senders[:1] != [fold(record.sender)] or recipients != set(named)


def _fold_addresses(addresses: list[Address], domain: str) -> list[str]:
    mailboxes = (each for each in addresses if each.host or each.without_host)
    return [fold(f"{each.mailbox}@{each.host or domain}") for each in mailboxes]


async def restore_envelope(
    access: AccountAccess, draft: Message, request: SendMessageRequest
) -> SendMessageRequest:
    """Return the request that sends a draft, with the defaults of its cancelled submission."""
    if ENVELOPE_KEYWORD not in draft.keywords:
        return request
    message_id = draft.derived.envelope.message_id
    record = await records.find_by_message_id(access.store, access.account_id, message_id)
    # Another batch of the same message has the same Message-ID, but other recipients.
    if record is None or record.created_ms != draft.internal_time_ms:
        if request.rcpt_to:
            return request
        problem = "must be set, because the envelope of the cancelled message is no longer known"
        raise errors.BadFieldError(fields={"rcpt_to": problem})
    restored = SendMessageRequest()
    restored.CopyFrom(request)
    restored.mail_from = request.mail_from or record.sender
    if not request.rcpt_to:
        restored.rcpt_to.extend(each.address for each in record.recipients)
    return restored
