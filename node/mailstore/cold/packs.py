"""The life cycle of packs, and the accounting of the cold bodies that are located in them.

A pack is open, then sealed, then dead. Only an open pack gains bodies, and a pack dies only when it
has none. No body can therefore ever be located in a dead pack, which makes it safe to delete.
"""

from __future__ import annotations

from mailraft.internal.v1 import cold_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.transaction import Transaction


def edit_shard(txn: Transaction) -> cold_pb2.ColdShardRecord:
    return txn.edit_or_create(keys.COLD_SHARD, cold_pb2.ColdShardRecord)


def add_body(txn: Transaction, index: int, ordinal: int, body: cold_pb2.ColdBodyRecord) -> None:
    """Locate a body that is not cold in an open pack."""
    pack, shard = _edit_pack(txn, body.pack), edit_shard(txn)
    txn.put(keys.cold_body(index, ordinal), body)
    txn.put(keys.pack_member(body.pack, index, ordinal), b"")
    pack.live_bodies += 1
    pack.live_bytes += body.length_bytes
    shard.bodies += 1
    shard.body_bytes += body.length_bytes
    shard.summary_bytes += len(body.summary)


def remove_body(txn: Transaction, index: int, ordinal: int, now_ms: int) -> None:
    """Remove the location of a body that is deleted, recalled or repacked, if it is cold."""
    body = txn.read(keys.cold_body(index, ordinal), cold_pb2.ColdBodyRecord)
    if body is None:
        return
    pack, shard = _edit_pack(txn, body.pack), edit_shard(txn)
    txn.delete(keys.cold_body(index, ordinal))
    txn.delete(keys.pack_member(body.pack, index, ordinal))
    pack.live_bodies -= 1
    pack.live_bytes -= body.length_bytes
    shard.bodies -= 1
    shard.body_bytes -= body.length_bytes
    shard.summary_bytes -= len(body.summary)
    if pack.state == cold_pb2.PACK_STATE_SEALED:
        update_sealed(shard, pack, now_ms)


def seal(shard: cold_pb2.ColdShardRecord, pack: cold_pb2.PackRecord, now_ms: int) -> None:
    """Seal an open pack."""
    pack.state = cold_pb2.PACK_STATE_SEALED
    update_sealed(shard, pack, now_ms)


def update_sealed(shard: cold_pb2.ColdShardRecord, pack: cold_pb2.PackRecord, now_ms: int) -> None:
    """Record when a sealed pack first contains garbage, and when it loses its last body."""
    # A body that was skipped or repacked counts as garbage too. Its mail may be deleted later, and
    # nothing would then point to this copy.
    if pack.live_bytes < pack.content_bytes and not pack.garbage_ms:
        pack.garbage_ms = max(now_ms, 1)
    if not pack.live_bodies:
        pack.state, pack.dead_ms = cold_pb2.PACK_STATE_DEAD, now_ms
        shard.dead_packs += 1
        shard.dead_pack_bytes += pack.size_bytes


def _edit_pack(txn: Transaction, pack_id: bytes) -> cold_pb2.PackRecord:
    pack = txn.edit(keys.pack(pack_id), cold_pb2.PackRecord)
    assert pack is not None, f"pack {pack_id.hex()} has no record"
    return pack
