"""Reads the rows of cold storage from a view. A position is a pair of log index and ordinal."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import cold_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys

Position = tuple[int, int]


def read_shard(view: View) -> cold_pb2.ColdShardRecord | None:
    """Return the cold storage state of the shard, or None if it has never used cold storage."""
    stored = view.get(keys.COLD_SHARD)
    return None if stored is None else cold_pb2.ColdShardRecord.FromString(stored)


def read_body(view: View, index: int, ordinal: int) -> cold_pb2.ColdBodyRecord | None:
    """Return the location of a body, or None if the body is not cold."""
    stored = view.get(keys.cold_body(index, ordinal))
    return None if stored is None else cold_pb2.ColdBodyRecord.FromString(stored)


def read_pack(view: View, pack: bytes) -> cold_pb2.PackRecord | None:
    """Return the record of a pack. It exists for as long as a cold body is located in the pack."""
    stored = view.get(keys.pack(pack))
    return None if stored is None else cold_pb2.PackRecord.FromString(stored)


def is_abandoned(view: View, pack: bytes) -> bool:
    """Return whether a pack died and was forgotten before its upload was known to be complete."""
    return view.get(keys.abandoned_pack(pack)) is not None


def scan_bodies(
    view: View, start: Position = (0, 0)
) -> Iterator[tuple[Position, cold_pb2.ColdBodyRecord]]:
    """Yield the cold bodies at or after `start`, in the order of their positions."""
    for key, value in view.scan(keys.cold_body(*start), keys.COLD_BODIES[1]):
        yield keys.parse_cold_position(key), cold_pb2.ColdBodyRecord.FromString(value)


def scan_packs(view: View, after: bytes = b"") -> Iterator[tuple[bytes, cold_pb2.PackRecord]]:
    """Yield the ID and the record of each pack whose ID is greater than `after`, in order."""
    for key, value in view.scan(keys.pack(after) + b"\0", keys.PACKS[1]):
        yield keys.parse_pack(key), cold_pb2.PackRecord.FromString(value)


def scan_pack_members(view: View, pack: bytes) -> Iterator[Position]:
    """Yield the positions of the cold bodies that are located in a pack, in order."""
    for key, _ in view.scan(*keys.pack_members(pack)):
        yield keys.parse_cold_position(key)
