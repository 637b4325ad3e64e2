"""Converts snapshot packs to and from protobuf, for peers, backups and the copy reader."""

from __future__ import annotations

from mailraft.internal.v1 import snapshot_pb2
from mailraft.node.engine.snapshot import SnapshotPack, SnapshotSource


def pack_to_wire(pack: SnapshotPack) -> snapshot_pb2.SnapshotPack:
    return snapshot_pb2.SnapshotPack(
        number=pack.number,
        family=pack.family,  # type: ignore[arg-type]  # the same numbers, tested
        row_count=pack.row_count,
        rows=pack.rows,
        crc32c=pack.crc32c,
    )


def pack_from_wire(message: snapshot_pb2.SnapshotPack) -> SnapshotPack:
    return SnapshotPack(
        message.number, message.family, message.row_count, message.rows, message.crc32c
    )


def end_to_wire(source: SnapshotSource) -> snapshot_pb2.SnapshotEnd:
    """Return the final message of a snapshot, with its totals. All rows must have been read."""
    totals = source.totals
    assert totals is not None, "all packs must have been read"
    return snapshot_pb2.SnapshotEnd(
        pack_count=totals.pack_count, row_count=totals.row_count, crc32c=totals.crc32c
    )
