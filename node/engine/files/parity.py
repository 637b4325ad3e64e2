"""Protects a file with a parity file, from which its damaged sectors are restored in place.

A table mixes the rows of all shards, and RocksDB can neither skip nor replace a part of it. No peer
has the same file. Tables are small beside the bodies, however, so local redundancy is cheap.

The file is cut into stripes of equal width. The parity file holds their XOR and the CRC-32C of each
sector. A damaged sector is restored from the parity and the same sector of the other stripes, so
any contiguous damage up to the width of a stripe can be repaired. A small file is a single stripe,
which makes its parity a complete copy.

A parity file is little-endian: magic | u64 size | u32 width | u32 checksum of the parity |
u32 checksum of each sector | u32 checksum of all this | parity. It is not synced, because the scrub
replaces a damaged one.

All functions block on the disk.

Fetching the lost rows from a peer was rejected. Both replicas would have to be at the same log
index, and the damaged one often cannot advance. RocksDB's own repair was rejected because it drops
rows without saying which.
"""

from __future__ import annotations

import enum
import errno
import os
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import google_crc32c

from mailraft.node.engine.files import sectors
from mailraft.node.engine.files.sectors import SECTOR_BYTES
from mailraft.node.engine.files.watermark import sync_path

PREFIX: Final = "parity-"
COPIED_BYTES_MAX: Final = 1024 * 1024
WIDTH_MIN_BYTES: Final = 256 * 1024
STRIPES_MAX: Final = 32

_MAGIC: Final = b"mrparity"
_HEAD = struct.Struct("<8sQII")
_CHECKSUM = struct.Struct("<I")
_RESOURCE_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class RestoreOutcome(enum.Enum):
    """The result of comparing a file with its parity file."""

    INTACT = enum.auto()
    REPAIRED = enum.auto()
    IRREPARABLE = enum.auto()
    UNPROTECTED = enum.auto()  # The file has no usable parity file.


@dataclass(frozen=True, slots=True)
class ParityRecord:
    """The contents of a parity file, which describe the first `size_bytes` of a file."""

    size_bytes: int
    width_bytes: int
    checksums: tuple[int, ...]
    parity: bytes
    parity_checksum: int  # A damaged parity can still restore the sectors of its other columns.


def locate(path: Path) -> Path:
    """Return the path of the parity file of a table or a manifest, whose numbers are unique."""
    return path.with_name(PREFIX + path.stem.removeprefix("MANIFEST-"))


def choose_width(size_bytes: int) -> int:
    """Return the width of a stripe, which is also the size of the parity."""
    width_bytes = size_bytes
    if size_bytes > COPIED_BYTES_MAX:
        width_bytes = max(WIDTH_MIN_BYTES, -(-size_bytes // STRIPES_MAX))
    return max(1, -(-width_bytes // SECTOR_BYTES)) * SECTOR_BYTES


def protect(path: Path, size_bytes: int) -> None:
    """Write the parity file for the first `size_bytes` of a file. Raises OSError."""
    width_bytes = choose_width(size_bytes)
    parity = 0
    checksums: list[int] = []
    with _open(path, os.O_RDONLY) as file:
        for offset in range(0, size_bytes, width_bytes):
            stripe_bytes = min(width_bytes, size_bytes - offset)
            stripe = os.pread(file, stripe_bytes, offset)
            if len(stripe) < stripe_bytes:
                raise OSError(errno.EIO, "the file is shorter than expected", str(path))
            parity ^= int.from_bytes(stripe, "little")
            checksums += map(google_crc32c.value, _split(stripe))
    encoded = parity.to_bytes(min(width_bytes, size_bytes), "little")
    head = _HEAD.pack(_MAGIC, size_bytes, width_bytes, google_crc32c.value(encoded))
    head += struct.pack(f"<{len(checksums)}I", *checksums)
    head += _CHECKSUM.pack(google_crc32c.value(head))
    target = locate(path)
    temporary = target.with_name(f"{target.name}.{threading.get_ident()}")
    try:
        temporary.write_bytes(head + encoded)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)


def load(path: Path) -> ParityRecord | None:
    """Return the parity of a file, or None if it is missing or unusable.

    Raises OSError only if the process lacks resources, which says nothing about the parity file.
    """
    try:
        data = sectors.salvage(locate(path))
        magic, size_bytes, width_bytes, parity_checksum = _HEAD.unpack_from(data)
        count = -(-size_bytes // SECTOR_BYTES)
        end = _HEAD.size + count * _CHECKSUM.size
        [checksum] = _CHECKSUM.unpack_from(data, end)
    except OSError as error:
        if error.errno in _RESOURCE_ERRORS:
            raise
        return None
    except struct.error:
        return None
    parity = data[end + _CHECKSUM.size :]
    if magic != _MAGIC or checksum != google_crc32c.value(data[:end]):
        return None
    if len(parity) != min(width_bytes, size_bytes):
        return None
    checksums = struct.unpack_from(f"<{count}I", data, _HEAD.size)
    return ParityRecord(size_bytes, width_bytes, checksums, parity, parity_checksum)


def is_unreadable(path: Path) -> bool:
    """Return whether the disk fails to read the parity of a file, which may be usable later."""
    with suppress(OSError):
        return sectors.is_unreadable(locate(path))
    return False


def discard_if_damaged(path: Path) -> None:
    """Delete the parity file of an intact file unless it is intact too. Raises OSError."""
    with suppress(OSError), _open(locate(path), os.O_RDONLY) as file:
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)  # The page cache would hide damage.
    record = load(path)
    if record is None or google_crc32c.value(record.parity) != record.parity_checksum:
        with suppress(OSError):  # The caller would blame the error on the intact file.
            locate(path).unlink()


def differs(path: Path) -> bool:
    """Return whether a file has a parity file, and does not match it. Raises OSError."""
    record = load(path)
    if record is None:
        return False
    with _open(path, os.O_RDONLY) as file:
        found = sectors.read_each(file, record.size_bytes)
        return any(
            isinstance(sector, OSError) or google_crc32c.value(sector) != checksum
            for sector, checksum in zip(found, record.checksums, strict=True)
        )


def restore(path: Path, *, is_growing: bool = False) -> RestoreOutcome:
    """Verify a file that must exist, and restore the sectors that are wrong or missing.

    Nothing is written unless every such sector can be restored and matches its checksum. With
    `is_growing`, the bytes after the protected part are kept. Raises OSError if a read fails and
    the parity cannot make up for it, because the failure may pass.
    """
    record = load(path)
    if record is None:
        if is_unreadable(path) and sectors.is_unreadable(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return RestoreOutcome.UNPROTECTED
    try:
        with _open(path, os.O_RDONLY) as file:
            restored = _reconstruct_all(file, record)
            is_too_long = not is_growing and os.fstat(file).st_size > record.size_bytes
    except FileNotFoundError:
        restored = _reconstruct_all(None, record)
        is_too_long = False
    if restored is None:
        return RestoreOutcome.IRREPARABLE
    if not restored and not is_too_long:
        return RestoreOutcome.INTACT
    with _open(path, os.O_WRONLY | os.O_CREAT) as file:
        for number, sector in restored.items():  # tidy: a plain dict
            os.pwrite(file, sector, number * SECTOR_BYTES)
        if is_too_long:
            os.ftruncate(file, record.size_bytes)
        os.fsync(file)
    sync_path(path.parent)
    return RestoreOutcome.REPAIRED


def _reconstruct_all(file: int | None, record: ParityRecord) -> dict[int, bytes] | None:
    """Return the contents of each damaged sector by its number, or None if one is lost."""
    restored: dict[int, bytes] = {}
    failure: OSError | None = None
    for number, sector in enumerate(sectors.read_each(file, record.size_bytes)):
        if isinstance(sector, OSError):
            failure = sector
        elif google_crc32c.value(sector) == record.checksums[number]:
            continue
        contents = _reconstruct(file, record, number)
        if google_crc32c.value(contents) != record.checksums[number]:
            if failure is not None:
                raise failure
            return None
        restored[number] = contents
    return restored


def _reconstruct(file: int | None, record: ParityRecord, number: int) -> bytes:
    own_offset = number * SECTOR_BYTES
    column = own_offset % record.width_bytes
    value = int.from_bytes(record.parity[column : column + SECTOR_BYTES], "little")
    for offset in range(column, record.size_bytes, record.width_bytes):
        if offset != own_offset:
            sector = sectors.read(file, offset, min(SECTOR_BYTES, record.size_bytes - offset))
            value ^= int.from_bytes(sector, "little")
    return value.to_bytes(SECTOR_BYTES, "little")[: record.size_bytes - own_offset]


def _split(data: bytes) -> Iterator[bytes]:
    return (data[offset : offset + SECTOR_BYTES] for offset in range(0, len(data), SECTOR_BYTES))


@contextmanager
def _open(path: Path, flags: int) -> Iterator[int]:
    file = os.open(path, flags | os.O_CLOEXEC, 0o644)
    try:
        yield file
    finally:
        os.close(file)
