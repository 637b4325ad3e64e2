"""Saves message tables in files, so that a large account need not be read again after a restart.

A file has a line of JSON with its header, another with the labels, the rows, and a checksum of all
that. It is not flushed, because a damaged file is simply deleted. All methods block on the disk.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple
from pathlib import Path

import numpy as np
import xxhash

from mailraft.common import private_files
from mailraft.node.query_index.account_index import TableProgress
from mailraft.node.query_index.table import ROW, Column, MessageLabel, QueryTable

log = logging.getLogger(__name__)

# Increase this after any change to the file, or to the values that QueryTable.encode computes.
FORMAT_VERSION = 1
_HEADER_MAX_BYTES = 256
_CHECKSUM_BYTES = 8


class TableFiles:
    """A directory with one file for each large account."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def save(self, prefix: bytes, table: QueryTable, progress: TableProgress) -> None:
        """Create or replace the file of the account with this key prefix. Raises OSError."""
        table = table.copy_without_expunged()
        header = json.dumps([FORMAT_VERSION, *astuple(progress)])
        lines = f"{header}\n{json.dumps(table.labels)}\n".encode()
        path = self._build_path(prefix)
        temporary = path.with_suffix(".table-new")
        private_files.make_directory(self._directory)
        try:
            with open(temporary, "wb", opener=private_files.opener) as file:
                file.write(lines)
                file.write(table.rows.view(np.uint8).data)
                file.write(_compute_checksum(lines, table.rows))
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    def load(self, prefix: bytes) -> tuple[QueryTable, TableProgress] | None:
        """Return the saved table of an account, or None if it has no intact file."""
        path = self._build_path(prefix)
        try:
            with path.open("rb") as file:
                header, labels = file.readline(_HEADER_MAX_BYTES), file.readline()
                progress = _parse_header(header)
                rows_bytes = path.stat().st_size - file.tell() - _CHECKSUM_BYTES
                rows = np.zeros(max(0, rows_bytes) // ROW.itemsize, ROW)
                file.readinto(rows.view(np.uint8).data)
                if file.read() != _compute_checksum(header + labels, rows):
                    raise ValueError("its checksum is wrong")
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            log.warning("cannot use %s, so it is built again: %s", path, error)
            with suppress(OSError):
                path.unlink()
            return None
        decoded = [
            MessageLabel(tuple(keywords), tuple(mailboxes), tuple(deleted), has_attachment)
            for keywords, mailboxes, deleted, has_attachment in json.loads(labels)
        ]
        return QueryTable(rows, decoded), progress

    def read_progress(self, prefix: bytes) -> tuple[TableProgress, float]:
        """Return the unverified progress and the time of an account's file, or else zeros."""
        path = self._build_path(prefix)
        try:
            with path.open("rb") as file:
                return _parse_header(file.readline(_HEADER_MAX_BYTES)), path.stat().st_mtime
        except (OSError, ValueError):
            return TableProgress(), 0.0

    def delete_others(self, prefixes: Iterable[bytes]) -> None:
        """Delete the files of all accounts except the given ones. Raises OSError."""
        for each in set(self._directory.glob("*.table*")) - set(map(self._build_path, prefixes)):
            each.unlink(missing_ok=True)

    def _build_path(self, prefix: bytes) -> Path:
        return self._directory / f"{hashlib.sha256(prefix).hexdigest()}.table"


def _parse_header(line: bytes) -> TableProgress:
    match json.loads(line):
        case [version, int(origin), int(modseq), int(change), int(end)] if (
            version == FORMAT_VERSION
        ):
            return TableProgress(origin, modseq, change, end)
        case _:
            raise ValueError("it has another format")


def _compute_checksum(lines: bytes, rows: Column) -> bytes:
    checksum = xxhash.xxh3_64(lines)
    checksum.update(rows.view(np.uint8).data)
    return checksum.digest()
