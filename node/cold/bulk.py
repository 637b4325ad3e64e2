"""Reads many cold bodies with few requests, for backups and repairs.

Bodies that lie close together in one pack are read with one ranged request. The cache of client
reads is not used, because each body is needed only once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold.ranges import PackObject
from mailraft.node.mailstore.cold.rows import Position
from mailraft.objects.encryption import SEGMENT_BYTES, DecryptionError, KeyRing, locate_segments
from mailraft.objects.s3 import Bucket, ObjectMissingError
from mailraft.wire import bodies

# Reading a gap of up to this size costs less than another request.
GAP_BYTES_MAX = 1024 * 1024
REQUEST_BYTES_MAX = 16 * 1024 * 1024


class BodyLocation(NamedTuple):
    """The range of a cold body in the plaintext of its pack."""

    pack: PackObject
    offset_bytes: int
    length_bytes: int
    position: Position


@dataclass(slots=True)
class BulkRead:
    """The stored bodies that were read, and the reason why each of the others is lost."""

    found: dict[Position, bytes] = field(default_factory=dict)
    lost: dict[Position, str] = field(default_factory=dict)


def to_pack_object(pack: cold_pb2.PackRecord) -> PackObject:
    return PackObject(pack.name, pack.encryption_header, pack.size_bytes)


def read_bodies(bucket: Bucket, keys: KeyRing, locations: Iterable[BodyLocation]) -> BulkRead:
    """Read and verify cold bodies. This function blocks.

    A missing or damaged pack is reported in the result, which still has the bodies in its intact
    segments. Raises BucketError or UnknownKeyError, after which a later attempt may succeed.
    """
    result = BulkRead()
    for run in _group_into_requests(locations):
        pack, first, last = run[0].pack, run[0], run[-1]
        keys.find(pack.header)
        length_bytes = last.offset_bytes + last.length_bytes - first.offset_bytes
        start, end = locate_segments(pack.size_bytes, first.offset_bytes, length_bytes)
        try:
            segments = _Segments(keys, pack, start, bucket.get_range(pack.name, start, end))
        except ObjectMissingError:
            result.lost |= {each.position: f"the pack {pack.name} is missing" for each in run}
            continue
        for each in run:
            try:
                stored = segments.read(each.offset_bytes, each.length_bytes)
                bodies.verify(stored)
            except DecryptionError, bodies.BodyCorruptError:
                result.lost[each.position] = f"the pack {pack.name} is damaged"
            else:
                result.found[each.position] = stored
    return result


def _group_into_requests(locations: Iterable[BodyLocation]) -> Iterator[list[BodyLocation]]:
    by_pack = defaultdict[PackObject, list[BodyLocation]](list)
    for each in locations:
        by_pack[each.pack].append(each)
    for members in by_pack.values():  # tidy: a plain dict
        run: list[BodyLocation] = []
        for each in sorted(members):
            if run and (
                each.offset_bytes - run[-1].offset_bytes - run[-1].length_bytes > GAP_BYTES_MAX
                or each.offset_bytes + each.length_bytes - run[0].offset_bytes > REQUEST_BYTES_MAX
            ):
                yield run
                run = []
            run.append(each)
        yield run


class _Segments:
    """Encrypted segments of a pack, which are decrypted one by one so that damage stays local."""

    def __init__(self, keys: KeyRing, pack: PackObject, start: int, data: bytes) -> None:
        self._keys, self._pack, self._start, self._data = keys, pack, start, data
        self._last = -1, b""  # Neighbouring bodies usually share a segment.

    def read(self, offset_bytes: int, length_bytes: int) -> bytes:
        """Return a range of the pack's plaintext. Raises DecryptionError."""
        first, skipped = divmod(offset_bytes, SEGMENT_BYTES)
        last = (offset_bytes + length_bytes - 1) // SEGMENT_BYTES
        plaintext = b"".join(map(self._decrypt, range(first, last + 1)))
        return plaintext[skipped : skipped + length_bytes]

    def _decrypt(self, number: int) -> bytes:
        if self._last[0] != number:
            name, header, size_bytes = self._pack
            start, end = locate_segments(size_bytes, number * SEGMENT_BYTES, 1)
            data = self._data[start - self._start : end - self._start]
            self._last = number, self._keys.decrypt_segments(name, header, size_bytes, start, data)
        return self._last[1]
