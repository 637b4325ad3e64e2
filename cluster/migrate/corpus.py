"""Mail to deliver: a packed corpus, a tree of .eml files, a Maildir or an mbox file.

The bytes are as found. Only mbox framing is taken off, since it is no part of a message; ">From "
quoting stays as it is, because an mbox file does not say whether it quotes.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import zstandard

from mailraft.cluster.errors import CorpusError
from mailraft.cluster.migrate.files import Dialect
from mailraft.cluster.migrate.sources import mbox
from mailraft.wire.limits import UPLOAD_MAX_BYTES

PACKED_SUFFIX = ".tar.zst"
MESSAGE_SUFFIX = ".eml"
LEADS_OUT = "is a link that leads out of its folder"
# Of an archive between two files in it: their names and such, which are held in memory.
_HEADERS_MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class CorpusMessage:
    """One message. `name` finds it again in the corpus."""

    name: str
    raw: bytes


Reader = Callable[[Path, int], Iterator[CorpusMessage]]


class Corpus:
    """Messages in a fixed order. Iterating reads them again: a corpus may exceed the memory.

    Of a message in an archive at most max_bytes and one more are unpacked: a small archive can hold
    a very large file. Raises CorpusError if there is no mail at the path.
    """

    def __init__(self, path: Path, max_bytes: int = UPLOAD_MAX_BYTES) -> None:
        self.path, self._max_bytes = path, max_bytes
        self.kind, self._read = _reader(path)

    def __iter__(self) -> Iterator[CorpusMessage]:
        """Raises CorpusError for a damaged archive or an unreadable file."""
        try:
            yield from self._read(self.path, self._max_bytes)
        except (OSError, tarfile.TarError, zstandard.ZstdError, EOFError) as error:
            raise CorpusError(f"cannot read the corpus {self.path}: {error}") from error


def leads_out(folder: Path, path: Path) -> bool:
    """True for what lies in the folder by name only: a link to a file that is somewhere else."""
    return not path.resolve().is_relative_to(folder.resolve())


def default_path() -> Path:
    """The messages that come with the repository."""
    return Path(__file__).resolve().parents[2] / "tests" / "data"


def _reader(path: Path) -> tuple[str, Reader]:
    if not path.exists():
        raise CorpusError(f"there is no corpus at {path}", "name a folder or an mbox file")
    if path.is_file():
        if path.name.endswith(PACKED_SUFFIX):
            return "packed corpus", _read_archive
        with path.open("rb") as file:
            if mbox.is_mbox(file.read(mbox.CONTEXT_BYTES)):
                return "mbox file", _read_mbox
        raise CorpusError(f"{path} is neither a {PACKED_SUFFIX} archive nor an mbox file")
    if any(path.glob(f"*{PACKED_SUFFIX}")):
        return "packed corpus", _read_packed
    if (path / "cur").is_dir() and (path / "new").is_dir():
        return "Maildir", _read_maildir
    if next(path.rglob(f"*{MESSAGE_SUFFIX}"), None) is not None:
        return "folder of messages", _read_tree
    raise CorpusError(
        f"there is no mail in {path}",
        f"expected *{PACKED_SUFFIX}, *{MESSAGE_SUFFIX} at any depth, a Maildir or an mbox file",
    )


def _read_packed(folder: Path, max_bytes: int) -> Iterator[CorpusMessage]:
    for path in sorted(folder.glob(f"*{PACKED_SUFFIX}")):
        _check_link(folder, path)
        yield from _read_archive(path, max_bytes)


def _check_link(folder: Path, path: Path) -> None:
    if leads_out(folder, path):
        raise CorpusError(f"{path} {LEADS_OUT}", "copy the file there, or name its own folder")


class _Unpacked(io.RawIOBase):
    """An archive as tarfile reads it. It fails where more than the headers of a file stands before
    the next file.
    """

    def __init__(self, stream: IO[bytes], path: Path) -> None:
        super().__init__()
        self._stream, self._path = stream, path
        self._left_bytes = _HEADERS_MAX_BYTES

    def expect(self, member: tarfile.TarInfo) -> None:
        """This file is next, and then headers."""
        self._left_bytes = member.size + _HEADERS_MAX_BYTES

    def read(self, size: int = -1, /) -> bytes:
        data = self._stream.read(size)
        self._left_bytes -= len(data)
        if self._left_bytes < 0:
            raise CorpusError(f"{self._path} is damaged: it names a file with more than a megabyte")
        return data


def _read_archive(path: Path, max_bytes: int) -> Iterator[CorpusMessage]:
    """The .eml members, streamed. Whole mbox files beside them hold mail that is split out too."""
    with (
        zstandard.open(path, "rb") as stream,
        tarfile.open(fileobj=(unpacked := _Unpacked(stream, path)), mode="r|") as archive,
    ):
        for member in archive:
            unpacked.expect(member)
            if member.isfile() and member.name.endswith(MESSAGE_SUFFIX):
                content = archive.extractfile(member)
                assert content is not None  # it is a file
                yield CorpusMessage(member.name, content.read(max_bytes + 1))


def _read_tree(folder: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    yield from _read_files(folder, folder.rglob(f"*{MESSAGE_SUFFIX}"))


def _read_maildir(folder: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    """Messages in new and cur, of this Maildir and of the folders below it (Maildir++)."""
    yield from _read_files(
        folder, (path for state in ("new", "cur") for path in folder.rglob(f"{state}/*"))
    )


def _read_files(folder: Path, paths: Iterator[Path]) -> Iterator[CorpusMessage]:
    for path in sorted(paths):
        if path.is_file():
            _check_link(folder, path)
            yield CorpusMessage(path.relative_to(folder).as_posix(), path.read_bytes())


def _read_mbox(path: Path, _max_bytes: int) -> Iterator[CorpusMessage]:
    """Messages without their separator line, and without the empty line that ends each."""
    with path.open("rb") as file:
        # The dialect mboxcl2 quotes nothing, so the reader leaves ">From " lines unchanged.
        messages = mbox.read(file, path.stat().st_size, Dialect.MBOXCL2)
        for number, message in enumerate(messages, start=1):
            yield CorpusMessage(f"{path.name}#{number}", message.raw)
