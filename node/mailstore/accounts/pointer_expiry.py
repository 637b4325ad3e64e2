"""Removes the name pointers that lead nowhere, in two steps.

A pointer is stored before its name is created in another shard, so a single check could remove the
pointer of a name that is about to exist. The first check therefore only marks the pointer. Whoever
creates the name clears that mark, and a pointer goes only if the same mark has outlasted any call.

Gateways find the time of an account's deletion through its pointer. The spelling of a deleted
account therefore stays in the archive, where it can be read only by somebody who knows the address.
"""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.internal.v1.command_pb2 import PointerChange
from mailraft.internal.v1.record_pb2 import ArchivedSpellingsRecord
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts import name_pointers
from mailraft.node.mailstore.errors import bad_field_error
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext, Transaction

ARCHIVED_SPELLINGS_MAX: Final = 4  # This is part of the meaning of a log entry.


def apply(context: CommandContext, change: PointerChange) -> None:
    """Change a pointer, unless it has been written since the proposer read it."""
    txn = context.txn
    if change.slot not in ownership.read_slots(txn):
        return
    key = name_pointers.build_key(change.slot, change.folded_name, change.name)
    stored = txn.get(key)
    if stored is None or parse_mark_ms(stored) != change.expected_mark_ms:
        return
    match change.action:
        case PointerChange.ACTION_MARK:
            txn.put(key, keys.U64.pack(context.now_ms))
        case PointerChange.ACTION_UNMARK:
            txn.put(key, b"")
        case PointerChange.ACTION_REMOVE:
            txn.delete(key)
        case PointerChange.ACTION_ARCHIVE:
            txn.delete(key)
            _archive_spelling(txn, change)
        case _:
            raise bad_field_error("the change of a pointer has an invalid action")


def parse_mark_ms(stored: bytes) -> int:
    """Return the time at which a pointer was found to lead nowhere, or 0."""
    return int.from_bytes(stored)


def list_archived_spellings(view: View, slot: int, folded: str) -> list[str]:
    """Return the last spellings of a folded name that deleted accounts have had."""
    stored = view.get(keys.archived_spellings(slot, folded))
    if stored is None:
        return []
    spellings = ArchivedSpellingsRecord.FromString(stored).spellings
    return [_toggle_mask(each, folded).decode() or folded for each in spellings]


def _archive_spelling(txn: Transaction, change: PointerChange) -> None:
    folded = change.folded_name
    masked = b"" if change.name == folded else _toggle_mask(change.name.encode(), folded)
    key = keys.archived_spellings(change.slot, folded)
    record = txn.edit_or_create(key, ArchivedSpellingsRecord)
    spellings = [each for each in record.spellings if each != masked]
    spellings.append(masked)
    record.spellings[:] = spellings[-ARCHIVED_SPELLINGS_MAX:]


def _toggle_mask(data: bytes, folded: str) -> bytes:
    mask = hashlib.shake_256(folded.encode()).digest(len(data))
    return bytes(byte ^ other for byte, other in zip(data, mask, strict=True))
