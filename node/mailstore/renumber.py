"""Raises every counter of a shard that was forced to go on without its majority.

Lost entries may have used MODSEQs, UIDs, and numbers of messages and mailboxes. Used again, they
would stand for other mail: to a client that remembers a state, a UID or an id, and to a restore of
a backup. So every counter is raised above them, and states from before are refused as too old.

Accounts that only lost entries had made are created again as another incarnation, which begins
at 1.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Effect, Put, View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules

# More than were lost of one mailbox, or of one account, while its shard was on its way to be.
UIDS_LOST_MAX = 1 << 20
MAILBOXES_LOST_MAX = 1 << 16
UID_VALIDITIES_LOST_MAX = 1 << 16


def effects(view: View, floor: int) -> tuple[Effect, ...]:
    """Raises MODSEQs and message numbers to `floor`, which lost entries did not reach; UIDs and
    numbers of mailboxes, which have 32 bits, by what may have been lost.
    """
    return tuple(Put(key, value) for key, value in _raised(view, floor))


def _raised(view: View, floor: int) -> Iterator[tuple[bytes, bytes]]:
    at = b""
    while True:
        # The record of an account is the first of its rows, and those of its mailboxes follow.
        rows = view.scan(at, keys.SHARD_ROWS)
        key, stored = next(rows, (b"", b""))
        if not key:
            return
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        at = keys.after(prefix)
        if key == keys.account_record(prefix):
            modseq = _modseq_above(record_pb2.AccountRecord.FromString(stored).modseq, floor)
            yield key, _account(stored, floor, modseq)
            end = keys.mailbox_name(prefix, 0)
            for mailbox, value in rows:
                if mailbox >= end:
                    break
                yield mailbox, _mailbox(value, modseq)
        tombstone = view.get(keys.tombstone(prefix))
        if tombstone is not None:
            yield keys.tombstone(prefix), _tombstone(tombstone, floor)


def _modseq_above(modseq: int, floor: int) -> int:
    """An import that kept UIDs may have raised the account's MODSEQ above the floor already."""
    return floor if modseq < floor else modseq + floor


def _account(stored: bytes, floor: int, modseq: int) -> bytes:
    record = record_pb2.AccountRecord.FromString(stored)
    record.modseq = record.trimmed_modseq = modseq
    record.next_message = floor
    record.next_mailbox = _above(record.next_mailbox, MAILBOXES_LOST_MAX)
    record.last_uid_validity = _above(record.last_uid_validity, UID_VALIDITIES_LOST_MAX)
    # Changes up to here can no longer be asked for; they are trimmed with the next that are due.
    record.trim_due_ms = 0
    return record.SerializeToString(deterministic=True)


def _mailbox(stored: bytes, modseq: int) -> bytes:
    record = record_pb2.MailboxRecord.FromString(stored)
    record.highest_modseq = modseq
    record.uid_next = _above(record.uid_next, UIDS_LOST_MAX)
    return record.SerializeToString(deterministic=True)


def _tombstone(stored: bytes, floor: int) -> bytes:
    record = record_pb2.AccountTombstone.FromString(stored)
    record.next_message = floor
    record.last_uid_validity = _above(record.last_uid_validity, UID_VALIDITIES_LOST_MAX)
    return record.SerializeToString(deterministic=True)


def _above(number: int, lost: int) -> int:
    """Half of what is left at most: there are numbers to give after any count of forces."""
    return number + min(lost, (rules.UINT32_MAX - number) // 2)
