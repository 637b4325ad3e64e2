"""Has the native core run commands of an entry, and reads for it the rows that it wants."""

from __future__ import annotations

from mailraft.internal.v1.native_pb2 import NativeApplied, NativeRows
from mailraft.node.interfaces import Entry, Rows, View
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.errors import Refused
from mailraft.node.native.library import core

# Deliveries take three calls: for accounts, for rows, for the result. A change by UID takes six,
# since each row names the next.
CALLS_MAX = 12


def run(view: View, entry: Entry, first: int = 0) -> NativeApplied | None:
    """What the commands from `first` up to the next unusual one do. Changes nothing."""
    rows = NativeRows()
    rows.index, rows.first = entry.index, first
    for _ in range(CALLS_MAX):
        done = core.apply(entry.payload, rows)
        if done is None:
            return None
        names, hot, others = (
            done.wanted_account_ids[:],
            done.wanted_hot_keys[:],
            done.wanted_keys[:],
        )
        if not (names or hot or others):
            return done
        if names:
            rows.account_ids.extend(names)
            rows.prefixes.extend([_prefix_of(name) for name in names])
        values = (*map(view.get, hot), *(view.get_many(others) if others else ()))
        rows.keys.extend(hot + others)
        rows.values.extend([value or b"" for value in values])
    return None


def rows_of(done: NativeApplied) -> Rows:
    put = dict(zip(done.keys[:], done.values[:], strict=True))
    return Rows(put, done.deleted_keys[:], done.account_keys[:], done.digest_input)


def _prefix_of(account_id: bytes) -> bytes:
    try:
        return prefix_of(account_id.decode())
    except (Refused, UnicodeDecodeError):
        return b""
