"""Converts snapshot packs to and from protobuf, for peers, backups and the copy reader."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.internal.v1 import snapshot_pb2
from mailraft.node.engine.snapshot import SnapshotDamagedError, SnapshotPack, SnapshotSource

# The position of each body that a sender lacks, with the SHA-256 hash of the receiver's copy that
# it has rejected. The hash is empty if the receiver had no copy.
OmittedBodies = Mapping[tuple[int, int], bytes]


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


def add_omitted(end: snapshot_pb2.SnapshotEnd, omitted: OmittedBodies) -> None:
    end.omitted_indexes.extend(index for index, _ in omitted)
    end.omitted_ordinals.extend(ordinal for _, ordinal in omitted)
    end.rejected_sha256.extend(omitted.values())


def omitted_from_wire(end: snapshot_pb2.SnapshotEnd) -> OmittedBodies:
    """Return the bodies that a snapshot omits. Raises SnapshotDamagedError."""
    positions = zip(end.omitted_indexes, end.omitted_ordinals, strict=True)
    try:
        return dict(zip(positions, end.rejected_sha256, strict=True))
    except ValueError:
        raise SnapshotDamagedError("its lists of omitted bodies differ in length") from None
