"""Lists the changes of a shard since a given time, for external indexers (WatchShard).

Every change record has the value of the shard's clock at its command. That clock is the same on all
replicas, so between two rewinds a time is a cursor that is valid on any replica. The records of
each account are searched backwards for the first record at or after that time.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.clock import jumps
from mailraft.node.mailstore.queries.changes import state_too_old_error

ROWS_MAX = 200  # The maximum number of change records that one call reads from an account.


@dataclass(frozen=True, slots=True)
class ShardFeedChange:
    """The change of one object, with the state of its account after that change."""

    change: record_pb2.ObjectChange
    state: command_pb2.AccountState


def count_rewinds(view: View) -> int:
    """Return how often the shard's clock has been set back."""
    history = jumps.read_history(view)
    return 0 if history is None else history.rewinds


def translate_time_ms(view: View, since_ms: int, rewinds: int) -> int:
    """Return the time from which to continue a cursor that was issued after `rewinds` rewinds."""
    history = jumps.read_history(view)
    if history is None or history.rewinds <= rewinds:
        return since_ms
    if history.rewinds > rewinds + 1:
        raise state_too_old_error("the shard's clock was rewound repeatedly; resynchronize in full")
    return min(since_ms, history.rewound_to_ms)


def check_time(view: View, since_ms: int) -> None:
    """Raise STATE_TOO_OLD if the changes since `since_ms` may already have been trimmed.

    Zero is the clock of a shard that has not applied a command yet, so it is always accepted here;
    list_changes_since() checks it per account.
    """
    clock_jumps = jumps.ClockJumps.read(view, jumps.read_clock_ms(view))
    if 0 < since_ms < clock_jumps.compute_cutoff_ms(rules.CHANGES_KEPT_MS):
        raise state_too_old_error(
            "changes since this time are no longer retained; resynchronize in full"
        )


def list_changes_since(
    view: View, account_id: str, since_ms: int, after_modseq: int
) -> tuple[list[ShardFeedChange], int]:
    """Return a page of an account's changes at or after `since_ms`, oldest first.

    A nonzero `after_modseq` continues a previous page. The second result is the `after_modseq` for
    the next page, or 0 after the last page. The deletion of an earlier account with this id is
    listed first. Raises STATE_TOO_OLD if the history was trimmed.
    """
    prefix = account_key_prefix(account_id)
    changes = [] if after_modseq else list(_yield_account_deletion(view, prefix, since_ms))
    stored = view.get(keys.account_record(prefix))
    if stored is None:
        return changes, 0
    account = record_pb2.AccountRecord.FromString(stored)
    if not since_ms:
        check_time(view, account.created_ms)
    begin = (
        after_modseq + 1
        if after_modseq
        else _find_first_modseq_since(view, prefix, account, since_ms)
    )
    resume_modseq = 0
    end = keys.change(prefix, account.modseq + 1)
    for key, value in islice(view.scan(keys.change(prefix, begin), end), ROWS_MAX):
        modseq = int(keys.U64.unpack(key[-8:])[0])
        state = command_pb2.AccountState(
            restore_epoch=account.restore_epoch,
            creation_index=account.creation_index,
            modseq=modseq,
        )
        row = record_pb2.ChangeRecord.FromString(value)
        changes += [ShardFeedChange(each, state) for each in row.changes]
        resume_modseq = modseq if modseq < account.modseq else 0
    return changes, resume_modseq


def _find_first_modseq_since(
    view: View, prefix: bytes, account: record_pb2.AccountRecord, since_ms: int
) -> int:
    """Return the account's first MODSEQ whose change happened at or after `since_ms`.

    Change times never decrease, and most callers want recent changes, so this is an exponential
    search backwards from the newest record, followed by a binary search.
    """
    # After a jump of the MODSEQ, change records can still exist below trimmed_modseq.
    high, step = account.modseq + 1, 1
    oldest, _ = next(view.scan(keys.change(prefix), keys.change(prefix, high)), (b"", b""))
    low = int(keys.U64.unpack(oldest[-8:])[0]) if oldest else high
    while low < high:
        middle = max(low, high - step) if step else (low + high) // 2
        key, value = next(
            view.scan(keys.change(prefix, middle), keys.change(prefix, high)), (b"", b"")
        )
        if not key or record_pb2.ChangeRecord.FromString(value).time_ms >= since_ms:
            high, step = middle, 2 * step
        else:
            low, step = int(keys.U64.unpack(key[-8:])[0]) + 1, 0
    return low


def _yield_account_deletion(view: View, prefix: bytes, since_ms: int) -> Iterator[ShardFeedChange]:
    row = tombstones.read(view, prefix)
    if row is not None and row.deleted_ms >= since_ms:
        change = record_pb2.ObjectChange(
            object=record_pb2.OBJECT_KIND_ACCOUNT, change=record_pb2.CHANGE_KIND_DESTROYED
        )
        state = command_pb2.AccountState(
            restore_epoch=row.restore_epoch, creation_index=row.creation_index, modseq=row.modseq
        )
        yield ShardFeedChange(change, state)
