"""Lists the changes of one mailbox since a MODSEQ (QRESYNC, RFC 7162)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge
from itertools import groupby

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.changes import state_too_old_error

# This bit is set in the returned MODSEQ (real values are below 2^63) while a client pages through
# its initial synchronization. UIDs that vanished before it started are irrelevant to it, so trimmed
# history is not an error.
INITIAL_SYNC_BIT = 1 << 63
# When a page exceeds this size, it ends before the next MODSEQ.
PAGE_MAX_BYTES = 2 * 1024 * 1024
_CHANGE_BYTES = 48  # The approximate size of a change without keywords.


@dataclass(frozen=True, slots=True)
class ChangedMessage:
    """The current UID, MODSEQ and flags of a changed message in one mailbox."""

    uid: int
    message: int
    modseq: int
    keywords: Sequence[str]
    deleted: bool


@dataclass(slots=True)
class MailboxChangePage:
    mailbox: record_pb2.MailboxRecord
    changed: list[ChangedMessage] = field(default_factory=list)
    vanished: list[int] = field(default_factory=list)  # UIDs in ascending order.
    modseq: int = 0  # The MODSEQ that this page reaches, to be passed as the next `since`.
    more: bool = False


def list_mailbox_changes(
    view: View, account_id: str, number: int, uid_validity: int, since: int, count: int
) -> MailboxChangePage:
    """Return a page of about `count` changes of a mailbox after the MODSEQ `since`.

    Changes are in MODSEQ order, and the changes of one MODSEQ are never split across pages. If
    `since` is 0, all messages of the mailbox are listed. Raises UID_VALIDITY_MISMATCH or
    STATE_TOO_OLD.
    """
    record = queries.get_mailbox(view, account_id, number)
    queries.check_uid_validity(record, uid_validity)
    prefix = account_key_prefix(account_id)
    is_initial_sync = not since or bool(since & INITIAL_SYNC_BIT)
    since &= ~INITIAL_SYNC_BIT
    # A client that has seen the mailbox's last change misses nothing, however old that change is.
    gap_below = min(queries.get_account(view, account_id).trimmed_modseq, record.highest_modseq)
    if not is_initial_sync and since < gap_below:
        raise state_too_old_error(
            "expunged UIDs since this MODSEQ are no longer retained; resynchronize in full"
        )
    page = MailboxChangePage(record, modseq=max(since, record.highest_modseq))
    size_bytes = change_count = 0
    last = since
    for modseq, rows in groupby(_scan_changes(view, prefix, number, since), key=lambda row: row[0]):
        if change_count and (change_count >= count or size_bytes > PAGE_MAX_BYTES):
            page.more = True
            page.modseq = last | (INITIAL_SYNC_BIT if is_initial_sync else 0)
            break
        for _, uid, message in rows:
            change_count += 1
            if message is None:
                page.vanished.append(uid)
                continue
            changed_message = _read_changed_message(view, prefix, number, uid, message)
            page.changed.append(changed_message)
            size_bytes += _CHANGE_BYTES + sum(map(len, changed_message.keywords))
        last = modseq
    page.vanished.sort()
    return page


def _scan_changes(
    view: View, prefix: bytes, number: int, since: int
) -> Iterator[tuple[int, int, bytes | None]]:
    """Return an iterator over a mailbox's changes after `since`, in MODSEQ order.

    Each item is (MODSEQ, UID, encoded message number), with None as the number of a vanished UID.
    """
    touched = view.scan(
        keys.modseq_index(prefix, number, since + 1), keys.modseq_index(prefix, number + 1)
    )
    vanished = view.scan(
        keys.vanished_record(prefix, number, since + 1), keys.vanished_record(prefix, number + 1)
    )
    changes = ((*keys.parse_mailbox_change(key), value) for key, value in touched)
    if not since:
        return changes  # An initial synchronization does not need the vanished UIDs.
    removals = ((*keys.parse_mailbox_change(key), None) for key, _ in vanished)
    return merge(changes, removals, key=lambda row: row[:2])


def _read_changed_message(
    view: View, prefix: bytes, number: int, uid: int, target: bytes
) -> ChangedMessage:
    message = int(keys.U64.unpack(target)[0])
    stored = view.get(keys.message_record(prefix, message))
    assert stored is not None, f"a change row refers to missing message {message}"
    record = record_pb2.MessageRecord.FromString(stored)
    member = next(each for each in record.memberships if each.mailbox == number)
    assert member.uid == uid, f"message {message} has UID {member.uid}, not {uid}"
    return ChangedMessage(uid, message, member.modseq, record.keywords, member.deleted)
