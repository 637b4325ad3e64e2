"""Decides from the replicated state which slots a shard may serve.

A cluster map can be stale, and both sides of a split hold each other's rows for a while. Such rows
are foreign: no caller may read or change them.
"""

from __future__ import annotations

import functools

from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COMMITTED, SPLIT_PHASE_PRUNING, SplitRecord
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.v1 import error_pb2
from mailraft.wire.slots import SLOTS, compute_slot

ALL_SLOTS = range(SLOTS)


def read_split(view: View) -> SplitRecord:
    """Return a new copy of a shard's record, or that of a shard that was never split."""
    stored = view.get(keys.SPLIT)
    if stored is None:
        return SplitRecord(format=rules.FORMAT, last_slot=SLOTS - 1)
    return SplitRecord.FromString(stored)


def read_slots(view: View) -> range:
    """Return the range outside which all slots are foreign. The map may assign only part of it."""
    stored = view.get(keys.SPLIT)
    return ALL_SLOTS if stored is None else _parse_slots(stored)


def has_foreign_rows(record: SplitRecord) -> bool:
    """Return whether a shard has yet to delete the other side of its last split."""
    return record.phase in {SPLIT_PHASE_COMMITTED, SPLIT_PHASE_PRUNING}


def check_owned(view: View, name: str) -> None:
    """Raise STALE_ROUTE if the slot of an account or an alias is foreign."""
    slots = read_slots(view)
    if slots is not ALL_SLOTS and compute_slot(name) not in slots:
        raise MailstoreError(
            error_pb2.ERROR_REASON_STALE_ROUTE, "the shard was split, and another one has this name"
        )


@functools.lru_cache(maxsize=4_096)
def _parse_slots(stored: bytes) -> range:
    record = SplitRecord.FromString(stored)
    return range(record.first_slot, record.last_slot + 1)
