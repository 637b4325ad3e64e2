"""Separates a shard's cold storage from the history that a forced recovery has lost."""

from __future__ import annotations

from mailraft.internal.v1 import cold_pb2, record_pb2
from mailraft.node.common.interfaces import Effect, View
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import packs, rows
from mailraft.node.mailstore.transaction import Transaction


def end_history(view: View) -> tuple[Effect, ...]:
    """Return the writes that seal the open packs and make the next leader begin a new history."""
    current = rows.read_shard(view)
    if current is None or not current.history:
        return ()
    txn = Transaction(view)
    shard = packs.edit_shard(txn)
    shard.earlier_histories.append(shard.history)
    shard.ClearField("history")
    now_ms = record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"").clock_ms
    for pack_id, pack in rows.scan_packs(view):
        if pack.state == cold_pb2.PACK_STATE_OPEN:
            # The lost entries may have repacked bodies into this pack and deleted their source.
            pack.keep_object = True
            packs.seal(shard, pack, now_ms)
            txn.put(keys.pack(pack_id), pack)
    return txn.effects()
