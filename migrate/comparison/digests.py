"""Computes and remembers the digests by which a comparison recognizes messages."""

from __future__ import annotations

import os
import sqlite3
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from mailraft.common import private_files
from mailraft.common.errors import FileError
from mailraft.migrate.imports.digests import compute_fingerprint
from mailraft.migrate.sources.disk_map import DiskMap

_TABLE: Final = "download"


class DigestFile:
    """The digests of the messages that comparisons have downloaded, in an SQLite file.

    All methods raise FileError. `source` separates the servers, whose keys can be the same.
    """

    def __init__(self, path: Path, source: str) -> None:
        self._path = path
        self._source = os.fsencode(source)
        with self._translate_errors():
            with open(path, "ab", opener=private_files.opener):
                pass
            self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
            weakref.finalize(self, self._db.close)
            tables = {name for (name,) in self._db.execute("SELECT tbl_name FROM sqlite_master")}
            if tables - {_TABLE}:
                raise FileError(f"{path} belongs to another command", "choose a different file")
            # A power failure can then lose the latest digests, but cannot damage the file.
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute("PRAGMA synchronous = NORMAL")
            self._db.execute(
                "CREATE TABLE IF NOT EXISTS download "
                "(source BLOB, key BLOB, digest TEXT, PRIMARY KEY (source, key)) WITHOUT ROWID"
            )

    def get(self, key: str) -> str:
        """Return the digest of a message, or an empty string if it has not been saved."""
        query = "SELECT digest FROM download WHERE source = ? AND key = ?"
        with self._translate_errors():
            row = self._db.execute(query, (self._source, os.fsencode(key))).fetchone()
        return row[0] if row else ""

    def put(self, key: str, digest: str) -> None:
        """Save the digest of a message."""
        row = (self._source, os.fsencode(key), digest)
        with self._translate_errors():
            self._db.execute("REPLACE INTO download VALUES (?, ?, ?)", row)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            problem = f"cannot keep the digests in {self._path}: {error}"
            raise FileError(problem, "choose a different file with --cache") from None


class ContentDigests:
    """The digests of the messages that one command has read, in a temporary file.

    The content of a message never changes (RFC 9051 section 2.3.1.1). A move therefore reads it
    while mail still flows, and has only the listings left to read while mail is held. With
    `downloads`, the digests of remote messages outlast the command.
    """

    def __init__(self, downloads: DigestFile | None = None) -> None:
        self._digests = DiskMap()
        self._downloads = downloads or self._digests
        self._lock = threading.Lock()  # Each source is read in its own thread.

    def get(self, key: str, *, is_remote: bool = False) -> str:
        """Return the digest of a message, or an empty string if it has not been read."""
        digests = self._downloads if is_remote else self._digests
        with self._lock:
            return digests.get(key)

    def add(self, key: str, raw: bytes, *, is_remote: bool = False) -> str:
        """Compute, remember and return the digest of a message."""
        digests = self._downloads if is_remote else self._digests
        digest = compute_fingerprint(raw).hex()
        with self._lock:
            digests.put(key, digest)
        return digest
