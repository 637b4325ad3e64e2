"""Runs the commands of a log entry in the native core, and reads the rows that it requests."""

from __future__ import annotations

from mailraft.internal.v1.native_pb2 import NativeApplied, NativeRows
from mailraft.node.common.interfaces import EffectRows, Entry, View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import Transaction
from mailraft.node.native.library import core

# Deliveries need two calls to the native core: one to request rows and one for the result. A change
# by UID needs five, because each row determines the next key.
CALLS_MAX = 12
_SLOT_BYTES = keys.U16.size
_NO_SLOT = bytes(_SLOT_BYTES)


class NativeRun:
    """The native core's work on one log entry, which keeps its rows while Python runs a command.

    The native core stops at the first command that needs the Python implementation. A result
    contains the rows to write; nothing is written here. None means that it cannot be used.
    """

    __slots__ = ("_entry", "_rows", "_supplied_writes", "_view")

    def __init__(self, view: View, entry: Entry) -> None:
        self._view = view
        self._entry = entry
        self._rows = NativeRows()
        self._rows.index = entry.index
        self._supplied_writes: dict[bytes, bytes | None] = {}

    def start(self) -> NativeApplied | None:
        return _apply(self._view, self._entry, self._rows)

    def resume(self, txn: Transaction, first: int) -> NativeApplied | None:
        """Continue with the command at `first`. `txn` holds the writes of all earlier commands."""
        if txn.has_deleted_ranges:
            return None  # They may cover rows that have already been supplied.
        writes = txn.collect_writes(known=self._supplied_writes)
        self._supplied_writes.update(writes)
        self._rows.first = first
        self._rows.keys.extend(list(writes))
        self._rows.values.extend([value or b"" for value in writes.values()])
        # The core also requests supplied rows, if it did not know their account's hash slot.
        return _apply(txn, self._entry, self._rows)


def _apply(view: View, entry: Entry, rows: NativeRows) -> NativeApplied | None:
    """Call the native core, and add the rows that it requests to `rows`, until it has a result."""
    for _ in range(CALLS_MAX):
        result = core.apply(entry.payload, rows)
        if result is None:
            return None
        account_ids, hot_keys, other_keys = (
            result.wanted_account_ids[:],
            result.wanted_hot_keys[:],
            result.wanted_keys[:],
        )
        if not (account_ids or hot_keys or other_keys):
            return result
        if account_ids:
            rows.account_ids.extend(account_ids)
            prefixes = [_prefix_or_empty(name) for name in account_ids]
            owned = ownership.read_slots(view)
            if owned is not ownership.ALL_SLOTS and any(
                each and keys.parse_slot(each) not in owned for each in prefixes
            ):
                return None  # Only Python checks which accounts a shard owns.
            rows.prefixes.extend(prefixes)
            slots = {_NO_SLOT + prefix[_SLOT_BYTES:]: prefix[:_SLOT_BYTES] for prefix in prefixes}
            hot_keys, other_keys = (
                _fill_in_slots(hot_keys, slots),
                _fill_in_slots(other_keys, slots),
            )
        values = (*map(view.get, hot_keys), *(view.get_many(other_keys) if other_keys else ()))
        rows.keys.extend(hot_keys + other_keys)
        rows.values.extend([value or b"" for value in values])
    return None


def to_rows(result: NativeApplied) -> EffectRows:
    put = dict(zip(result.keys[:], result.values[:], strict=True))
    return EffectRows(put, result.deleted_keys[:], result.account_keys[:], result.digest_input)


def _fill_in_slots(requested_keys: list[bytes], slots: dict[bytes, bytes]) -> list[bytes]:
    """Return the requested keys with their real hash slots filled in.

    `slots` maps each account prefix that the native core assumed, which has slot 0, to the real
    slot.
    """
    return [
        slot + key[_SLOT_BYTES:]
        if (slot := slots.get(key[: keys.ACCOUNT_HEADER_BYTES + key[_SLOT_BYTES]]))
        else key
        for key in requested_keys
    ]


def _prefix_or_empty(account_id: bytes) -> bytes:
    try:
        return account_key_prefix(account_id.decode())
    except MailstoreError, UnicodeDecodeError:
        return b""
