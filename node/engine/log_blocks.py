"""Pure functions that verify the record checksums of RocksDB write-ahead logs and manifests."""

from __future__ import annotations

import struct
from typing import Final

import google_crc32c

# In RocksDB's log_format, a file consists of blocks, and no record crosses a block boundary. A
# record starts with its checksum, length and type. Recyclable types add the log number.
BLOCK_BYTES: Final = 32 * 1024
_RECORD = struct.Struct("<IHB")
_RECYCLABLE: Final = frozenset((5, 6, 7, 8, 11))
_CRC_MASK: Final = 0xA282EAD8


def find_damaged_block(data: bytes) -> int | None:
    """Return the offset of the first block with a corrupt record, or None if there is none.

    An incomplete record at the very end is not corruption, because a killed process leaves one.
    """
    for offset in range(0, len(data), BLOCK_BYTES):
        block = data[offset : offset + BLOCK_BYTES]
        last = offset + BLOCK_BYTES >= len(data)
        if not is_intact(block, last=last) or (last and has_records_after_gap(block)):
            return offset
    return None


def has_records_after_gap(block: bytes) -> bool:
    """Return whether a valid record follows the apparent end of the records in a block."""
    offset = 0
    while (size := _record_bytes(block, offset)) > 0:
        offset += size
    return any(_record_bytes(block, later_offset) for later_offset in range(offset + 1, len(block)))


def _record_bytes(block: bytes, offset: int) -> int:
    """Return the size of the valid record at an offset in a block, or 0 if there is none."""
    if len(block) - offset < _RECORD.size:
        return 0
    checksum, length, kind = _RECORD.unpack_from(block, offset)
    end = offset + _RECORD.size + length + (4 if kind in _RECYCLABLE else 0)
    if kind == 0 or end > len(block) or compute_checksum(block[offset + 6 : end]) != checksum:
        return 0
    return int(end - offset)


def is_intact(block: bytes, *, last: bool) -> bool:
    """Return whether all records in one block of a RocksDB log file are valid.

    If `last` is true, the block is the end of the file and may be incomplete.
    """
    offset = 0
    while len(block) - offset >= _RECORD.size:
        checksum, length, kind = _RECORD.unpack_from(block, offset)
        if kind == length == 0:
            return last
        end = offset + _RECORD.size + length + (4 if kind in _RECYCLABLE else 0)
        if end > len(block):
            return last
        if compute_checksum(block[offset + 6 : end]) != checksum:
            return False
        offset = end
    return last or not any(block[offset:])


def compute_checksum(data: bytes) -> int:
    """Return the masked CRC-32C that RocksDB stores in its files."""
    crc = int(google_crc32c.value(data))
    return ((crc >> 15 | crc << 17) + _CRC_MASK) & 0xFFFFFFFF
