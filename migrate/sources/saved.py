"""Opens mail files that were saved as UTF-16 or UTF-32, with CR line endings, or compressed."""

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
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO, TextIO, cast

import zstandard

from mailraft.common.errors import CorpusError
from mailraft.common.temporary_files import TemporarySpace

START_BYTES = 64 * 1024  # This much of a file is read to detect its format.

# Wide encodings are detected by a byte order mark or by the first characters.
_WIDE = {
    "utf-32": re.compile(rb"\xff\xfe\0\0|\0\0\xfe\xff"),
    "utf-16": re.compile(rb"\xff\xfe|\xfe\xff"),
    "utf-16-le": re.compile(rb"(?:[\n\r -~]\0){4}"),
    "utf-16-be": re.compile(rb"(?:\0[\n\r -~]){4}"),
}
_CHARACTER_BYTES = {"latin-1": 1, "utf-32": 4}  # The variants of UTF-16 have 2.
# Dovecot's zlib plugin compresses Maildir files in these formats.
_COMPRESSED: dict[bytes, Callable[[io.BytesIO], io.BufferedIOBase | BinaryIO]] = {
    b"\x1f\x8b\x08": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": zstandard.open,
}
_EMPTY_LINES_FIRST = re.compile(rb"\A\s*\n(?=(?:[!-9;-~]+:.*\n(?:[ \t].*\n)*){2})")


def _detect_wide_charset(start: bytes) -> str:
    return next((name for name, signature in _WIDE.items() if signature.match(start)), "")


def normalize_encoding(raw: bytes) -> bytes:
    """Convert a UTF-16 or UTF-32 message to UTF-8, and strip a leading BOM and blank lines."""
    if charset := _detect_wide_charset(raw):
        raw = raw.decode(charset, "replace").encode()
    return _EMPTY_LINES_FIRST.sub(b"", raw.removeprefix(codecs.BOM_UTF8))


def decompress(raw: bytes, max_bytes: int) -> bytes:
    """Decompress a file's content if it is compressed, returning at most `max_bytes + 1` bytes.

    Raises CorpusError if the compressed data is corrupt.
    """
    for signature, open_ in _COMPRESSED.items():
        if raw.startswith(signature):
            try:
                with open_(io.BytesIO(raw)) as file:
                    content = file.read(max_bytes + 1)
                if (
                    open_ is zstandard.open and len(content) <= max_bytes
                ):  # open() misses truncation.
                    zstandard.decompress(raw, max_output_size=len(content))
                return content
            except (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
                raise CorpusError(f"the compressed file is corrupt: {error}") from None
    return raw


def read_start(path: Path) -> bytes:
    """Return the first bytes of a file, with encoding and line endings normalized for detection."""
    with path.open("rb") as file:
        start = normalize_encoding(file.read(START_BYTES))
    return start if b"\n" in start else start.replace(b"\r", b"\n")


def open_normalized(path: Path) -> BinaryIO:
    """Open a mail file for binary reading.

    The caller must close it.

    A file in UTF-16 or UTF-32, or with CR line endings, is converted into a temporary copy first.
    Raises OSError or TemporarySpaceError.
    """
    file = path.open("rb")
    start = file.read(START_BYTES)
    file.seek(0)
    old_mac = b"\n" not in start and b"\r" in start
    charset = _detect_wide_charset(start) or "latin-1"
    if charset == "latin-1" and not old_mac:
        return file
    with file, io.TextIOWrapper(file, charset, "replace", newline=None if old_mac else "") as text:
        # Most of a mail file is ASCII, which takes one byte per character in the copy.
        size_bytes = path.stat().st_size // _CHARACTER_BYTES.get(charset, 2)
        target_charset = "latin-1" if charset == "latin-1" else "utf-8"
        return _write_copy(text, target_charset, size_bytes, f"a converted copy of {path}")


def _write_copy(text: TextIO, charset: str, size_bytes: int, content: str) -> BinaryIO:
    space = TemporarySpace.choose()
    space.require(size_bytes, content)
    with space.report_full(content), ExitStack() as stack:
        copy = cast(BinaryIO, stack.enter_context(tempfile.TemporaryFile(dir=space.directory)))
        shutil.copyfileobj(text, codecs.getwriter(charset)(copy))
        copy.seek(0)
        stack.pop_all()
    return copy
