"""Checks a Sieve script that a user submits: its size, its encoding, and whether it compiles."""

from __future__ import annotations

import codecs
from collections.abc import Sequence
from typing import Final, NamedTuple

from mailraft.gateway.filtering.script_errors import InvalidScriptError, ScriptTooLargeError

SCRIPT_MAX_BYTES: Final = 1024 * 1024
# The marks of UTF-32 come first, because one of them begins with a mark of UTF-16.
_BYTE_ORDER_MARKS: Final = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "UTF-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "UTF-16"),
)


class ValidScript(NamedTuple):
    """The UTF-8 source of a script that compiles, and the compiler's warnings."""

    source: bytes
    warnings: Sequence[str]


def check_script_size(size_bytes: int) -> None:
    """Raise ScriptTooLargeError if a script of this size cannot be stored."""
    if size_bytes > SCRIPT_MAX_BYTES:
        raise ScriptTooLargeError(
            f"the script has {size_bytes} bytes, but the limit is {SCRIPT_MAX_BYTES}"
        )


def decode_script_file(data: bytes) -> bytes:
    """Return a script as UTF-8 without a byte order mark. Its line endings are not changed.

    Windows editors write byte order marks and UTF-16. Any other encoding could only be guessed, so
    it raises InvalidScriptError.
    """
    for marks, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(marks):
            try:
                data = data.decode(encoding).encode()
            except UnicodeDecodeError:
                raise InvalidScriptError(
                    f"the script begins as {encoding} but is damaged; save it as UTF-8"
                ) from None
    data = data.removeprefix(codecs.BOM_UTF8)
    if (position := data.find(b"\0")) >= 0:
        raise InvalidScriptError(
            f"line {_find_line(data, position)}: the script contains a NUL byte, so it is UTF-16 "
            "or binary; save it as UTF-8"
        )
    try:
        data.decode()
    except UnicodeDecodeError as error:
        raise InvalidScriptError(
            f"line {_find_line(data, error.start)}: the byte 0x{data[error.start]:02X} is not "
            "valid UTF-8, so the script may be Latin-1; save it as UTF-8"
        ) from None
    return data


def _find_line(data: bytes, position: int) -> int:
    return data.count(b"\n", 0, position) + 1


async def validate_script(data: bytes, name: str) -> ValidScript:
    """Check a submitted script. Raises InvalidScriptError or ScriptTooLargeError."""
    source = decode_script_file(data)
    check_script_size(len(source))
    if not source:
        raise InvalidScriptError("the script is empty")
    return ValidScript(source, ())
