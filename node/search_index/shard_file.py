"""Opens, closes and deletes the index file of one shard on the two threads that use it."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from mailraft.common import file_status
from mailraft.node.common.interfaces import GroupId
from mailraft.node.search_index import database
from mailraft.node.search_index.checksums import IndexDamagedError
from mailraft.node.search_index.database import IndexReader, IndexWriter
from mailraft.wire.fairness.executor import FairExecutor

log = logging.getLogger(__name__)

_FILE_NAME = re.compile(r"shard-(\d+)\.sqlite")


def list_stored_shards(directory: Path) -> set[GroupId]:
    """Return the shards that have an index file, or the remains of one, in a directory."""
    return {int(found[1]) for each in directory.glob("*") if (found := _FILE_NAME.match(each.name))}


def delete_directory(directory: Path) -> None:
    """Delete all index files in a directory, and the directory unless it is a link or a mount."""
    for group in list_stored_shards(directory):
        _delete_files(_build_path(directory, group))
    with suppress(OSError):
        directory.rmdir()


def _build_path(directory: Path, group: GroupId) -> Path:
    return directory / f"shard-{group}.sqlite"


def _delete_files(path: Path) -> None:
    try:
        database.delete_files(path)
    except OSError as error:
        log.error("cannot delete %s: %s. Delete it manually", path, error)  # noqa: TRY400


class IndexThreads:
    """The thread that writes all index files of a node, and the thread that searches them."""

    def __init__(self) -> None:
        self.writer = ThreadPoolExecutor(max_workers=1, thread_name_prefix="index-writer")
        self.reader = FairExecutor(1, "index-reader")

    def close(self) -> None:
        # The writer comes first, because it closes the connections of the reader.
        self.writer.shutdown()
        self.reader.shutdown()


class ShardFile:
    """The index file of one shard. It can be read once the writer has checked its version."""

    def __init__(self, directory: Path, group: GroupId, threads: IndexThreads) -> None:
        self._path, self._threads = _build_path(directory, group), threads
        self._writer: IndexWriter | None = None
        self._reader: IndexReader | None = None
        self.deletions = 0  # Work that was started before a deletion must not be continued.

    @property
    def exists(self) -> bool:
        return self._writer is not None or file_status.exists(self._path)

    @property
    def has_deleted_text(self) -> bool:
        writer = self._writer
        return writer is not None and writer.has_deleted_text

    def measure_bytes(self) -> int:
        return database.measure_files(self._path)

    def open_writer(self) -> IndexWriter:
        """Return the connection for writing. Call this only on the writer thread."""
        if self._writer is None:
            self._writer = IndexWriter(self._path)
        elif not file_status.exists(self._path):
            # SQLite would keep writing to a file that nobody can open.
            raise IndexDamagedError("the file was deleted")
        return self._writer

    async def read[Result](self, function: Callable[[IndexReader], Result]) -> Result | None:
        """Call a function in a read transaction, or return None if the file is not open."""
        if self._writer is None:
            return None
        return await asyncio.wrap_future(self._threads.reader.submit(self._read, function))

    def open_existing(self) -> None:
        """Start to open the file, if it exists, so that searches can use it before any update.

        An error is ignored here, because the first update encounters it again.
        """
        if file_status.exists(self._path):
            self._threads.writer.submit(self.open_writer)

    def close(self) -> None:
        """Close the file after the work that is already queued for the threads."""
        self._threads.writer.submit(self._close)

    def delete(self) -> Future[None]:
        """Close and delete the file after the work that is already queued for the threads."""
        self.deletions += 1
        return self._threads.writer.submit(self._delete)

    def _read[Result](self, function: Callable[[IndexReader], Result]) -> Result | None:
        if self._writer is None:
            return None
        if self._reader is None:
            self._reader = IndexReader(self._path)
        with self._reader.transaction():
            return function(self._reader)

    def _close_reader(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()

    def _close(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            self._threads.reader.submit(self._close_reader).result()
            writer.close()

    def _delete(self) -> None:
        try:
            self._close()
        finally:
            _delete_files(self._path)
