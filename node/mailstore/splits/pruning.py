"""Deletes the foreign rows of a shard in bounded steps after a split.

Stored replies stay until they expire, and a maintenance task removes itself when it is due.
"""

from __future__ import annotations

from mailraft.internal.v1 import record_pb2, split_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import divergence_points, rules
from mailraft.node.mailstore.accounts import account_delete, tombstones
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.wire.slots import SLOTS


def prune(context: CommandContext, record: split_pb2.SplitRecord) -> None:
    """Delete some foreign accounts, and record the progress or the end of the phase in `record`."""
    # Readers use the other side's copy, so these bodies need no grace period. With one, the disks
    # would hold the shard twice for an hour, and a further split would copy the garbage too.
    context = context._replace(now_ms=max(1, context.now_ms - rules.BODY_GRACE_MS))
    for first, end in ((0, record.first_slot), (record.last_slot + 1, SLOTS)):
        start, stop = max(keys.U16.pack(first), record.pruned_before), keys.U16.pack(end)
        if start < stop:
            record.pruned_before = _prune_accounts(context, start, stop)
            if record.pruned_before == stop:
                context.txn.delete_range(keys.alias(first), keys.alias(end))
                context.txn.delete_range(keys.name_pointers(first), keys.name_pointers(end))
                divergence_points.delete_slots(context.txn, first, end)
                tombstones.delete_slots(context.txn, first, end)
            return
    record.phase, record.pruned_before = split_pb2.SPLIT_PHASE_UNSPECIFIED, b""


def _prune_accounts(context: CommandContext, start: bytes, stop: bytes) -> bytes:
    """Delete the first accounts in a range of keys, and return the key at which to continue."""
    txn, budget, position = context.txn, context.step_messages, start
    prefixes = []
    while budget > 0:
        key, _ = next(txn.scan(position, stop), (b"", b""))
        if not key:
            position = stop
            break
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        prefixes.append(prefix)
        budget = account_delete.release_references(context, prefix, budget)
        if budget > 0:
            position, budget = keys.prefix_end(prefix), budget - 1
        else:  # Until the next step, the account is like any other that is being deleted.
            tombstone = record_pb2.AccountTombstone(format=rules.FORMAT, clearing=True)
            txn.put(keys.tombstone(prefix), tombstone)
    if start < position:  # Each range deletion slows the store, so many accounts share one.
        txn.delete_range(start, position)
    for prefix in prefixes:  # Derived data follows this key.
        txn.delete(keys.account_record(prefix))
    return position
