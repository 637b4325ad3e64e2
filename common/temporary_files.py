"""Chooses the directory for large temporary files, and reports a lack of space in it.

Python's default is /tmp, which Debian 13 and other systems keep in memory. Anything that can grow
with the amount of mail therefore goes to the directory that SQLite chooses for its own files.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from mailraft.common.errors import FileError
from mailraft.common.sizes import format_size

# SQLite tries these in the same order. In a container, only /tmp may be writable.
_DEFAULT_DIRECTORIES = ("/var/tmp", "/usr/tmp", "/tmp")  # noqa: S108


class TemporarySpaceError(FileError):
    """The directory for temporary files has too little space, or cannot be written."""


def is_writable_directory(path: Path) -> bool:
    return os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)  # noqa: PTH112  # EACCES


def choose_temporary_directory(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the directory in TMPDIR if it is writable, and otherwise /var/tmp or a substitute."""
    candidates = filter(None, (environment.get("TMPDIR"), *_DEFAULT_DIRECTORIES))
    return next(filter(is_writable_directory, map(Path, candidates)), Path())


def is_out_of_space(error: BaseException) -> bool:
    """Return whether an OSError or an error of SQLite reports a full disk or an exceeded quota."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return getattr(error, "sqlite_errorname", "") == "SQLITE_FULL"


@dataclass(frozen=True, slots=True)
class TemporarySpace:
    """A directory for large temporary files, and the option or variable that selects another.

    Each `content` is a noun phrase for messages, such as "the temporary copy of a shard".
    """

    directory: Path
    option: str = "TMPDIR"

    @classmethod
    def choose(cls, requested: Path | None = None, option: str = "TMPDIR") -> TemporarySpace:
        """Return the directory that the user has requested with `option`, or else the default."""
        return cls(requested or choose_temporary_directory(), option)

    @classmethod
    def choose_for_sqlite(cls) -> TemporarySpace:
        """Return the directory in which SQLite keeps its temporary databases."""
        requested = os.environ.get("SQLITE_TMPDIR")
        if requested and is_writable_directory(Path(requested)):
            return cls(Path(requested), "SQLITE_TMPDIR")
        return cls.choose()

    def measure_free_bytes(self) -> int:
        """Return the free space. Raises TemporarySpaceError if the directory cannot be used."""
        try:
            return shutil.disk_usage(self.directory).free
        except OSError as error:
            raise TemporarySpaceError(
                f"cannot use {self.directory} for temporary files: {error.strerror}",
                f"name an existing directory with {self.option}",
            ) from None

    def require(self, size_bytes: int, content: str) -> None:
        """Raise TemporarySpaceError unless `size_bytes` are free."""
        free_bytes = self.measure_free_bytes()
        if size_bytes > free_bytes:
            needed = format_size(size_bytes)
            cause = f"about {needed} are needed, but only {format_size(free_bytes)} are free"
            raise self.build_error(content, cause)

    def build_error(self, content: str, cause: str) -> TemporarySpaceError:
        return TemporarySpaceError(
            f"cannot write {content} in {self.directory}: {cause}",
            f"free space there, or name a directory on a larger disk with {self.option}",
        )

    def build_full_error(self, content: str) -> TemporarySpaceError:
        """Return the error for a write that has found the directory full."""
        cause = "no space left"
        # The free space would mislead, because the files may have been deleted by now.
        with suppress(OSError):
            cause += (
                f" on its file system of {format_size(shutil.disk_usage(self.directory).total)}"
            )
        return self.build_error(content, cause)

    @contextmanager
    def report_full(self, content: str) -> Iterator[None]:
        """Raise TemporarySpaceError if the block, which writes nowhere else, runs out of space."""
        try:
            yield
        except OSError as error:
            if is_out_of_space(error):
                raise self.build_full_error(content) from error
            raise

    @contextmanager
    def create_directory(self, prefix: str, content: str) -> Iterator[Path]:
        """Yield a new private directory, which is deleted after the block."""
        with self.report_full(content):
            directory = tempfile.TemporaryDirectory(prefix=prefix, dir=self.directory)
        with directory as name:
            yield Path(name)
