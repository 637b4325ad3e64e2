"""Runs the commands of a log entry in the native core, and reads the rows that it requests."""

from __future__ import annotations

from mailraft.internal.v1.native_pb2 import NativeApplied, NativeRows
from mailraft.node.common.interfaces import Entry, Rows, View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.errors import Refused
from mailraft.node.native.library import core

# Deliveries need two calls to the native core: one to request rows and one for the result. A change
# by UID needs five, because each row determines the next key.
CALLS_MAX = 12
_SLOT_BYTES = keys.U16.size
_NO_SLOT = bytes(_SLOT_BYTES)


def run(view: View, entry: Entry, first: int = 0) -> NativeApplied | None:
    """Run a log entry's commands in the native core, starting with the command at `first`.

    The native core stops at the first command that needs the Python implementation. The result
    contains the rows to write; nothing is written here. Returns None if the native core cannot be
    used.
    """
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
            prefixes = [_prefix_of(name) for name in names]
            rows.prefixes.extend(prefixes)
            slots = {_NO_SLOT + each[_SLOT_BYTES:]: each[:_SLOT_BYTES] for each in prefixes}
            hot, others = _in_slots(hot, slots), _in_slots(others, slots)
        values = (*map(view.get, hot), *(view.get_many(others) if others else ()))
        rows.keys.extend(hot + others)
        rows.values.extend([value or b"" for value in values])
    return None


def rows_of(done: NativeApplied) -> Rows:
    put = dict(zip(done.keys[:], done.values[:], strict=True))
    return Rows(put, done.deleted_keys[:], done.account_keys[:], done.digest_input)


def _in_slots(wanted: list[bytes], slots: dict[bytes, bytes]) -> list[bytes]:
    """Return the requested keys with their real hash slots filled in.

    `slots` maps each account prefix that the native core assumed, which has slot 0, to the real
    slot.
    """
    return [
        slot + key[_SLOT_BYTES:]
        if (slot := slots.get(key[: keys.ACCOUNT_HEADER_BYTES + key[_SLOT_BYTES]]))
        else key
        for key in wanted
    ]


def _prefix_of(account_id: bytes) -> bytes:
    try:
        return prefix_of(account_id.decode())
    except (Refused, UnicodeDecodeError):
        return b""
