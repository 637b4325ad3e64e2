"""Recomputes the totals and the index of a shard's cold storage, and checks its packs."""

from __future__ import annotations

from collections import defaultdict

from mailraft.internal.v1 import cold_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import rows


def audit_cold_storage(view: View) -> set[rows.Position]:
    """Check invariants 21 and 22, and return the positions of the cold bodies."""
    shard = rows.read_shard(view)
    if shard is None:
        assert not list(view.scan(*keys.COLD_ROWS))
        return set()
    bodies, packs = dict(rows.scan_bodies(view)), dict(rows.scan_packs(view))
    lengths: dict[bytes, list[int]] = defaultdict(list)
    for position, body in bodies.items():
        assert view.get(keys.blob(*position)) is not None, f"{position} is cold but was deleted"
        assert body.pack in packs, f"{position} is located in an unknown pack"
        lengths[body.pack].append(body.length_bytes)
    members = {keys.pack_member(body.pack, *position) for position, body in bodies.items()}
    assert {key for key, _ in view.scan(*keys.PACK_MEMBERS)} == members
    for pack_id, pack in packs.items():
        assert pack.name.startswith(f"{shard.directory}/")
        assert not rows.is_abandoned(view, pack_id)
        _audit_pack(pack, lengths[pack_id])
    dead = [pack for pack in packs.values() if pack.state == cold_pb2.PACK_STATE_DEAD]
    assert shard.bodies == len(bodies)
    assert shard.body_bytes == sum(body.length_bytes for body in bodies.values())
    assert shard.summary_bytes == sum(len(body.summary) for body in bodies.values())
    assert (shard.packs, shard.dead_packs) == (len(packs), len(dead))
    assert shard.pack_bytes == sum(pack.size_bytes for pack in packs.values())
    assert shard.dead_pack_bytes == sum(pack.size_bytes for pack in dead)
    assert shard.abandoned_packs == len(list(view.scan(*keys.ABANDONED_PACKS)))
    return set(bodies)


def _audit_pack(pack: cold_pb2.PackRecord, lengths: list[int]) -> None:
    assert (pack.live_bodies, pack.live_bytes) == (len(lengths), sum(lengths))
    if pack.state != cold_pb2.PACK_STATE_OPEN:
        assert (pack.state == cold_pb2.PACK_STATE_DEAD) == (not lengths)
        assert bool(pack.garbage_ms) == (pack.live_bytes < pack.content_bytes)
