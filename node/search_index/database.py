"""The SQLite file that holds the search index of one replica.

One thread writes to the file and another reads it, each through its own connection. All methods
block on the disk and may raise IndexDamagedError, sqlite3.Error or OSError.
"""

from __future__ import annotations

import struct
import sys
import unicodedata
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import zstandard

from mailraft.common import file_status
from mailraft.mime import message_text
from mailraft.mime.imap import summary
from mailraft.node.search_index.checksums import IndexDamagedError, add_checksum, strip_checksum
from mailraft.node.search_index.chunks import Chunk, ChunkRow, TextPart
from mailraft.node.search_index.history import IndexedAccount

try:
    import sqlite3
except ImportError:  # Python can be built without SQLite, and a node then runs without an index.
    HAS_SQLITE = False
else:
    HAS_SQLITE = True

# Increase this after any change to the tables or to the encoding of their values.
FORMAT_VERSION = 2

_BUSY_TIMEOUT_S = 1.0
CACHE_KIB = 512
_WAL_KEPT_BYTES = 4 * 1024 * 1024
_SEGMENT_ROWS_MAX = 4_096  # The id of a row of bitmaps is its segment times this, plus its number.
_DELETED_CHUNKS_MAX = 16  # The chunks of a deleted account that one transaction removes.
_COMMIT_ROWS = 512  # A batch is committed early once it has changed this many rows.
_DAMAGE_ERRORS = ("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_IOERR_READ", "SQLITE_IOERR_CORRUPTFS")
_ACCOUNT = struct.Struct("=7Q")
_FRAME_COLUMNS = ("body", "field_values", "field_names", "imap_summaries")

_SCHEMA = """
-- The prefix of a deleted account is NULL until all its rows are removed.
CREATE TABLE accounts (
    id INTEGER PRIMARY KEY AUTOINCREMENT, prefix BLOB UNIQUE, messages INTEGER, state BLOB
);
CREATE TABLE chunks (
    account INTEGER, first INTEGER, directory BLOB, body BLOB, field_values BLOB, field_names BLOB,
    imap_summaries BLOB, UNIQUE (account, first)
);
CREATE TABLE segments (
    id INTEGER PRIMARY KEY AUTOINCREMENT, account INTEGER, first INTEGER, end INTEGER,
    messages INTEGER, removed INTEGER, bounds BLOB, UNIQUE (account, first)
);
CREATE TABLE bitmaps (id INTEGER PRIMARY KEY, bits BLOB);
-- Indexed messages that may have been expunged. The expiry is 0 until it has been looked up.
CREATE TABLE expunged (
    account INTEGER, number INTEGER, expires_ms INTEGER, PRIMARY KEY (account, number)
) WITHOUT ROWID;
CREATE INDEX expunged_by_expiry ON expunged (account, expires_ms, number);
"""


def compute_version() -> int:
    """Return a number that differs between any two programs that would store different values."""
    versions = FORMAT_VERSION, message_text.TEXT_VERSION, summary.SUMMARY_VERSION
    rules = *versions, unicodedata.unidata_version, sys.byteorder
    return zlib.crc32(repr(rules).encode()) >> 1 or 1


def is_transient(error: Exception) -> bool:
    """Return whether a read failed for a reason other than damage, such as a lack of files."""
    return isinstance(error, sqlite3.OperationalError) and not is_damage(error)


def is_damage(error: Exception) -> bool:
    """Return whether an error shows that a file is corrupt, unreadable or deleted."""
    name = getattr(error, "sqlite_errorname", "")
    return isinstance(error, IndexDamagedError) or name.startswith(_DAMAGE_ERRORS)


def list_files(path: Path) -> list[Path]:
    """Return the files that make up the database at `path`, with the main file last."""
    return [path.with_name(path.name + suffix) for suffix in ("-wal", "-shm", "")]


def delete_files(path: Path) -> None:
    """Delete a database to which no connection is open."""
    for each in list_files(path):
        each.unlink(missing_ok=True)


def measure_files(path: Path) -> int:
    size_bytes = 0
    for each in list_files(path):
        with suppress(OSError):
            size_bytes += each.stat().st_size
    return size_bytes


class Segment(NamedTuple):
    id: int
    bounds: Sequence[int]  # See ngrams.SegmentBuilder.


class IndexReader:
    """A connection that reads an existing index."""

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(
            f"{path.absolute().as_uri()}?mode=rw",
            timeout=_BUSY_TIMEOUT_S,
            isolation_level=None,
            uri=True,
        )
        self._decompressor = zstandard.ZstdDecompressor()
        try:
            self._db.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        except sqlite3.Error:
            self._db.close()
            raise

    def close(self) -> None:
        self._db.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self._db.execute("BEGIN")
        with self._db:
            yield

    def read_account(self, prefix: bytes) -> IndexedAccount | None:
        row = self._read_row("SELECT id, state FROM accounts WHERE prefix = ?", prefix)
        if row is None:
            return None
        state = strip_checksum(row[1], row[0] << 32 | zlib.crc32(prefix))
        unreadable = list(array("Q", state[_ACCOUNT.size :]))
        origin, modseq, change, epoch, end, segments_end, messages = _ACCOUNT.unpack_from(state)
        return IndexedAccount(
            row[0], origin, modseq, change, epoch, end, segments_end, messages, unreadable
        )

    def read_chunk(
        self, account: int, number: int, last_part: TextPart | None = TextPart.IMAP_SUMMARY
    ) -> Chunk:
        """Return the chunk that covers a number below `indexed_end`, up to one of its parts."""
        frames = () if last_part is None else _FRAME_COLUMNS[: last_part + 1]
        return self._read_chunk(account, number, frames)

    def read_summaries(self, account: int, number: int) -> Chunk:
        """Return the chunk that covers a number below `indexed_end`, with only its summaries."""
        return self._read_chunk(account, number, ("NULL", "NULL", "NULL", _FRAME_COLUMNS[-1]))

    def _read_chunk(self, account: int, number: int, frames: Sequence[str]) -> Chunk:
        row = self._read_row(
            f"SELECT {', '.join(('directory', *frames))} FROM chunks "  # noqa: S608 - constants
            "WHERE account = ? AND first <= ? ORDER BY first DESC LIMIT 1",
            account,
            number,
        )
        chunk = row and Chunk(account, row[0], row[1:], self._decompressor)
        if not chunk or not chunk.first <= number < chunk.end:
            raise IndexDamagedError("a chunk is missing")
        return chunk

    def list_chunk_starts(self, account: int, first: int, count: int) -> list[int]:
        """Return the first numbers of up to `count` chunks that start at or after `first`."""
        row = self._read_row(
            "SELECT group_concat(first) FROM "
            "(SELECT first FROM chunks WHERE account = ? AND first >= ? ORDER BY first LIMIT ?)",
            account,
            first,
            count,
        )
        return sorted(map(int, row[0].split(","))) if row and row[0] else []

    def list_segments(self, account: int) -> list[Segment]:
        """Return the segments of an account in ascending order. There may be gaps between them."""
        rows = self._db.execute(
            "SELECT id, bounds FROM segments WHERE account = ? ORDER BY first", (account,)
        ).fetchall()
        return [
            Segment(each, array("Q", strip_checksum(bounds, account << 32 | each)))
            for each, bounds in rows
        ]

    def read_bitmaps(self, segment: int, number: int) -> bytes | None:
        """Return one row of a segment's bitmaps, or None if the segment no longer exists."""
        row_id = segment * _SEGMENT_ROWS_MAX + number
        row = self._read_row("SELECT bits FROM bitmaps WHERE id = ?", row_id)
        return None if row is None else strip_checksum(row[0], row_id)

    def count_messages(self) -> int:
        row = self._read_row("SELECT total(messages) FROM accounts WHERE prefix IS NOT NULL")
        return int(row[0]) if row else 0

    def _read_row(self, statement: str, *arguments: object) -> tuple[Any, ...] | None:
        rows = self._db.execute(statement, arguments).fetchall()
        return rows[0] if rows else None


class IndexWriter(IndexReader):
    """The connection that changes an index. Use its methods within a `transaction`.

    Opening it creates the file, or replaces a file that has another version.
    """

    def __init__(self, path: Path) -> None:
        if not _has_current_version(path):
            delete_files(path)
            _create(path)
        super().__init__(path)
        self._committed_rows = 0
        # The last process may have ended with deleted text in the write-ahead log.
        self.has_deleted_text = True
        try:
            # A commit need not be durable, but a power failure must not corrupt the file.
            self._db.execute("PRAGMA synchronous = NORMAL")
            self._db.execute("PRAGMA secure_delete = ON")
            self._db.execute(f"PRAGMA journal_size_limit = {_WAL_KEPT_BYTES}")
        except sqlite3.Error:
            self._db.close()
            raise

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Make changes atomically, as part of the batch that the next `commit` writes.

        SQLite writes whole pages at each commit, which small changes thus share. An error discards
        the whole batch.
        """
        if not self._db.in_transaction:
            self._db.execute("BEGIN")
            self._committed_rows = self._db.total_changes
        try:
            yield
        except BaseException:
            self._db.rollback()
            raise
        if self._db.total_changes - self._committed_rows >= _COMMIT_ROWS:
            self.commit()

    def commit(self) -> None:
        self._db.commit()

    def erase_deleted_text(self) -> None:
        """Empty the write-ahead log, after which no file contains any deleted text.

        `has_deleted_text` stays set if a reader prevented it.
        """
        self.commit()
        row = self._read_row("PRAGMA wal_checkpoint(TRUNCATE)")
        self.has_deleted_text = row is None or bool(row[0])

    # ---- accounts --------------------------------------------------------------------------------

    def list_accounts(self, after: bytes, count: int) -> list[bytes]:
        statement = "SELECT prefix FROM accounts WHERE prefix > ? ORDER BY prefix LIMIT ?"
        return [prefix for (prefix,) in self._db.execute(statement, (after, count)).fetchall()]

    def create_account(self, prefix: bytes) -> IndexedAccount:
        """Add an account, which must be saved within the same transaction."""
        row = self._db.execute("INSERT INTO accounts (prefix) VALUES (?)", (prefix,)).lastrowid
        assert row is not None
        return IndexedAccount(row)

    def save_account(self, prefix: bytes, account: IndexedAccount) -> None:
        state = _ACCOUNT.pack(
            account.origin,
            account.modseq,
            account.change_hash,
            account.epoch,
            account.indexed_end,
            account.segments_end,
            account.messages,
        )
        state += array("Q", account.unreadable).tobytes()
        stored = add_checksum(state, account.row << 32 | zlib.crc32(prefix))
        self._db.execute(
            "UPDATE accounts SET messages = ?, state = ? WHERE id = ?",
            (account.messages, stored, account.row),
        )

    def mark_deleted(self, account: int) -> None:
        """Hide an account immediately. `clear_deleted` then removes its rows."""
        self._db.execute("UPDATE accounts SET prefix = NULL WHERE id = ?", (account,))

    def clear_deleted(self) -> bool:
        """Remove a few rows of a deleted account, and return False if there was none."""
        row = self._read_row("SELECT id FROM accounts WHERE prefix IS NULL LIMIT 1")
        if row is None:
            return False
        account = row[0]
        if starts := self.list_chunk_starts(account, 0, _DELETED_CHUNKS_MAX):
            self.delete_chunks(account, starts)
        elif segment := self._read_row(
            "SELECT id FROM segments WHERE account = ? LIMIT 1", account
        ):
            self.delete_segment(segment[0])
        else:
            self._db.execute("DELETE FROM expunged WHERE account = ?", (account,))
            self._db.execute("DELETE FROM accounts WHERE id = ?", (account,))
        self.has_deleted_text = True
        return True

    # ---- chunks and segments ---------------------------------------------------------------------

    def put_chunks(self, account: int, chunks: Iterable[ChunkRow]) -> None:
        """Store chunks, each of which replaces the chunk with the same first number."""
        self._db.executemany(
            "INSERT OR REPLACE INTO chunks VALUES (?, ?, ?, ?, ?, ?, ?)",
            [(account, each.first, each.directory, *each.frames) for each in chunks],
        )

    def replace_last_chunks(self, account: int, chunks: Sequence[ChunkRow]) -> None:
        """Store chunks in place of all from the first of them onwards, whose text they include."""
        statement = "DELETE FROM chunks WHERE account = ? AND first >= ?"
        self._db.execute(statement, (account, chunks[0].first))
        self.put_chunks(account, chunks)

    def delete_chunks(self, account: int, starts: Iterable[int]) -> None:
        self._db.executemany(
            "DELETE FROM chunks WHERE account = ? AND first = ?",
            [(account, first) for first in starts],
        )
        self.has_deleted_text = True

    def put_segment(
        self, account: int, bounds: Sequence[int], messages: int, rows: Sequence[bytes]
    ) -> None:
        assert len(rows) <= _SEGMENT_ROWS_MAX
        segment = self._db.execute(
            "INSERT INTO segments VALUES (NULL, ?, ?, ?, ?, 0, NULL)",
            (account, bounds[0], bounds[-1], messages),
        ).lastrowid
        assert segment is not None
        stored = add_checksum(array("Q", bounds).tobytes(), account << 32 | segment)
        self._db.execute("UPDATE segments SET bounds = ? WHERE id = ?", (stored, segment))
        numbered = enumerate(rows, segment * _SEGMENT_ROWS_MAX)
        values = [value for each, row in numbered for value in (each, add_checksum(row, each))]
        # Each statement must wait for the GIL when it returns, so it inserts many rows.
        for start in range(0, len(values), 512):
            batch = values[start : start + 512]
            placeholders = ", ".join(["(?, ?)"] * (len(batch) // 2))
            self._db.execute(f"INSERT INTO bitmaps VALUES {placeholders}", batch)  # noqa: S608

    def delete_segment(self, segment: int) -> None:
        first = segment * _SEGMENT_ROWS_MAX
        self._db.execute(
            "DELETE FROM bitmaps WHERE id >= ? AND id < ?", (first, first + _SEGMENT_ROWS_MAX)
        )
        self._db.execute("DELETE FROM segments WHERE id = ?", (segment,))

    def count_removals(self, account: int, numbers: Iterable[int]) -> None:
        """Record in the segments that cover these messages that the messages were removed."""
        self._db.executemany(
            "UPDATE segments SET removed = removed + 1 WHERE end > :number AND id = "
            "(SELECT id FROM segments WHERE account = :account AND first <= :number "
            "ORDER BY first DESC LIMIT 1)",
            [{"account": account, "number": number} for number in numbers],
        )

    def find_sparse_segment(self, account: int) -> tuple[int, int, int] | None:
        """Return the id and the range of a segment that has lost half of its messages, if any."""
        row = self._read_row(
            "SELECT id, first, end FROM segments "
            "WHERE account = ? AND 2 * removed >= messages LIMIT 1",
            account,
        )
        return None if row is None else (row[0], row[1], row[2])

    # ---- expunged messages -----------------------------------------------------------------------

    def put_expunged(self, account: int, expiries: Iterable[tuple[int, int]]) -> None:
        """Store pairs of a message number and the time at which the message will be purged."""
        self._db.executemany(
            "INSERT OR REPLACE INTO expunged VALUES (?, ?, ?)",
            [(account, number, expires_ms) for number, expires_ms in expiries],
        )

    def list_expunged(self, account: int, count: int) -> list[tuple[int, int]]:
        """Return the first pairs of `put_expunged`, in the order in which they will be purged."""
        return self._db.execute(
            "SELECT number, expires_ms FROM expunged WHERE account = ? "
            "ORDER BY expires_ms, number LIMIT ?",
            (account, count),
        ).fetchall()

    def count_expunged(self, account: int) -> int:
        row = self._read_row("SELECT count(*) FROM expunged WHERE account = ?", account)
        return int(row[0]) if row else 0

    def forget_expiries(self, account: int) -> None:
        """Have all expunged messages of an account looked up again."""
        self._db.execute("UPDATE expunged SET expires_ms = 0 WHERE account = ?", (account,))

    def delete_expunged(self, account: int, numbers: Iterable[int]) -> None:
        self._db.executemany(
            "DELETE FROM expunged WHERE account = ? AND number = ?",
            [(account, number) for number in numbers],
        )


def _has_current_version(path: Path) -> bool:
    if not file_status.exists(path):
        return False
    db = sqlite3.connect(path, timeout=_BUSY_TIMEOUT_S)
    try:
        return bool(db.execute("PRAGMA user_version").fetchone()[0] == compute_version())
    finally:
        db.close()


def _create(path: Path) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.touch(mode=0o600)  # SQLite gives its other files the same permissions.
    db = sqlite3.connect(path, isolation_level=None)
    try:
        # The version is written last, so a file whose creation was interrupted is replaced.
        db.executescript(
            "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; "
            f"BEGIN; {_SCHEMA} PRAGMA user_version = {compute_version()}; COMMIT;"
        )
    finally:
        db.close()
