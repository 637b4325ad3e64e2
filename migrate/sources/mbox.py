"""Reads mbox files in the dialects mboxo, mboxrd, mboxcl and mboxcl2.

A message starts after a separator line of the form "From sender date". Some programs omit the date
or use their own format. Such a line counts only if an empty line precedes it and a header follows
it. A Content-Length that points to a separator is trusted, so that the body may contain lines that
look like separators, as it does in mboxcl2.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import BinaryIO

from mailraft.migrate import header
from mailraft.migrate.files import (
    UNTERMINATED_SENDER,
    MboxDialect,
    remove_mbox_ending,
    unquote_from_lines,
)
from mailraft.mime import dates

OWN_SENDER = b"From MAILER-DAEMON "
_OWN_SENDERS = (OWN_SENDER, f"From {UNTERMINATED_SENDER} ".encode())
BLOCK_BYTES = 1024 * 1024
# This much data after a line suffices to decide whether it is a separator.
CONTEXT_BYTES = 4 * 1024

_BYTE_ORDER_MARK = (
    b"\xef\xbb\xbf"  # A byte order mark also occurs in the middle of concatenated files.
)
_FIRST = re.compile(rb"(?:\s|" + _BYTE_ORDER_MARK + rb")*(?=From )")
_LINE = re.compile(rb"From [^\n]{0,1000}(?:\n|\Z)")
_ASCTIME = re.compile(rb" [A-Z][a-z]{2} [A-Z][a-z]{2} +\d\d? \d\d:\d\d[-+:\dA-Z ]*\s*\Z")
_YEAR = re.compile(rb"\b[1-9]\d{3}\b")
# This matches a separator with a nonstandard date or with only a sender.
_NONSTANDARD_SEPARATOR = re.compile(rb"From +\S*(?: .*(?:\d:\d\d|\d{4}).*)?\s*")
_LENGTH = re.compile(rb"^content-length:[ \t]*(\d{1,15})[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)
_FIELD = re.compile(rb">?[A-Za-z][!-9;-~]*[ \t]*:|>From ")
_WELL_KNOWN_FIELD = re.compile(
    rb"(?:[!-9;-~]+:.*\n(?:[ \t].*\n){0,20}){0,5}?"  # Other fields may precede the well-known one.
    rb"(?:x-|from|to|cc|subject|date|message-id|received|return-path|delivered-to|status|sender"
    rb"|reply-to|mime-version|content-|dkim-|arc-|authentication-|envelope-|in-reply-to)[^\s:]*:",
    re.IGNORECASE,
)
_QUOTED_ONCE = re.compile(rb"^>(?=From )", re.MULTILINE)
_NOT_QUOTED = re.compile(rb"^From ", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class MboxMessage:
    """A message read from an mbox file without its framing, or the `problem` that prevented
    that.
    """

    raw: bytes
    received_ms: int | None  # The date in the separator line, if it has one.
    problem: str = ""
    guessed: bool = False  # True if the bytes depend on a dialect that was only guessed.


@dataclass(frozen=True, slots=True)
class _Separator:
    """A "From " line that precedes a message, with its offsets in the file."""

    start: int
    end: int
    text: bytes
    has_byte_order_mark: bool  # True if a byte order mark precedes the line.


def is_mbox(start: bytes) -> bool:
    """Return whether a file that starts with these bytes is an mbox, ignoring leading blank
    lines.
    """
    first = _FIRST.match(start)
    line = _LINE.match(start, first.end()) if first else None
    return line is not None and _is_separator(start, line)


def read(
    file: BinaryIO, max_bytes: int, dialect: MboxDialect | None = None
) -> Iterator[MboxMessage]:
    """Yield the messages of an mbox file in order, holding at most one in memory.

    A message above `max_bytes` is reported as a problem. If `dialect` is None, mboxcl2 is assumed
    where the file shows evidence of it, and mboxrd otherwise.
    """

    @cache
    def has_unquoted_from_lines() -> bool:
        messages = _split_messages(file, max_bytes)
        return any(
            raw and has_valid_length and _NOT_QUOTED.search(raw)
            for _, raw, has_valid_length in messages
        )

    for separator, framed, has_valid_length in _split_messages(file, max_bytes):
        raw = framed
        if raw and b">From " in raw:
            if dialect in (MboxDialect.MBOXO, MboxDialect.MBOXCL):
                raw = _QUOTED_ONCE.sub(b"", raw)
            elif dialect is MboxDialect.MBOXRD or not (
                dialect or (has_valid_length and has_unquoted_from_lines())
            ):
                raw = unquote_from_lines(raw)
        if raw is None or len(raw) > max_bytes:
            yield MboxMessage(b"", None, f"larger than {max_bytes} bytes")
        else:
            yield MboxMessage(
                raw, _parse_separator_time(separator), guessed=not dialect and raw != framed
            )


def _split_messages(file: BinaryIO, max_bytes: int) -> Iterator[tuple[bytes, bytes | None, bool]]:
    """Yield each message's separator, its still quoted bytes and whether its Content-Length is
    valid.

    The bytes are None if the message is far above `max_bytes`.
    """
    blocks = _BlockReader(file)
    is_own = blocks.read(0, max(map(len, _OWN_SENDERS))).startswith(_OWN_SENDERS)
    line = blocks.find_separator(0)
    while line is not None:
        text_end, has_valid_length = blocks.skip_content_length(line.end)
        following = blocks.find_separator(text_end)
        # mailraft's export does not quote a "From " that follows a byte order mark.
        while (
            is_own
            and line.text.startswith(_OWN_SENDERS)
            and following
            and following.has_byte_order_mark
        ):
            following = blocks.find_separator(following.end)
        size_bytes = (following.start if following else blocks.size_bytes) - line.end
        raw = blocks.read(line.end, size_bytes) if size_bytes <= 2 * max_bytes else None
        yield line.text, raw and _strip_framing(raw, line.text), has_valid_length
        line = following


def _strip_framing(raw: bytes, separator: bytes) -> bytes:
    """Remove the empty line that an mbox file appends to a message."""
    if separator.startswith(_OWN_SENDERS):
        raw = remove_mbox_ending(raw, separator)
    elif raw.endswith(b"\n\r\n"):
        raw = raw[:-2]
    elif raw.endswith(b"\n\n"):
        raw = raw[:-1]
    return raw


def _is_separator(data: bytes, line: re.Match[bytes]) -> bool:
    """Return whether a line that starts with "From " is a separator and not part of a body."""
    text, start, end = line[0], line.start(), line.end()
    before = data[max(0, start - 8) : start].removesuffix(_BYTE_ORDER_MARK).replace(b"\r\n", b"\n")
    if before and not before.endswith(b"\n"):
        return False
    after_empty = before.endswith(b"\n\n") or not before.strip()
    if _parse_separator_time(text) is not None:
        own = text.startswith(_OWN_SENDERS)
        # Exclude sentences such as "From Monday 5 March 2012 10:00 we are closed".
        plain = after_empty and _ASCTIME.search(text) is not None
        return own or plain or _FIELD.match(data, end) is not None
    has_known_field = _WELL_KNOWN_FIELD.match(data, end) is not None
    if text.strip() in (b"From", b"From -"):  # Thunderbird may omit the empty line before it.
        if after_empty:
            return _FIELD.match(data, end) is not None
        return data.startswith((b"X-Mozilla-", b"X-Account-Key"), end)
    return after_empty and has_known_field and _NONSTANDARD_SEPARATOR.fullmatch(text) is not None


@lru_cache(maxsize=2)  # Each date is parsed to recognize the separator, and again for its value.
def _parse_separator_time(separator: bytes) -> int | None:
    """Return the date of a separator line, or None. Without a zone it is UTC (RFC 4155)."""
    text = separator[separator.find(b" ", len(b"From ") + 1) :]
    return dates.parse_time_ms(text.decode("latin-1")) if _YEAR.search(text) else None


class _BlockReader:
    """Scans an mbox file while holding only one block of it in memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.size_bytes = file.seek(0, 2)
        self._start, self._data = 0, b""

    def read(self, start: int, size_bytes: int) -> bytes:
        if size_bytes > BLOCK_BYTES:
            self._file.seek(start)
            return self._file.read(size_bytes)
        offset = self._load_block(start, size_bytes)
        return self._data[offset : offset + size_bytes]

    def _load_block(self, start: int, least_bytes: int) -> int:
        """Load the block that holds `least_bytes` at a file offset, and return the offset within
        it.
        """
        least_bytes = min(least_bytes, self.size_bytes - start)
        if not self._start <= start <= self._start + len(self._data) - least_bytes:
            self._start = max(0, start - 8)  # Include the preceding line endings.
            self._file.seek(self._start)
            self._data = self._file.read(BLOCK_BYTES + CONTEXT_BYTES)
        return start - self._start

    def find_separator(self, start: int) -> _Separator | None:
        """Return the first separator line at or after the file offset `start`, or None."""
        while start < self.size_bytes:
            offset = self._load_block(start, 2 * CONTEXT_BYTES)
            end = self._start + len(self._data)
            start = end if end >= self.size_bytes else end - CONTEXT_BYTES
            for line in _LINE.finditer(self._data, offset):
                if end < self.size_bytes and line.end() + CONTEXT_BYTES > len(self._data):
                    start = self._start + line.start()
                    break
                if _is_separator(self._data, line):
                    has_mark = self._data.endswith(_BYTE_ORDER_MARK, offset, line.start())
                    start = self._start + line.start() - len(_BYTE_ORDER_MARK) * has_mark
                    return _Separator(start, self._start + line.end(), line[0], has_mark)
        return None

    def skip_content_length(self, start: int) -> tuple[int, bool]:
        """Return the offset from which to search for the next separator after a message at `start`.

        The second value is true if that offset comes from a valid Content-Length field.
        """
        offset = self._load_block(start, header.HEADER_MAX_BYTES)
        end = header.find_header_end(self._data, offset)
        length = _LENGTH.search(self._data, offset, end)
        if length is None or self._data.find(b"\nFrom ", offset, length.start()) >= 0:
            return start, False
        message_end = self._start + end + int(length[1])
        if message_end < self.size_bytes:
            offset = self._load_block(message_end, CONTEXT_BYTES)
            rest = self._data[offset : offset + CONTEXT_BYTES]
            empty = len(rest) - len(rest.lstrip(b"\r\n"))
            line = _LINE.match(rest[empty:])
            if empty < len(rest) and not (line and _is_separator(rest[empty:], line)):
                return start, False
        return (message_end, True) if message_end <= self.size_bytes else (start, False)
