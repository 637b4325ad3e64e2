"""A map in a temporary file, for what is kept of each message: a folder may have millions."""

from __future__ import annotations

import os
import sqlite3
import weakref
from collections.abc import Iterable, Iterator


class DiskMap:
    """Of text, names of files that are no UTF-8 too. It takes 2 MiB of memory at most."""

    def __init__(self, pairs: Iterable[tuple[str, str]] = ()) -> None:
        self._rows = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._rows.close)
        self._rows.execute("CREATE TABLE map (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
        for key, value in pairs:
            self.put(key, value)

    def put(self, key: str, value: str) -> None:
        self._rows.execute("REPLACE INTO map VALUES (?, ?)", (os.fsencode(key), os.fsencode(value)))

    def get(self, key: str) -> str:
        """Empty: it has none."""
        query = "SELECT value FROM map WHERE key = ?"
        found = self._rows.execute(query, (os.fsencode(key),)).fetchone()
        return os.fsdecode(found[0]) if found else ""

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """In the order of the keys."""
        for key, value in self._rows.execute("SELECT * FROM map ORDER BY key"):
            yield os.fsdecode(key), os.fsdecode(value)
