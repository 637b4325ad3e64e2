"""Lists the contents of a kept copy, so that an operator can compare them with the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.divergence_points import ACCOUNTS_PER_READ_MAX, iter_accounts
from mailraft.node.mailstore.queries.documents import scan_names
from mailraft.node.mailstore.splits import ownership
from mailraft.node.repair import account_history, copied_settings
from mailraft.wire import documents, reserved_attributes

MESSAGES_PER_RESPONSE_MAX: Final = 2_000
SETTINGS_PART_BYTES: Final = 256 * 1024
# One of these changes is usually old enough to have survived.
CHANGE_TIMES_MAX: Final = 200
_MAILBOXES_END: Final = 2**32 - 1


def list_mail(view: View, *, with_settings: bool = False) -> Iterator[pb.ListCopiedMailResponse]:
    """Yield the accounts that a shard owns, with their messages, in responses of bounded size.

    `with_settings` adds what the accounts store besides mail, and finally the names of the shard.
    """
    response = pb.ListCopiedMailResponse()
    count = 0
    size_bytes = 0
    for account in _iter_accounts(view, with_settings=with_settings):
        response.accounts.append(account)
        count += len(account.messages)
        size_bytes += sum(map(len, account.settings_parts))
        is_full = count >= MESSAGES_PER_RESPONSE_MAX or size_bytes >= SETTINGS_PART_BYTES
        if is_full or len(response.accounts) == ACCOUNTS_PER_READ_MAX:
            yield response
            response = pb.ListCopiedMailResponse()
            count = 0
            size_bytes = 0
    yield response
    if with_settings:
        for names in copied_settings.iter_names(view):
            yield pb.ListCopiedMailResponse(names=names)


def _iter_accounts(view: View, *, with_settings: bool) -> Iterator[pb.CopiedAccount]:
    """Yield each account, and a large one in several parts."""
    slots = ownership.read_slots(view)
    for prefix, record in iter_accounts(view):
        if keys.parse_slot(prefix) not in slots:
            continue
        name = keys.parse_account(prefix).decode()
        attributes = {each.key: each.value for each in record.attributes}
        part = pb.CopiedAccount(
            account_id=name,
            created_ms=record.created_ms,
            creation=attributes.get(reserved_attributes.CREATION, ""),
            queued_modseqs=_list_queued_modseqs(view, name),
        )
        settings = b""
        if with_settings:
            times = account_history.scan_times(view, name, record.modseq)
            part.change_times_ms.update(dict(islice(times, CHANGE_TIMES_MAX)))
            settings = copied_settings.read_settings(view, name).SerializeToString()
        for start in range(0, len(settings), SETTINGS_PART_BYTES):
            if part.settings_parts:
                yield part
                part = pb.CopiedAccount(account_id=name)
            part.settings_parts.append(settings[start : start + SETTINGS_PART_BYTES])
        for message in _iter_messages(view, prefix):
            part.messages.add(
                message=message.message,
                sha256=message.sha256,
                created_modseq=message.created_modseq,
                modseq=message.modseq,
                internal_time_ms=message.internal_time_ms,
            )
            if len(part.messages) == MESSAGES_PER_RESPONSE_MAX:
                yield part
                part = pb.CopiedAccount(account_id=name)
        yield part


def _iter_messages(view: View, prefix: bytes) -> Iterator[record_pb2.MessageRecord]:
    """Yield the messages of an account, except those that only deleted mailboxes still have."""
    end = keys.mailbox_record(prefix, _MAILBOXES_END)
    rows = view.scan(keys.mailbox_record(prefix), end)
    mailboxes = {record_pb2.MailboxRecord.FromString(value).mailbox for _, value in rows}
    end = keys.message_record(prefix, keys.INDEX_END)
    for _, value in view.scan(keys.message_record(prefix), end):
        message = record_pb2.MessageRecord.FromString(value)
        if any(each.mailbox in mailboxes for each in message.memberships):
            yield message


def _list_queued_modseqs(view: View, account_id: str) -> list[int]:
    rows = scan_names(view, account_id, 0, documents.QUEUE.prefix)
    modseqs = {name: record.modseq for name, record in rows if record is not None}
    # Each attempt changes the entry, but not the first chunk of its message.
    entries = filter(documents.is_queued_mail, modseqs)
    return [modseqs.get(f"{each}/0", modseqs[each]) for each in entries]
