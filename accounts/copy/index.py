"""The working set of a reconciler, in a temporary SQLite database.

SQLite keeps a small database in memory, and moves a large one to a file that has no name. The
memory that a copy needs therefore does not grow with the number of messages.
"""

# ruff: noqa: S608  # Queries are assembled only from constants.
from __future__ import annotations

import enum
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from mailraft.v1.message_pb2 import Message

PAGE_ROWS = 200

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
-- The messages of the source. `compare` is set while the copy may differ from the original.
CREATE TABLE originals (
    id TEXT PRIMARY KEY, message BLOB, sha256 BLOB, compare INT, thread TEXT
) WITHOUT ROWID;
CREATE INDEX originals_by_thread ON originals (thread);
CREATE INDEX originals_to_compare ON originals (id) WHERE compare;
-- Their memberships. `pending` is set until the copy is known to be in its mailbox.
CREATE TABLE memberships (
    mailbox TEXT, uid INT, original TEXT, pending INT, PRIMARY KEY (mailbox, uid)
) WITHOUT ROWID;
CREATE INDEX memberships_by_original ON memberships (original);
CREATE INDEX pending_memberships ON memberships (mailbox, uid) WHERE pending;
CREATE TABLE pairs (original TEXT PRIMARY KEY, copy TEXT, blob TEXT, mode INT) WITHOUT ROWID;
-- The memberships of the target's messages that have not been matched with an original.
CREATE TABLE unmatched (
    id TEXT, mailbox TEXT, uid INT, size INT, time INT, sha256 BLOB, message BLOB,
    PRIMARY KEY (id, mailbox)
) WITHOUT ROWID;
CREATE INDEX unmatched_by_content ON unmatched (size, time, sha256, mailbox, uid);
-- The reference with which the messages of each thread of the source are appended.
CREATE TABLE thread_references (thread TEXT PRIMARY KEY, reference TEXT) WITHOUT ROWID;
-- The messages to expunge from the target.
CREATE TABLE surplus (id TEXT PRIMARY KEY) WITHOUT ROWID;
"""
_ORIGINAL = "o.message, o.sha256, coalesce(p.copy, ''), coalesce(p.mode, 0)"
_WITH_PAIR = "LEFT JOIN pairs p ON p.original = o.id"


class CopyMode(enum.IntEnum):
    """How far an existing copy is changed to match its original."""

    LEAVE = 0
    ADD = 1  # The copy is added to the mailboxes of the original, and is otherwise left alone.
    MATCH = 2  # The copy gets the keywords, mailboxes and Deleted flags of the original.


class Original(NamedTuple):
    """A message of the source. `copy_id` is empty if it has no copy in the target."""

    message: Message
    sha256: bytes
    copy_id: str
    mode: CopyMode


class CopyIndex:
    """The messages of a source and of a target, and which of them belong together."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        self._execute = self._database.execute

    def close(self) -> None:
        """Discard the index."""
        self._database.close()

    # ---- Originals

    def clear_originals(self) -> None:
        """Forget the messages of the source before they are listed again, but keep the pairs."""
        self._execute("DELETE FROM originals")
        self._execute("DELETE FROM memberships")

    def put_original(self, message: Message, sha256: bytes = b"", *, compare: bool = True) -> None:
        """Add or update a message of the source. Its new memberships become pending."""
        self._execute(
            "INSERT OR REPLACE INTO originals VALUES (?, ?, ?, ?, ?)",
            (message.id, message.SerializeToString(), sha256, compare, message.thread_id or None),
        )
        query = "SELECT mailbox, uid FROM memberships WHERE original = ?"
        before = set(self._execute(query, (message.id,)))
        after = {(each.mailbox_id, each.uid) for each in message.memberships}
        for key in before - after:
            self._execute("DELETE FROM memberships WHERE mailbox = ? AND uid = ?", key)
        for key in after - before:
            self._execute("INSERT INTO memberships VALUES (?, ?, ?, 1)", (*key, message.id))

    def remove_original(self, original_id: str) -> None:
        """Remove a message of the source. Its copy becomes surplus."""
        key = (original_id,)
        self._execute(
            "INSERT OR IGNORE INTO surplus SELECT copy FROM pairs WHERE original = ?", key
        )
        self._execute("DELETE FROM memberships WHERE original = ?", key)
        self._execute("DELETE FROM originals WHERE id = ?", key)
        self.remove_pair(original_id)

    def count_originals(self) -> int:
        """Return the number of messages in the source."""
        return int(self._execute("SELECT count(*) FROM originals").fetchone()[0])

    def iter_original_ids(self, mailbox_id: str) -> Iterator[list[str]]:
        """Yield the ids of the originals in a mailbox, in pages."""
        query = "SELECT uid, original FROM memberships WHERE mailbox = ? AND uid > ? ORDER BY uid"
        for rows in self._iter_pages(query, mailbox_id, start=0):
            yield [each[1] for each in rows]

    def iter_originals(self) -> Iterator[Original]:
        """Yield all messages of the source."""
        query = f"SELECT o.id, {_ORIGINAL} FROM originals o {_WITH_PAIR} WHERE o.id > ? ORDER BY 1"
        for rows in self._iter_pages(query):
            yield from map(_to_original, rows)

    def iter_pending(self, mailbox_id: str) -> Iterator[list[Original]]:
        """Yield the originals with a pending membership in a mailbox, in pages and in UID order."""
        query = (
            f"SELECT m.uid, {_ORIGINAL} FROM memberships m INDEXED BY pending_memberships "
            f"JOIN originals o ON o.id = m.original {_WITH_PAIR} "
            "WHERE m.mailbox = ? AND m.uid > ? AND m.pending ORDER BY m.uid"
        )
        for rows in self._iter_pages(query, mailbox_id, start=0):
            yield [_to_original(each) for each in rows]

    def mark_placed(self, original_id: str, mailbox_id: str) -> None:
        """Record that nothing remains to be done for one membership of an original."""
        query = (
            "UPDATE memberships INDEXED BY memberships_by_original SET pending = 0 "
            "WHERE original = ? AND mailbox = ?"
        )
        self._execute(query, (original_id, mailbox_id))

    def iter_to_compare(self) -> Iterator[list[Original]]:
        """Yield the originals whose copies may have other flags or further mailboxes, in pages."""
        query = (
            f"SELECT o.id, {_ORIGINAL} FROM originals o INDEXED BY originals_to_compare "
            f"{_WITH_PAIR} WHERE o.id > ? AND o.compare ORDER BY 1"
        )
        for rows in self._iter_pages(query):
            yield [_to_original(each) for each in rows]

    def mark_compared(self, original_id: str) -> None:
        """Record that the copy of an original needs no change, apart from pending memberships."""
        self._execute("UPDATE originals SET compare = 0 WHERE id = ?", (original_id,))

    # ---- Pairs

    def put_pair(self, original_id: str, copy_id: str, blob_id: str, mode: CopyMode) -> None:
        """Record the copy of an original, with the blob id of the copy."""
        row = original_id, copy_id, blob_id, int(mode)
        self._execute("INSERT OR REPLACE INTO pairs VALUES (?, ?, ?, ?)", row)

    def remove_pair(self, original_id: str) -> None:
        """Record that an original has no copy."""
        self._execute("DELETE FROM pairs WHERE original = ?", (original_id,))

    def take_pairs(self) -> Iterator[tuple[str, str]]:
        """Remove each pair, and yield the ids of its original and its copy."""
        query = "SELECT original, copy FROM pairs WHERE original > ? ORDER BY 1"
        for rows in self._iter_pages(query):
            for original_id, copy_id in rows:
                self.remove_pair(original_id)
                yield original_id, copy_id

    def find_original(self, original_id: str) -> Original | None:
        """Return a message of the source, or None if there is none with this id."""
        query = f"SELECT o.id, {_ORIGINAL} FROM originals o {_WITH_PAIR} WHERE o.id = ?"
        row = self._execute(query, (original_id,)).fetchone()
        return None if row is None else _to_original(row)

    def translate_blob_ids(self, blob_ids: Iterable[str]) -> dict[str, str]:
        """Return the blob id of a copy for each of the source's blob ids that has one."""
        wanted = set(blob_ids)
        rows = self._execute(
            "SELECT o.message, p.blob FROM originals o JOIN pairs p ON p.original = o.id"
        )
        pairs = ((Message.FromString(message).blob_id, blob_id) for message, blob_id in rows)
        return {old: new for old, new in pairs if old in wanted}

    # ---- Threads of the source

    def shares_thread(self, original: Message) -> bool:
        """Return whether the source has another message in the thread of an original."""
        query = "SELECT 1 FROM originals WHERE thread = ? AND id != ? LIMIT 1"
        return self._execute(query, (original.thread_id, original.id)).fetchone() is not None

    def find_copy_in_thread(self, thread_id: str) -> str:
        """Return the id of the copy of any original in a thread, or "" if there is none."""
        query = "SELECT p.copy FROM originals o JOIN pairs p ON p.original = o.id WHERE thread = ?"
        row = self._execute(f"{query} LIMIT 1", (thread_id,)).fetchone()
        return "" if row is None else str(row[0])

    def put_thread_reference(self, thread_id: str, reference: str) -> None:
        """Record the reference with which the messages of a thread are appended."""
        query = "INSERT OR REPLACE INTO thread_references VALUES (?, ?)"
        self._execute(query, (thread_id, reference))

    def find_thread_reference(self, thread_id: str) -> str:
        """Return the reference of a thread, or "" if none has been chosen."""
        query = "SELECT reference FROM thread_references WHERE thread = ?"
        row = self._execute(query, (thread_id,)).fetchone()
        return "" if row is None else str(row[0])

    # ---- Unmatched messages of the target

    def clear_unmatched(self) -> None:
        """Forget the messages of the target before they are listed again."""
        self._execute("DELETE FROM unmatched")

    def put_unmatched(self, message: Message) -> None:
        """Add a message of the target."""
        content = message.size_bytes, message.internal_time_ms, message.SerializeToString()
        self._database.executemany(
            "INSERT OR REPLACE INTO unmatched VALUES (?, ?, ?, ?, ?, NULL, ?)",
            [(message.id, each.mailbox_id, each.uid, *content) for each in message.memberships],
        )

    def has_unmatched(self) -> bool:
        """Return whether the target has a message that is not matched with an original."""
        return self._execute("SELECT 1 FROM unmatched LIMIT 1").fetchone() is not None

    def set_hash(self, copy_id: str, sha256: bytes) -> None:
        """Record the hash of the body of an unmatched message."""
        self._execute("UPDATE unmatched SET sha256 = ? WHERE id = ?", (sha256, copy_id))

    def list_unhashed(self, original: Message) -> list[str]:
        """Return the unmatched messages with an unknown hash and an original's size and date."""
        query = "SELECT DISTINCT id FROM unmatched WHERE size = ? AND time = ? AND sha256 IS NULL"
        rows = self._execute(query, (original.size_bytes, original.internal_time_ms))
        return [each[0] for each in rows]

    def find_identical(self, original: Original, *, mailbox_id: str = "", copy_id: str = "") -> str:
        """Return the id of the first unmatched message with an original's bytes and date, or "".

        The search is limited to one mailbox or to one message if that is given.
        """
        message = original.message
        values = [message.size_bytes, message.internal_time_ms, original.sha256]
        condition = "size = ? AND time = ? AND sha256 = ?"
        if copy_id:
            # The plus sign keeps SQLite from scanning all identical messages for the id.
            condition, values = f"+{condition} AND id = ?", [*values, copy_id]
        elif mailbox_id:
            condition, values = f"{condition} AND mailbox = ? ORDER BY uid", [*values, mailbox_id]
        row = self._execute(
            f"SELECT id FROM unmatched WHERE {condition} LIMIT 1", values
        ).fetchone()
        return "" if row is None else str(row[0])

    def take_unmatched(self, copy_id: str) -> Message | None:
        """Remove an unmatched message and return it, or return None if there is none."""
        row = self._execute("SELECT message FROM unmatched WHERE id = ?", (copy_id,)).fetchone()
        self._execute("DELETE FROM unmatched WHERE id = ?", (copy_id,))
        return None if row is None else Message.FromString(row[0])

    def iter_unmatched(self) -> Iterator[Message]:
        """Yield the messages of the target that are not matched with an original."""
        query = "SELECT id, message FROM unmatched WHERE id > ? GROUP BY id ORDER BY id"
        for rows in self._iter_pages(query):
            yield from (Message.FromString(each[1]) for each in rows)

    # ---- Surplus messages of the target

    def add_surplus(self, copy_id: str) -> None:
        """Record that a message is to be expunged from the target."""
        self._execute("INSERT OR IGNORE INTO surplus VALUES (?)", (copy_id,))

    def iter_surplus(self) -> Iterator[list[str]]:
        """Yield the ids of the messages to expunge, in pages, and forget each finished page."""
        for rows in self._iter_pages("SELECT id FROM surplus WHERE id > ? ORDER BY id"):
            yield [each[0] for each in rows]
            self._database.executemany("DELETE FROM surplus WHERE id = ?", rows)

    def _iter_pages(self, query: str, *values: str, start: int | str = "") -> Iterator[list[Any]]:
        """Run a query page by page, so that the caller may change its tables in between.

        The first column is the sort key, and the last parameter is the key to continue after.
        """
        while rows := self._execute(f"{query} LIMIT {PAGE_ROWS}", (*values, start)).fetchall():
            start = rows[-1][0]
            yield rows


def _to_original(row: tuple[object, bytes, bytes, str, int]) -> Original:
    _, message, sha256, copy_id, mode = row
    return Original(Message.FromString(message), sha256, copy_id, CopyMode(mode))
