"""Opens files that were saved again: as UTF-16, with lines that end as on old Macs, compressed."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import shutil
import tempfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, cast

import zstandard

from mailraft.cluster.errors import CorpusError

START_BYTES = 64 * 1024  # what is looked at

# By a byte-order mark, or by the first letters.
_WIDE = {
    "utf-32": re.compile(rb"\xff\xfe\0\0|\0\0\xfe\xff"),
    "utf-16": re.compile(rb"\xff\xfe|\xfe\xff"),
    "utf-16-le": re.compile(rb"(?:[\n\r -~]\0){4}"),
    "utf-16-be": re.compile(rb"(?:\0[\n\r -~]){4}"),
}
# As Dovecot's plugin zlib leaves the files of a Maildir.
_COMPRESSED: dict[bytes, Callable[[io.BytesIO], io.BufferedIOBase | BinaryIO]] = {
    b"\x1f\x8b\x08": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": zstandard.open,
}
_EMPTY_LINES_FIRST = re.compile(rb"\A\s*\n(?=(?:[!-9;-~]+:.*\n(?:[ \t].*\n)*){2})")


def _wide_charset(start: bytes) -> str:
    return next((name for name, begin in _WIDE.items() if begin.match(start)), "")


def plain(raw: bytes) -> bytes:
    """As it was before it was saved: in UTF-8, with nothing before its header."""
    if charset := _wide_charset(raw):
        raw = raw.decode(charset, "replace").encode()
    return _EMPTY_LINES_FIRST.sub(b"", raw.removeprefix(codecs.BOM_UTF8))


def unpacked(raw: bytes, max_bytes: int) -> bytes:
    """At most one byte too many. Raises CorpusError for what is compressed and damaged."""
    for begin, open_ in _COMPRESSED.items():
        if raw.startswith(begin):
            try:
                with open_(io.BytesIO(raw)) as file:
                    found = file.read(max_bytes + 1)
                if open_ is zstandard.open and len(found) <= max_bytes:  # it misses a cut end
                    zstandard.decompress(raw, max_output_size=len(found))
                return found
            except (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
                raise CorpusError(f"compressed, and damaged: {error}") from None
    return raw


def start_of(path: Path) -> bytes:
    """How a file begins, to know what it is."""
    with path.open("rb") as file:
        start = plain(file.read(START_BYTES))
    return start if b"\n" in start else start.replace(b"\r", b"\n")


def opened(path: Path) -> BinaryIO:
    """The file, or a temporary one with what it holds. The caller closes it."""
    file = path.open("rb")
    start = file.read(START_BYTES)
    file.seek(0)
    old_mac = b"\n" not in start and b"\r" in start
    charset = _wide_charset(start) or "latin-1"
    if charset == "latin-1" and not old_mac:
        return file
    copy = cast(BinaryIO, tempfile.TemporaryFile())  # noqa: SIM115
    with file, io.TextIOWrapper(file, charset, "replace", newline=None if old_mac else "") as text:
        writer = codecs.getwriter("latin-1" if charset == "latin-1" else "utf-8")(copy)
        shutil.copyfileobj(text, writer)
    copy.seek(0)
    return copy
