"""The archive of tombstones, which keeps deleted accounts out of every scan of the accounts.

A tombstone is needed for ever: the next account with its name counts above it, and does not get the
mail of the aliases that are older than the deletion. Both rules know the name, so the archive has
only its hash. A tombstone returns to the rows of its account when the name is used again.

WatchShard, backups and the report of lost changes must find deletions without knowing their names.
An index of the recent deletions therefore keeps each name for as long as changes can be listed.

An expiry of tombstones was rejected, because an old alias would then reach the new owner of a name.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from mailraft.internal.v1.record_pb2 import AccountTombstone, TombstoneArchiveRecord
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import renumber, rules
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.transaction import CommandContext, Transaction

NAME_KEPT_MS: Final = rules.CHANGES_KEPT_MS + 86_400_000


def read(view: View, prefix: bytes) -> AccountTombstone | None:
    """Return the tombstone of the last deleted account with a key prefix, wherever it is stored."""
    stored = view.get(keys.tombstone(prefix))
    if stored is not None:
        return AccountTombstone.FromString(stored)
    stored = view.get(keys.archived_tombstone(prefix))
    if stored is None:
        return None
    tombstone = AccountTombstone.FromString(stored)
    for floor in read_archive_record(view).recovery_floors[tombstone.applied_floors :]:
        renumber.raise_tombstone(tombstone, floor)
    tombstone.ClearField("applied_floors")
    return tombstone


def read_archive_record(view: View) -> TombstoneArchiveRecord:
    """Return the record that describes a shard's archive, or an empty one."""
    return TombstoneArchiveRecord.FromString(view.get(keys.TOMBSTONE_ARCHIVE_RECORD) or b"")


def archive(context: CommandContext, prefix: bytes) -> None:
    """Move a tombstone to the archive, unless its account exists or is still being removed."""
    txn = context.txn
    stored = txn.get(keys.tombstone(prefix))
    if stored is None or txn.get(keys.account_record(prefix)) is not None:
        return
    tombstone = AccountTombstone.FromString(stored)
    if tombstone.clearing:
        return
    record = txn.edit_or_create(keys.TOMBSTONE_ARCHIVE_RECORD, TombstoneArchiveRecord)
    record.archived_count += 1
    tombstone.applied_floors = len(record.recovery_floors)
    txn.put(keys.archived_tombstone(prefix), tombstone)
    txn.delete(keys.tombstone(prefix))
    if tombstone.deleted_ms >= _compute_cutoff_ms(txn, context.now_ms):
        txn.put(keys.recent_deletion(tombstone.deleted_ms, prefix), b"")


def unarchive(txn: Transaction, prefix: bytes) -> None:
    """Return an archived tombstone to the rows of the account that is being created."""
    key = keys.archived_tombstone(prefix)
    if txn.get(key) is not None and (tombstone := read(txn, prefix)) is not None:
        txn.put(keys.tombstone(prefix), tombstone)
        txn.delete(key)


def read_recent(view: View, start: bytes, count: int) -> tuple[list[bytes], bytes]:
    """Return the key prefixes of some recently deleted accounts, and the next `start` or b"".

    The accounts can belong to slots that a split has taken from the shard.
    """
    first, end = keys.RECENT_DELETIONS
    page = [key for key, _ in islice(view.scan(max(start, first), end), count)]
    prefixes = [keys.parse_recent_deletion(key)[1] for key in page]
    return prefixes, page[-1] + b"\0" if len(page) == count else b""


def scan_recent_names(view: View, slots: range) -> Iterator[str]:
    """Yield the name of each recent deletion in some slots whose tombstone is in the archive."""
    for key, _ in view.scan(*keys.RECENT_DELETIONS):
        time_ms, prefix = keys.parse_recent_deletion(key)
        stored = view.get(keys.archived_tombstone(prefix))
        if stored is None or keys.parse_slot(prefix) not in slots:
            continue
        if AccountTombstone.FromString(stored).deleted_ms == time_ms:
            yield keys.parse_account(prefix).decode()


def scan_archived_times(view: View, slots: range) -> Iterator[tuple[bytes, int]]:
    """Yield the hash of the name and the time of each archived deletion, for a restore."""
    for key, value in view.scan(keys.archive(slots.start), keys.archive(slots.stop)):
        if keys.is_archived_tombstone(key):
            yield key[-keys.NAME_DIGEST_BYTES :], AccountTombstone.FromString(value).deleted_ms


def has_expired_names(view: View, now_ms: int) -> bool:
    """Return whether `expire_names` would remove anything."""
    end = keys.recent_deletion(_compute_cutoff_ms(view, now_ms))
    return next(view.scan(keys.RECENT_DELETIONS[0], end), None) is not None


def expire_names(context: CommandContext) -> None:
    """Remove the deletions that are no longer recent from their index."""
    end = keys.recent_deletion(_compute_cutoff_ms(context.txn, context.now_ms))
    context.txn.delete_range(keys.RECENT_DELETIONS[0], end)


def delete_slots(txn: Transaction, first: int, end: int) -> None:
    """Delete the archived rows in a half-open range of slots."""
    start = keys.archive(first)
    stop = keys.archive(end)
    # In a shard without any, the effects must equal those of the releases that have no archive.
    if next(txn.scan(start, stop), None) is not None:
        txn.delete_range(start, stop)


def _compute_cutoff_ms(view: View, now_ms: int) -> int:
    return max(1, ClockJumps.read(view, now_ms).compute_cutoff_ms(NAME_KEPT_MS))
