"""Saves message tables in files, so that a large account need not be read again after a restart.

A file has a line of JSON with its header, another with the labels and the sizes of the text
columns, then those columns, the rows, and a checksum of all that. It is not flushed, because a
damaged file is simply deleted. All methods block on the disk.
"""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import os
import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import astuple
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

import numpy as np
import xxhash

from mailraft.common import private_files
from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.query_index.account_index import TableProgress
from mailraft.node.query_index.arrays import Column
from mailraft.node.query_index.table import ROW, MessageLabel, QueryTable
from mailraft.node.query_index.text_column import TextColumn

log = logging.getLogger(__name__)

# Increase the number after any change to the file, to QueryTable.encode or to a sort key. The keys
# also depend on the Unicode tables of the interpreter.
FORMAT_VERSION = f"2 {unicodedata.unidata_version}"
_HEADER_MAX_BYTES = 4_096
_CHECKSUM_BYTES = 8


class _OtherFormatError(ValueError):
    """Another release or interpreter has written the file."""


class TableHeader(NamedTuple):
    """The account that a file describes. The files of release 0.6.0 name only their progress."""

    progress: TableProgress
    shard: GroupId = 0
    prefix: bytes = b""

    @property
    def has_text(self) -> bool:
        return bool(self.prefix)


class TableFiles:
    """A directory with one file for each large account. Only one thread at a time may write."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def exists(self, prefix: bytes) -> bool:
        return os.access(self._build_path(prefix), os.R_OK)

    def save(self, header: TableHeader, table: QueryTable) -> None:
        """Write a table without expunged messages to the file of its account. Raises OSError."""
        path = self._build_path(header.prefix)
        temporary = path.with_suffix(".table-new")
        checksum = xxhash.xxh3_64()
        private_files.make_directory(self._directory)
        try:
            with open(temporary, "wb", opener=private_files.opener) as file:
                for part in _serialize(header, table):
                    file.write(part)
                    checksum.update(part)
                file.write(checksum.digest())
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    def load(self, prefix: bytes) -> tuple[QueryTable, TableProgress] | None:
        """Return the saved table of an account, or None if it has no intact file."""
        path = self._build_path(prefix)
        try:
            with path.open("rb") as file:
                return _read_table(file)
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            log.warning("cannot use %s, so it is built again: %s", path, error)
            self._count_if_damage(error)
            with suppress(OSError):
                path.unlink()
            return None

    def read_header(self, prefix: bytes) -> tuple[TableHeader, float]:
        """Return the unverified header and the time of an account's file, or else zeros."""
        path = self._build_path(prefix)
        try:
            return _read_header(path), path.stat().st_mtime
        except OSError, ValueError:
            return TableHeader(TableProgress()), 0.0

    def sweep(self) -> list[TableHeader]:
        """Delete unfinished and unreadable files, and return the headers of those with text."""
        headers = []
        for path in self._list_paths():
            try:
                header = _read_header(path)
            except (OSError, ValueError) as error:
                if path.suffix == ".table":
                    self._count_if_damage(error)
                path.unlink(missing_ok=True)
                continue
            if path == self._build_path(header.prefix):
                headers.append(header)
            elif header.has_text:
                path.unlink(missing_ok=True)
        return headers

    def erase_messages(self, header: TableHeader, numbers: Sequence[int]) -> None:
        """Remove messages from a file, or delete the file if it cannot be rewritten."""
        saved = self.load(header.prefix)
        if saved is None:
            self.delete(header.prefix)
            return
        table, _ = saved
        rows = table.find_rows(numbers)
        if not len(rows):
            return
        table["label"][rows] = 0
        path = self._build_path(header.prefix)
        try:
            saved_s = path.stat().st_mtime
            self.save(header, table.copy_without_expunged())
            os.utime(path, (saved_s, saved_s))  # The other rows are as old as they were.
        except OSError as error:
            log.warning("cannot remove purged messages from %s, so it is deleted: %s", path, error)
            self.delete(header.prefix)

    def delete(self, prefix: bytes) -> None:
        """Delete the file of an account, if it has one. Raises OSError."""
        self._build_path(prefix).unlink(missing_ok=True)

    def delete_others(self, prefixes: Iterable[bytes]) -> None:
        """Delete the files of all accounts except the given ones. Raises OSError."""
        for each in self._list_paths() - set(map(self._build_path, prefixes)):
            each.unlink(missing_ok=True)

    def _count_if_damage(self, error: OSError | ValueError) -> None:
        is_unreadable = isinstance(error, OSError) and error.errno == errno.EIO
        if is_unreadable or not isinstance(error, OSError | _OtherFormatError):
            count_repair(self._directory.parent, RepairKind.INDEX)

    def _list_paths(self) -> set[Path]:
        return set(self._directory.glob("*.table*"))

    def _build_path(self, prefix: bytes) -> Path:
        return self._directory / f"{hashlib.sha256(prefix).hexdigest()}.table"


def _serialize(header: TableHeader, table: QueryTable) -> Iterable[bytes | memoryview]:
    texts = {name: column.to_buffers() for name, column in table.texts.items()}
    sizes = {name: [len(each) for each in buffers] for name, buffers in texts.items()}
    fields = [FORMAT_VERSION, *astuple(header.progress), header.shard, header.prefix.hex()]
    yield f"{json.dumps(fields)}\n{json.dumps([table.labels, sizes])}\n".encode()
    for buffers in texts.values():
        yield from (each.data for each in buffers)
    yield table.rows.view(np.uint8).data


def _read_table(file: BufferedReader) -> tuple[QueryTable, TableProgress]:
    """Read and verify a file. Raises OSError or ValueError."""
    header_line = file.readline(_HEADER_MAX_BYTES)
    header = _parse_header(header_line)
    contents_line = file.readline()
    checksum = xxhash.xxh3_64(header_line + contents_line)
    end = os.fstat(file.fileno()).st_size - _CHECKSUM_BYTES

    def read_buffer(size_bytes: int) -> Column:
        if not 0 <= size_bytes <= end - file.tell():
            raise ValueError("it is truncated")
        buffer = np.zeros(size_bytes, np.uint8)
        file.readinto(buffer.data)
        checksum.update(buffer.data)
        return buffer

    contents = json.loads(contents_line)
    try:
        labels, sizes = contents if header.has_text else (contents, {})
        texts = {name: list(map(read_buffer, sizes[name])) for name in sizes}
    except TypeError, LookupError:
        raise ValueError("its list of columns is damaged") from None
    rows = read_buffer(end - file.tell())
    if file.read() != checksum.digest():
        raise ValueError("its checksum is wrong")
    decoded = [
        MessageLabel(tuple(keywords), tuple(mailboxes), tuple(deleted), has_attachment)
        for keywords, mailboxes, deleted, has_attachment in labels
    ]
    table = QueryTable(rows.view(ROW), decoded)
    table.texts = {name: TextColumn.from_buffers(buffers) for name, buffers in texts.items()}
    return table, header.progress


def _read_header(path: Path) -> TableHeader:
    with path.open("rb") as file:
        return _parse_header(file.readline(_HEADER_MAX_BYTES))


def _parse_header(line: bytes) -> TableHeader:
    match json.loads(line):
        case [1, int(origin), int(modseq), int(change), int(end)]:
            return TableHeader(TableProgress(origin, modseq, change, end))
        case [version, int(origin), int(modseq), int(change), int(end), int(shard), str(name)] if (
            version == FORMAT_VERSION
        ):
            progress = TableProgress(origin, modseq, change, end)
            return TableHeader(progress, shard, bytes.fromhex(name))
        case _:
            raise _OtherFormatError("it has another format")
