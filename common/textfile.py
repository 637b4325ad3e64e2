"""Reads hand-edited text files, including those saved by Windows editors."""

from __future__ import annotations

from pathlib import Path


def read(path: Path) -> str:
    """Return the contents of a UTF-8 file, which may start with a byte-order mark.

    Raises OSError if the file cannot be read, or ValueError if its encoding is wrong.
    """
    data = path.read_bytes()
    if b"\0" in data:
        raise ValueError("is UTF-16 or binary: save it as UTF-8")
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"is not UTF-8 (line {line}): save it as UTF-8") from None
    # The file may be a pipe, which can be read only once.
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
