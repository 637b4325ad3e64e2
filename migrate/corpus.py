"""Reads sample mail for demos, benchmarks and tests from an archive, .eml files, Maildir or mbox.

Messages are returned byte for byte. Only the mbox framing is removed, because it is not part of a
message. ">From " lines are left unchanged, because an mbox file does not record whether it uses
quoting.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import zstandard

from mailraft.common.errors import CorpusError
from mailraft.common.file_status import exists, is_directory, is_file, is_symlink, list_matching
from mailraft.migrate.files import MboxDialect
from mailraft.migrate.sources import mbox
from mailraft.migrate.sources.symlinks import ESCAPES_DIRECTORY, escapes_directory
from mailraft.wire.limits import UPLOAD_MAX_BYTES

ARCHIVE_SUFFIX = ".tar.zst"
MESSAGE_SUFFIX = ".eml"
# This limits the tar headers between two archive members, because they are held in memory.
_HEADERS_MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class CorpusMessage:
    """A message of a corpus. `name` identifies it within the corpus."""

    name: str
    raw: bytes


CorpusReader = Callable[[Path, int], Iterator[CorpusMessage]]


class Corpus:
    """A collection of sample messages on disk, which is iterated in a fixed order.

    Each iteration reads the messages again, because a corpus may not fit into memory. At most
    `max_bytes + 1` bytes of an archive member are decompressed, because a small archive can contain
    a very large file. The constructor raises CorpusError if the path contains no mail.
    """

    def __init__(self, path: Path, max_bytes: int = UPLOAD_MAX_BYTES) -> None:
        self.path, self._max_bytes = path, max_bytes
        self.kind, self._read = _choose_reader(path)

    def __iter__(self) -> Iterator[CorpusMessage]:
        """Yield the messages. Raises CorpusError for a corrupt archive or an unreadable file."""
        try:
            yield from self._read(self.path, self._max_bytes)
        except (OSError, tarfile.TarError, zstandard.ZstdError, EOFError) as error:
            raise CorpusError(f"cannot read the corpus {self.path}: {error}") from error


def default_path() -> Path:
    """Return the directory of the sample messages that are included in the repository."""
    return Path(__file__).resolve().parents[1] / "tests" / "data"


def _choose_reader(path: Path) -> tuple[str, CorpusReader]:
    if not exists(path):
        raise CorpusError(f"there is no corpus at {path}", "specify a directory or an mbox file")
    if is_file(path):
        if path.name.endswith(ARCHIVE_SUFFIX):
            return "compressed corpus", _read_archive
        with path.open("rb") as file:
            if mbox.is_mbox(file.read(mbox.CONTEXT_BYTES)):
                return "mbox file", _read_mbox
        raise CorpusError(f"{path} is neither a {ARCHIVE_SUFFIX} archive nor an mbox file")
    if list_matching(path, f"*{ARCHIVE_SUFFIX}"):
        return "compressed corpus", _read_archives
    if is_directory(path / "cur") and is_directory(path / "new"):
        return "Maildir", _read_maildir
    if any(each.name.endswith(MESSAGE_SUFFIX) for each in _walk(path)):
        return "directory of .eml files", _read_tree
    raise CorpusError(
        f"there is no mail in {path}",
        f"expected *{ARCHIVE_SUFFIX}, *{MESSAGE_SUFFIX} at any depth, a Maildir or an mbox file",
    )


def _read_archives(directory: Path, max_bytes: int) -> Iterator[CorpusMessage]:
    for path in list_matching(directory, f"*{ARCHIVE_SUFFIX}"):
        _check_link(directory, path)
        yield from _read_archive(path, max_bytes)


def _check_link(directory: Path, path: Path) -> None:
    if escapes_directory(directory, path):
        raise CorpusError(
            f"{path} {ESCAPES_DIRECTORY}",
            "copy the file into the directory, or specify the directory that contains it",
        )


class _LimitedTarStream(io.RawIOBase):
    """A decompressed tar stream that limits the size of the headers between two members.

    Reading raises CorpusError if the limit is exceeded.
    """

    def __init__(self, stream: IO[bytes], path: Path) -> None:
        super().__init__()
        self._stream, self._path = stream, path
        self._remaining_bytes = _HEADERS_MAX_BYTES

    def expect(self, member: tarfile.TarInfo) -> None:
        """Allow reading the content of this archive member and the headers of the next one."""
        self._remaining_bytes = member.size + _HEADERS_MAX_BYTES

    def read(self, size: int = -1, /) -> bytes:
        data = self._stream.read(size)
        self._remaining_bytes -= len(data)
        if self._remaining_bytes < 0:
            raise CorpusError(f"{self._path} is corrupt: a tar header in it is larger than 1 MiB")
        return data


def _read_archive(path: Path, max_bytes: int) -> Iterator[CorpusMessage]:
    """Yield the .eml members of a .tar.zst archive as it is streamed.

    Members that are mbox files are skipped, because their messages are also present as .eml files.
    """
    with (
        zstandard.open(path, "rb") as stream,
        tarfile.open(fileobj=(tar_stream := _LimitedTarStream(stream, path)), mode="r|") as archive,
    ):
        for member in archive:
            tar_stream.expect(member)
            if member.isfile() and member.name.endswith(MESSAGE_SUFFIX):
                content = archive.extractfile(member)
                assert content is not None  # Only a member that is not a file has no content.
                yield CorpusMessage(member.name, content.read(max_bytes + 1))


def _read_tree(directory: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    yield from _read_files(
        directory, (each for each in _walk(directory) if each.name.endswith(MESSAGE_SUFFIX))
    )


def _read_maildir(directory: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    """Yield the messages in new and cur of a Maildir and of its Maildir++ subfolders."""
    yield from _read_files(
        directory, (each for each in _walk(directory) if each.parent.name in ("new", "cur"))
    )


def _walk(directory: Path) -> Iterator[Path]:
    """Yield all paths below a directory. Unlike `Path.rglob`, this raises for an unreadable one."""
    for each in directory.iterdir():
        yield each
        if not is_symlink(each) and is_directory(each):
            yield from _walk(each)


def _read_files(directory: Path, paths: Iterator[Path]) -> Iterator[CorpusMessage]:
    for path in sorted(paths):
        if is_file(path):
            _check_link(directory, path)
            yield CorpusMessage(path.relative_to(directory).as_posix(), path.read_bytes())


def _read_mbox(path: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    """Yield the messages of an mbox file without their "From " line and trailing empty line."""
    with path.open("rb") as file:
        # The dialect mboxcl2 quotes nothing, so the reader leaves ">From " lines unchanged.
        messages = mbox.read(file, path.stat().st_size, MboxDialect.MBOXCL2)
        for number, message in enumerate(messages, start=1):
            yield CorpusMessage(f"{path.name}#{number}", message.raw)
