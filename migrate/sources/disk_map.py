"""A map in a temporary file, for per-message data of folders with millions of messages."""

from __future__ import annotations

import os
import sqlite3
import weakref
from collections.abc import Iterable, Iterator


class DiskMap:
    """A string-to-string map in a temporary SQLite file, which uses at most 2 MiB of memory.

    Keys and values may be file names that are not valid UTF-8.
    """

    def __init__(self, pairs: Iterable[tuple[str, str]] = ()) -> None:
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        self._db.execute("CREATE TABLE map (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
        for key, value in pairs:
            self.put(key, value)

    def put(self, key: str, value: str) -> None:
        self._db.execute("REPLACE INTO map VALUES (?, ?)", (os.fsencode(key), os.fsencode(value)))

    def get(self, key: str) -> str:
        """Return the value of a key, or an empty string if the key is absent."""
        query = "SELECT value FROM map WHERE key = ?"
        row = self._db.execute(query, (os.fsencode(key),)).fetchone()
        return os.fsdecode(row[0]) if row else ""

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield the keys and values, sorted by key."""
        for key, value in self._db.execute("SELECT * FROM map ORDER BY key"):
            yield os.fsdecode(key), os.fsdecode(value)
