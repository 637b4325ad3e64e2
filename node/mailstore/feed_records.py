"""Appends, reads and trims the records of a shard's feed.

The records have consecutive sequence numbers, so a position is valid on every replica, and reading
from it costs the same however many accounts exist. Both sides of a split keep all earlier records
and continue the numbering. A shard records nothing until its first consumer starts the feed.

These alternatives were rejected:

- The change records of accounts would need no further row, but resuming from them scans every
  account, and they vanish with their account.
- The Raft log is compacted too soon.
- The events of submissions would be lost in a rename if they were stored in the account, and a
  status that was read on demand could have changed again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from mailraft.internal.v1 import command_pb2, feed_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.clock.jumps import ClockJumps, read_history
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.wire.submissions import RENAMES_DOCUMENT


def start(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Apply StartFeed."""
    txn = context.txn
    if not is_started(txn):
        head = feed_pb2.FeedHeadRecord(format=rules.FORMAT, feed_id=command.start_feed.feed_id)
        txn.put(keys.FEED_HEAD, head)
        txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord).next_feed_sequence = 1
    return command_pb2.Reply(format=rules.FORMAT, barrier=command_pb2.BarrierReply())


def is_started(txn: Transaction) -> bool:
    clock = txn.read(keys.SHARD_CLOCK, record_pb2.ClockRecord)
    return clock is not None and clock.next_feed_sequence > 0


def append(
    context: CommandContext,
    prefix: bytes,
    account: record_pb2.AccountRecord,
    objects: Iterable[feed_pb2.FeedObject] = (),
    submission: command_pb2.DocumentChange | None = None,
) -> None:
    """Record one change to an account, unless the feed is not started or the change is empty."""
    if not is_started(context.txn):
        return
    record = feed_pb2.FeedRecord(
        format=rules.FORMAT,
        account_id=keys.parse_account(prefix).decode(),
        restore_epoch=account.restore_epoch,
        creation_index=account.creation_index,
        modseq=account.modseq,
        time_ms=context.now_ms,
        cause=context.cause,
        objects=objects,
    )
    if submission is not None:
        record.submission_changes = submission.submission_changes
        if submission.with_rename_history:
            record.rename_history = read_rename_history(context.txn, prefix)
    if record.objects or submission is not None:
        clock = context.txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord)
        context.txn.put(keys.feed_record(clock.next_feed_sequence), record)
        clock.next_feed_sequence += 1


def trim(txn: Transaction, clock: record_pb2.ClockRecord) -> None:
    """Remove the expired records with one range deletion."""
    end = clock.next_feed_sequence
    if not end:
        return
    first, _ = next(scan(txn, 0, end), (end, None))
    cutoff_ms = ClockJumps.read(txn, clock.clock_ms).compute_cutoff_ms(rules.CHANGES_KEPT_MS)
    history = read_history(txn)

    def estimate_time_ms(sequence: int) -> int:
        # The repair after a rewind cannot redate these records, because cursors hold their times.
        time_ms = read_time_ms(txn, sequence) or 0
        if history is not None and time_ms > clock.clock_ms:
            return history.rewound_to_ms
        return time_ms

    # Times can descend after a rewind. The search still ends directly after an expired record, and
    # all records before that one were written earlier.
    count = bisect_left(range(first, end), cutoff_ms, key=estimate_time_ms)
    if count:
        txn.delete_range(keys.feed_record(first), keys.feed_record(first + count))


def scan(view: View, first: int, end: int) -> Iterator[tuple[int, feed_pb2.FeedRecord]]:
    """Yield the records in a half-open range of sequence numbers, each with its number."""
    for key, value in view.scan(keys.feed_record(first), keys.feed_record(end)):
        yield keys.parse_feed_sequence(key), feed_pb2.FeedRecord.FromString(value)


def read_time_ms(view: View, sequence: int) -> int | None:
    """Return the time of a record, or None if the record does not exist."""
    stored = view.get(keys.feed_record(sequence))
    return None if stored is None else feed_pb2.FeedRecord.FromString(stored).time_ms


def read_next_sequence(view: View) -> int:
    """Return the sequence number of the next change, or 0 if the feed is not started."""
    return record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"").next_feed_sequence


def read_rename_history(view: View, prefix: bytes) -> bytes:
    """Return the encoded history of an account's renames, which is empty if it has none."""
    return view.get(keys.document_content(prefix, RENAMES_DOCUMENT)) or b""


def read_feed_id(view: View) -> int:
    return feed_pb2.FeedHeadRecord.FromString(view.get(keys.FEED_HEAD) or b"").feed_id
