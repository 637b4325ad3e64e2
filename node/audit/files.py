"""The files of the deletion log. All methods block, and raise OSError.

The node rotates these files itself, because a container and `mailraft up` have no logrotate.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from mailraft.common import private_files
from mailraft.node.audit import lines

FILE_MAX_BYTES = 4 * 1024 * 1024  # A search holds one whole file in memory.
_FILES_MIN = 8


def choose_directory(audit_file: Path | None, data_dir: Path, node: int) -> Path:
    """Return the directory of a node's deletion log, which is next to its audit log if possible."""
    if audit_file is None or not _allows_neighbour(audit_file):
        audit_file = data_dir / "audit.jsonl"
    # The number keeps apart the nodes that share an audit log.
    return audit_file.with_name(f"{audit_file.name}.deletions-{node}")


def _allows_neighbour(audit_file: Path) -> bool:
    # An audit log such as /dev/stdout is not in a directory for files.
    with suppress(OSError):
        if not stat.S_ISREG(audit_file.lstat().st_mode):
            return False
    return os.access(audit_file.parent, os.W_OK)


class FileSeries:
    """Numbered files of lines, of which the oldest must go when they exceed a total size."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._pattern = re.compile(rf"{name}-([0-9]+)\.jsonl")
        self._newest = 0  # This is 0 until the directory has been read.
        self._first_written = 0

    def get_path(self, number: int) -> Path:
        return self._directory / f"{self._name}-{number:06d}.jsonl"

    def list_numbers(self) -> list[int]:
        """Return the numbers of the existing files in ascending order."""
        matches = (self._pattern.fullmatch(each.name) for each in self._directory.iterdir())
        return sorted(int(match[1]) for match in matches if match)

    def append(self, batch: Sequence[bytes], max_bytes: int) -> int:
        """Append the first lines, as many as belong in one file, and return their number.

        After an error, the file contains none of them.
        """
        file_max_bytes = _compute_file_max_bytes(max_bytes)
        private_files.make_directory(self._directory)
        self._newest = self._newest or max(self.list_numbers(), default=1)
        self._first_written = self._first_written or self._newest
        with suppress(FileNotFoundError):
            if self.get_path(self._newest).stat().st_size >= file_max_bytes:
                self._newest += 1
        file = os.open(self.get_path(self._newest), os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            size_bytes = os.fstat(file).st_size
            data = bytearray()
            # A power failure may have left a part of a line.
            if size_bytes and os.pread(file, 1, size_bytes - 1) != b"\n":
                data += b"\n"
            count = 0
            for line in batch:
                data += line
                count += 1
                if size_bytes + len(data) >= file_max_bytes:
                    break
            _write_or_truncate(file, bytes(data), size_bytes)
        finally:
            os.close(file)
        return count

    def sync(self) -> None:
        """Make the lines that have been appended since the start durable."""
        for number in self.list_numbers():
            if 0 < self._first_written <= number:
                with self.get_path(number).open("rb") as file:
                    os.fsync(file.fileno())
        private_files.sync_directory(self._directory)

    def list_surplus(self, max_bytes: int) -> list[Path]:
        """Return the oldest files, without which the series fits in `max_bytes`."""
        paths = [self.get_path(number) for number in self.list_numbers()]
        free_bytes = max_bytes - _compute_file_max_bytes(max_bytes)  # The newest file still grows.
        for index in reversed(range(len(paths) - 1)):
            free_bytes -= paths[index].stat().st_size
            if free_bytes < 0:
                return paths[: index + 1]
        return []

    def list_begun_before(self, time: str) -> list[Path]:
        """Return the files whose first line is older than a formatted time, or that are empty."""
        found = []
        for path in map(self.get_path, self.list_numbers()):
            with path.open("rb") as file:
                if lines.get_time(file.readline()) < time:
                    found.append(path)
        return found

    def remove_before(self, time: str, first_line: bytes) -> None:
        """Remove the lines that are older than a formatted time, and put `first_line` there."""
        paths = self.list_begun_before(time)
        for path in paths:
            stored = path.read_bytes().splitlines(keepends=True)
            kept = [each for each in stored if lines.get_time(each) >= time]
            # A search reports a missing number, and the last of these files must keep `first_line`.
            if not kept and path != paths[-1] and path == self.get_path(self.list_numbers()[0]):
                path.unlink()
            else:
                private_files.replace(path, b"".join([first_line, *kept]))

    @property
    def newest(self) -> int:
        """The number of the file to which lines were last appended, or 0 if none were."""
        return self._newest


def _compute_file_max_bytes(max_bytes: int) -> int:
    return min(FILE_MAX_BYTES, max_bytes // _FILES_MIN)


def _write_or_truncate(file: int, data: bytes, size_bytes: int) -> None:
    try:
        while data:
            data = data[os.write(file, data) :]
    except OSError:
        with suppress(OSError):
            os.ftruncate(file, size_bytes)
        raise
