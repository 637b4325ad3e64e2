"""Raises all counters of a shard that was forced to continue after losing its majority.

The lost log entries may have assigned MODSEQs, UIDs, message numbers and mailbox numbers. If these
were assigned again, they would mean different messages to a client that has cached them and to a
restore from backup. Every counter is therefore raised above the values that may have been lost, and
earlier states are rejected as too old. An account that existed only in lost entries is created
again as a new incarnation, whose counters start like those of any new account.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Effect, Put, View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.cold import forced_recovery

# Upper bounds on the values that one mailbox or one account can have assigned in lost log entries.
UIDS_LOST_MAX = 1 << 20
MAILBOXES_LOST_MAX = 1 << 16
UID_VALIDITIES_LOST_MAX = 1 << 16


def compute_effects(view: View, floor: int) -> tuple[Effect, ...]:
    """Return the writes that raise the counters of all accounts in a shard.

    MODSEQs and message numbers are raised to `floor`, which the lost entries cannot have reached,
    or by `floor` if they are higher already. UIDs and mailbox numbers have only 32 bits, so they
    are raised by the number of values that may have been lost. The writes also end the current
    history of the shard's cold storage.
    """
    counters = (Put(key, value) for key, value in _renumber_rows(view, floor))
    return (*counters, *_record_floor(view, floor), *forced_recovery.end_history(view))


def _record_floor(view: View, floor: int) -> Iterator[Effect]:
    """Yield the write that raises all archived tombstones, which may be too many to rewrite."""
    stored = view.get(keys.TOMBSTONE_ARCHIVE_RECORD)
    if stored is not None:
        record = record_pb2.TombstoneArchiveRecord.FromString(stored)
        record.recovery_floors.append(floor)
        yield Put(keys.TOMBSTONE_ARCHIVE_RECORD, record.SerializeToString(deterministic=True))


def record_recovery(time_ms: int) -> Effect:
    """Return the write that tells gateways until when submissions may have been lost."""
    record = record_pb2.ClockRecord(format=rules.FORMAT, clock_ms=time_ms)
    return Put(keys.RECOVERY_TIME, record.SerializeToString(deterministic=True))


def read_recovery_time_ms(view: View) -> int:
    """Return the time of the shard's last forced recovery, or 0 if none is recorded."""
    return record_pb2.ClockRecord.FromString(view.get(keys.RECOVERY_TIME) or b"").clock_ms


def _renumber_rows(view: View, floor: int) -> Iterator[tuple[bytes, bytes]]:
    start = b""
    while True:
        # The account record is the first row of an account, and its mailbox records follow.
        rows = view.scan(start, keys.SHARD_ROWS)
        key, stored = next(rows, (b"", b""))
        if not key:
            return
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        start = keys.prefix_end(prefix)
        if key == keys.account_record(prefix):
            account = record_pb2.AccountRecord.FromString(stored)
            modseq = raise_wide_counter(account.modseq, floor)
            yield key, _renumber_account(stored, floor, modseq)
            end = keys.mailbox_name(prefix, 0)
            for mailbox, value in rows:
                if mailbox >= end:
                    break
                yield mailbox, _renumber_mailbox(value, modseq)
        tombstone = view.get(keys.tombstone(prefix))
        if tombstone is not None:
            yield keys.tombstone(prefix), _renumber_tombstone(tombstone, floor)


def raise_wide_counter(number: int, floor: int) -> int:
    """Return a MODSEQ or a message number above all that the lost log entries can have assigned.

    The counter may be above the floor already: message numbers start at the clock, and so does the
    MODSEQ after an import that preserved UIDs.
    """
    return floor if number < floor else number + floor


def _renumber_account(stored: bytes, floor: int, modseq: int) -> bytes:
    record = record_pb2.AccountRecord.FromString(stored)
    record.modseq = record.trimmed_modseq = modseq
    record.next_message = raise_wide_counter(record.next_message, floor)
    record.next_mailbox = raise_counter(record.next_mailbox, MAILBOXES_LOST_MAX)
    record.last_uid_validity = raise_counter(record.last_uid_validity, UID_VALIDITIES_LOST_MAX)
    # Earlier changes can no longer be requested. Their records are removed by the next scheduled
    # trim.
    record.trim_due_ms = 0
    return record.SerializeToString(deterministic=True)


def _renumber_mailbox(stored: bytes, modseq: int) -> bytes:
    record = record_pb2.MailboxRecord.FromString(stored)
    record.highest_modseq = modseq
    record.uid_next = raise_counter(record.uid_next, UIDS_LOST_MAX)
    return record.SerializeToString(deterministic=True)


def _renumber_tombstone(stored: bytes, floor: int) -> bytes:
    record = record_pb2.AccountTombstone.FromString(stored)
    raise_tombstone(record, floor)
    return record.SerializeToString(deterministic=True)


def raise_tombstone(record: record_pb2.AccountTombstone, floor: int) -> None:
    """Raise the counters of a deleted account above those of any successor that was lost."""
    record.next_message = raise_wide_counter(record.next_message, floor)
    record.last_uid_validity = raise_counter(record.last_uid_validity, UID_VALIDITIES_LOST_MAX)
    if record.next_mailbox:  # A lower feature level must not store this field.
        record.next_mailbox = raise_counter(record.next_mailbox, MAILBOXES_LOST_MAX)


def raise_counter(number: int, lost: int) -> int:
    """Return a 32-bit counter raised by `lost`, but by at most half of its remaining range.

    The cap leaves values to assign after any number of forced recoveries.
    """
    return number + min(lost, (rules.UINT32_MAX - number) // 2)
