"""Finds the damaged parts of a blob file, and makes the file valid again without them.

RocksDB reads no body of a file whose header or footer is damaged, so both are rewritten. A damaged
record stays in its file after its body has been replaced, and is then overwritten with a filler.

All functions block on the disk, and raise OSError. They are only for complete files.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mailraft.node.engine import keys
from mailraft.node.engine.files.blob_records import (
    CHECKED_BYTES,
    FOOTER_BYTES,
    HEADER_BYTES,
    MAGIC,
    RECORD,
)
from mailraft.node.engine.log_blocks import compute_checksum

_KEY_BYTES: Final = len(keys.body(0, 0, 0))
_RECORD_START: Final = _KEY_BYTES.to_bytes(8, "little")
_CHECKSUM = struct.Struct("<I")
_HEADER = struct.Struct("<4sII18x")  # The magic number, the version and the column family's id.
_SECTOR_BYTES: Final = 4096
_SEARCH_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class DamagedRegion:
    """Consecutive damaged records of a blob file, whose records are in the order of their keys."""

    start: int
    end: int
    previous_key: bytes  # This is empty if no intact record precedes the region.
    next_key: bytes  # This is empty if no intact record follows the region.
    stated_key: bytes  # The key in the first record, which may itself be damaged.
    is_readable: bool  # Otherwise the disk has failed a read.

    @property
    def is_empty(self) -> bool:
        """Whether the region is too small for a body, like the gap that `restore_frame` leaves."""
        return self.end - self.start <= RECORD.size + _KEY_BYTES


def has_valid_frame(path: Path) -> bool:
    """Return whether a file has a valid header and footer, whatever column family it names."""
    with path.open("rb", buffering=0) as opened:
        header = os.pread(opened.fileno(), HEADER_BYTES, 0).ljust(HEADER_BYTES, b"\xff")
        family_id = _HEADER.unpack(header)[2]
        return header == _HEADER.pack(MAGIC, 1, family_id) and _has_valid_footer(opened.fileno())


def restore_frame(path: Path, family_id: int) -> bool:
    """Give a file that must exist a valid header and footer, and return whether one was not."""
    header = _HEADER.pack(MAGIC, 1, family_id)
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        # The next read of a body must show the disk, because a page in memory can be damaged too.
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        end = max(os.fstat(file).st_size, HEADER_BYTES)
        has_header = os.pread(file, HEADER_BYTES, 0) == header
        has_footer = _has_valid_footer(file)
        if not has_header:
            os.pwrite(file, header, 0)
        if not has_footer:
            # The gap leaves space for a filler.
            os.pwrite(file, bytes(RECORD.size + _KEY_BYTES) + _build_footer(), end)
        if has_header and has_footer:
            return False
        os.fsync(file)
        return True
    finally:
        os.close(file)


def find_damaged_regions(path: Path) -> list[DamagedRegion]:
    """Return the parts of a file with a valid frame that are corrupt or cannot be read."""
    regions = []
    with path.open("rb", buffering=0) as opened:
        file = opened.fileno()
        end = os.fstat(file).st_size - FOOTER_BYTES
        offset = HEADER_BYTES
        key = b""
        while offset < end:
            record = _read_record(file, offset, end)
            if record is not None:
                key, offset = record
                continue
            next_start, next_key = _find_next_record(file, offset, end)
            stated_key = _read(file, offset + RECORD.size, _KEY_BYTES)
            is_readable = len(_read(file, offset, next_start - offset)) == next_start - offset
            regions.append(
                DamagedRegion(offset, next_start, key, next_key, stated_key, is_readable)
            )
            offset = next_start
    return regions


def read_records(path: Path, is_wanted: Callable[[bytes], bool]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and the value of each wanted record that is intact, without a database."""
    with path.open("rb", buffering=0) as opened:
        file = opened.fileno()
        end = os.fstat(file).st_size
        offset = HEADER_BYTES
        while offset < end - FOOTER_BYTES:
            head = os.pread(file, RECORD.size + _KEY_BYTES, offset)
            if not _is_valid_head(head):
                offset, _ = _find_next_record(file, offset, end)
                continue
            key = head[RECORD.size :]
            value_bytes = RECORD.unpack_from(head)[1]
            if is_wanted(key) and _read_record(file, offset, end) is not None:
                yield key, os.pread(file, value_bytes, offset + len(head))
            offset += len(head) + value_bytes


def salvage_records(path: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and the value of each intact record, and skip the unreadable sectors."""
    with path.open("rb", buffering=0) as opened:
        file = opened.fileno()
        end = os.fstat(file).st_size - FOOTER_BYTES
        offset = HEADER_BYTES
        while offset < end:
            record = _read_record(file, offset, end)
            if record is None:
                offset, _ = _find_next_record(file, offset, end)
                continue
            key, record_end = record
            value_start = offset + RECORD.size + len(key)
            yield key, os.pread(file, record_end - value_start, value_start)
            offset = record_end


def fill_region(path: Path, region: DamagedRegion) -> None:
    """Overwrite a region, to which no row may refer any more, with one valid record."""
    value_bytes = region.end - region.start - RECORD.size - _KEY_BYTES
    # The previous key keeps the file in order.
    contents = region.previous_key.ljust(_KEY_BYTES, b"\0") + bytes(value_bytes)
    sizes = RECORD.pack(_KEY_BYTES, value_bytes, 0, 0, 0)[:CHECKED_BYTES]
    record = _add_checksum(sizes) + _CHECKSUM.pack(compute_checksum(contents)) + contents
    with path.open("r+b", buffering=0) as opened:
        file = opened.fileno()
        # The kernel reads a sector before it changes a part of it, which a bad sector would fail.
        start = region.start - region.start % _SECTOR_BYTES
        before = _read(file, start, region.start - start)
        after = _read(file, region.end, -region.end % _SECTOR_BYTES)
        if not before and region.start == HEADER_BYTES:
            before = bytes(HEADER_BYTES)  # `restore_frame` then writes the header.
        if not after and region.end == os.fstat(file).st_size - FOOTER_BYTES:
            after = _build_footer()
        os.pwrite(file, before + record + after, region.start - len(before))
        os.fsync(file)


def replace_unreadable_footer(path: Path) -> None:
    """Overwrite a footer that the disk cannot read. All records of the file must be intact."""
    with path.open("r+b", buffering=0) as opened:
        file = opened.fileno()
        offset = max(os.fstat(file).st_size - FOOTER_BYTES, HEADER_BYTES)
        if not _read(file, offset, FOOTER_BYTES):
            os.pwrite(file, _build_footer(), offset)
            os.fsync(file)


def _build_footer() -> bytes:
    """Return a footer without counts, which RocksDB does not use."""
    return _add_checksum(MAGIC.ljust(FOOTER_BYTES - _CHECKSUM.size, b"\0"))


def _has_valid_footer(file: int) -> bool:
    offset = max(os.fstat(file).st_size - FOOTER_BYTES, HEADER_BYTES)
    footer = os.pread(file, FOOTER_BYTES, offset)
    return footer.startswith(MAGIC) and footer == _add_checksum(footer[: -_CHECKSUM.size])


def _is_valid_head(head: bytes) -> bool:
    return head.startswith(_add_checksum(head[:CHECKED_BYTES]))


def _read_record(file: int, offset: int, end: int) -> tuple[bytes, int] | None:
    """Return the key and the end of the record at an offset, or None unless it is intact."""
    head = _read(file, offset, RECORD.size)
    if len(head) < RECORD.size:
        return None
    key_bytes, value_bytes, _, header_checksum, checksum = RECORD.unpack(head)
    record_end = offset + RECORD.size + key_bytes + value_bytes
    if compute_checksum(head[:CHECKED_BYTES]) != header_checksum or record_end > end:
        return None
    contents = _read(file, offset + RECORD.size, key_bytes + value_bytes)
    if compute_checksum(contents) != checksum:
        return None
    return contents[:key_bytes], record_end


def _find_next_record(file: int, damaged_offset: int, end: int) -> tuple[int, bytes]:
    """Return the offset and the key of the next intact record, or `end` and no key."""
    start = damaged_offset + RECORD.size + _KEY_BYTES
    head = _read(file, damaged_offset, RECORD.size)
    if len(head) == RECORD.size and _is_valid_head(head):
        # A message can contain bytes that look like a record, so a valid size takes precedence.
        start += RECORD.unpack(head)[1]
    for offset in _search(file, start, end):
        if (record := _read_record(file, offset, end)) is not None:
            return offset, record[0]
    return end, b""


def _search(file: int, start: int, end: int) -> Iterator[int]:
    """Yield the offsets at which a record may begin."""
    while start < end:
        data = _read(file, start, _SEARCH_BYTES) or _read(file, start, _SECTOR_BYTES)
        found = data.find(_RECORD_START)
        while found >= 0:
            yield start + found
            found = data.find(_RECORD_START, found + 1)
        step_bytes = len(data) - len(_RECORD_START) + 1
        start += step_bytes if step_bytes > 0 else _SECTOR_BYTES - start % _SECTOR_BYTES


def _read(file: int, offset: int, size_bytes: int) -> bytes:
    """Return the bytes at an offset, or none if the disk cannot read them."""
    try:
        return os.pread(file, size_bytes, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def _add_checksum(data: bytes) -> bytes:
    return data + _CHECKSUM.pack(compute_checksum(data))
