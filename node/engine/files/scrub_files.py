"""Detects corruption in the files of a store by reading them directly, bypassing all caches.

SST and blob files never change once they are complete, so their hash is recorded when they are
first seen and compared on later passes. Write-ahead logs and manifests grow, but each of their
records has a checksum. The first check of a table compares it with its parity file, and that of a
blob file verifies the checksums of its records.

A file that is replaced by a rename, as CURRENT is, cannot be compared with an earlier hash, because
file systems reuse inode numbers. It is verified by its contents.

The reads block on the disk, so call this module from a worker thread.
"""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import xxhash

from mailraft.common import file_status
from mailraft.node.engine import log_blocks
from mailraft.node.engine.files import blob_records, blob_repair, parity
from mailraft.node.engine.files.watermark import is_intact
from mailraft.node.engine.store import DATABASE_DIRECTORY, WATERMARK_FILE

CHUNK_BYTES: Final = 1 << 20
# A file counts as complete once it has a footer and has been unchanged for this long. RocksDB may
# still write a sequence number into a table that it has just ingested.
SETTLED_S: Final = 5.0

# The magic number in the footer of RocksDB's block_based_table.
_TABLE_MAGIC: Final = (0x88E241B785F4CFF7).to_bytes(8, "little")
_CURRENT = re.compile(rb"MANIFEST-\d{6,}\n")
# Anything else in the directory, such as LOG, lost+found or an operator's copy, is not stored data.
_STORE_FILE = re.compile(
    r"\d+\.(sst|blob|log)|(MANIFEST|OPTIONS)-\d+|CURRENT|IDENTITY|rocksdict-config\.json"
)
# A lack of resources or of permissions says nothing about a file, and can affect all nodes at once.
_ENVIRONMENT_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EPERM)


@dataclass(frozen=True, slots=True)
class FileFingerprint:
    """The inode, size and hash that were recorded for a complete file."""

    inode: int
    size_bytes: int
    digest: str


class FileCheck:
    """One integrity check of one file.

    Iterating over `steps` reads the file. Afterwards `problem` describes any corruption, and
    `fingerprint` holds the value to remember for the next check.
    """

    def __init__(
        self, path: Path, previous: FileFingerprint | None, *, settled_s: float = SETTLED_S
    ) -> None:
        self._path, self._previous, self._settled_s = path, previous, settled_s
        self.problem = ""
        self.is_unreadable = False  # A read has failed, so the file may be intact.
        self.fingerprint: FileFingerprint | None = None

    def steps(self) -> Iterator[int]:
        """Check the file in chunks, and yield the number of bytes read for each chunk.

        A missing file yields nothing, because only repair/deleted_files.py knows if it is needed. A
        read error is recorded as a problem. A lack of resources or of permissions raises OSError.
        """
        try:
            with self._path.open("rb", buffering=0) as file:
                # Drop clean pages from the page cache, so that the check reads the disk itself.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                yield from self._check(file.fileno())
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno in _ENVIRONMENT_ERRORS:
                raise
            self.problem = f"cannot be read: {error.strerror}"
            self.is_unreadable = True

    def _check(self, file: int) -> Iterator[int]:
        name = self._path.name
        modified_ns = os.fstat(file).st_mtime_ns
        if name.endswith(".log") or name.startswith("MANIFEST-"):
            yield from self._check_records(file)
        elif name == WATERMARK_FILE:
            data = os.pread(file, CHUNK_BYTES, 0)
            yield len(data)
            self.problem = "" if is_intact(data) else "one of its slots is damaged"
        elif name == "CURRENT":
            data = os.pread(file, CHUNK_BYTES, 0)
            yield len(data)
            self.problem = "" if self._names_manifest(data) else "it does not name a manifest"
        else:
            yield from self._check_immutable(file)
        is_protectable = name.endswith(".sst") or name.startswith("MANIFEST-")
        if is_protectable and os.access(parity.locate(self._path), os.F_OK):
            yield from self._check_parity(file)
        if os.fstat(file).st_mtime_ns != modified_ns and not self._has_same_hash:
            # A repair between the two reads makes the parity confirm a hash of damaged bytes.
            self.fingerprint = None

    def _check_parity(self, file: int) -> Iterator[int]:
        if not self.problem and not self._has_same_hash:
            # Unlike RocksDB's reads, this covers every byte, and also reveals a truncation.
            if parity.differs(self._path):
                self.problem = "it does not match its parity file"
            yield os.fstat(file).st_size
        if not self.problem:
            parity.discard_if_damaged(self._path)

    @property
    def _has_same_hash(self) -> bool:
        return self._previous is not None and self._previous == self.fingerprint

    def _check_immutable(self, file: int) -> Iterator[int]:
        status = os.fstat(file)
        previous = self._previous
        if previous is not None and self._is_replaced(file, previous):
            previous = None
        is_blob_file = self._path.suffix == ".blob"
        if previous is None and not (
            (is_blob_file or self._is_settled(file))
            and _has_footer(self._path.name, file, status.st_size)
        ):
            return
        digest, offset = xxhash.xxh3_128(), 0
        verifier = blob_records.BlobFileVerifier(status.st_size)
        while data := os.pread(file, CHUNK_BYTES, offset):
            digest.update(data)
            if previous is None and is_blob_file:
                verifier.add(data)
            offset += len(data)
            yield len(data)
        self.problem = verifier.problem
        if is_blob_file and not blob_repair.has_valid_frame(self._path):
            self.problem = "its header or its footer is damaged"
        self.fingerprint = FileFingerprint(status.st_ino, offset, digest.hexdigest())
        if previous is not None and previous != self.fingerprint:
            self.problem = "its contents have changed since the last check"
        if self.problem:
            self.fingerprint = previous

    def _is_replaced(self, file: int, previous: FileFingerprint) -> bool:
        """Return whether a different file has taken the name of the one that was recorded."""
        status = os.fstat(file)
        if status.st_ino != previous.inode:
            return True
        # After a restart, RocksDB can reuse the number of an aborted compaction's output, and the
        # file system its inode. Damage either preserves the size or removes the footer.
        has_other_size = status.st_size != previous.size_bytes
        return has_other_size and _has_footer(self._path.name, file, status.st_size)

    def _check_records(self, file: int) -> Iterator[int]:
        """Verify the records of a write-ahead log or manifest, and yield the bytes read.

        The last record may be incomplete, because it is being written or its writer was killed.
        """
        # Bytes that are appended during the check are left for the next pass. A read that
        # continued at the former end of the file would begin in the middle of a block.
        end = os.fstat(file).st_size
        # A corrupt length looks like an incomplete last record, unless valid records follow it.
        # That proves nothing in a write-ahead log, because a message can contain such bytes.
        is_manifest = self._path.name.startswith("MANIFEST-")
        for offset in range(0, end, CHUNK_BYTES):
            data = os.pread(file, min(CHUNK_BYTES, end - offset), offset)
            for begin in range(0, len(data), log_blocks.BLOCK_BYTES):
                is_at_end = offset + begin + log_blocks.BLOCK_BYTES >= end
                last = is_at_end and self._may_end_in_partial_record(file, end)
                block = data[begin : begin + log_blocks.BLOCK_BYTES]
                if not log_blocks.is_intact(block, last=last) or (
                    last and is_manifest and log_blocks.has_records_after_gap(block)
                ):
                    self.problem = f"a record is damaged in the block at offset {offset + begin}"
                    return
            yield len(data)

    def _may_end_in_partial_record(self, file: int, size_bytes: int) -> bool:
        has_grown = os.fstat(file).st_size > size_bytes
        return has_grown or not self._is_settled(file) or not self._is_newest()

    def _names_manifest(self, current: bytes) -> bool:
        if not _CURRENT.fullmatch(current):
            return False
        name = current.decode("ascii").strip()
        return file_status.exists(self._path.with_name(name))

    def _is_settled(self, file: int) -> bool:
        status = os.fstat(file)
        return time.time() - max(status.st_ctime, status.st_mtime) >= self._settled_s

    def _is_newest(self) -> bool:
        kind = "MANIFEST-*" if self._path.name.startswith("MANIFEST-") else "*.log"
        paths = filter(_is_store_file, self._path.parent.glob(kind))
        return self._path == max(paths, default=None)


def list_files(directory: Path) -> list[Path]:
    """Return the files to check in a node's data directory, in a stable order."""
    paths = filter(_is_store_file, (directory / DATABASE_DIRECTORY).iterdir())
    return [*sorted(paths), directory / WATERMARK_FILE]


def _is_store_file(path: Path) -> bool:
    return _STORE_FILE.fullmatch(path.name) is not None


def _has_footer(name: str, file: int, size_bytes: int) -> bool:
    if name.endswith(".sst"):
        # The output of a slow compaction can stay empty for many seconds.
        offset = max(0, size_bytes - len(_TABLE_MAGIC))
        return os.pread(file, len(_TABLE_MAGIC), offset) == _TABLE_MAGIC
    if name.endswith(".blob"):
        offset = size_bytes - blob_records.FOOTER_BYTES
        if offset < blob_records.HEADER_BYTES:
            return False  # The header begins with the same magic number as the footer.
        return os.pread(file, len(blob_records.MAGIC), offset) == blob_records.MAGIC
    return True
