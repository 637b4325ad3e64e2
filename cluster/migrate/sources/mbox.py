"""Reads an mbox as the many programs write it: mboxo, mboxrd, mboxcl and mboxcl2.

A message begins behind a line "From sender date". Some programs write no date there, or one of
their own form: then an empty line must stand before it, and a header behind. A Content-Length that
leads to such a line is believed, so that text may look like one (mboxcl2, which quotes nothing).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import BinaryIO

from mailraft.cluster.migrate import header
from mailraft.cluster.migrate.files import Dialect, unquoted
from mailraft.mime import dates

OWN_SENDER = b"From MAILER-DAEMON "
BLOCK_BYTES = 1024 * 1024
# What decides whether a line is a separator stands within so much of it.
CONTEXT_BYTES = 4 * 1024

_MARK = b"\xef\xbb\xbf"  # a byte-order mark: also in the middle, where files were joined
_FIRST = re.compile(rb"(?:\s|" + _MARK + rb")*(?=From )")
_LINE = re.compile(rb"From [^\n]{0,1000}(?:\n|\Z)")
_ASCTIME = re.compile(rb" [A-Z][a-z]{2} [A-Z][a-z]{2} +\d\d? \d\d:\d\d[-+:\dA-Z ]*\s*\Z")
_YEAR = re.compile(rb"\b[1-9]\d{3}\b")
# A date of another form behind the sender, or the sender alone.
_PERHAPS = re.compile(rb"From +\S*(?: .*(?:\d:\d\d|\d{4}).*)?\s*")
_LENGTH = re.compile(rb"^content-length:[ \t]*(\d{1,15})[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)
_FIELD = re.compile(rb">?[A-Za-z][!-9;-~]*[ \t]*:|>From ")
_USUAL_FIELD = re.compile(
    rb"(?:[!-9;-~]+:.*\n(?:[ \t].*\n){0,20}){0,5}?"  # it need not be the first
    rb"(?:x-|from|to|cc|subject|date|message-id|received|return-path|delivered-to|status|sender"
    rb"|reply-to|mime-version|content-|dkim-|arc-|authentication-|envelope-|in-reply-to)[^\s:]*:",
    re.IGNORECASE,
)
_QUOTED_ONCE = re.compile(rb"^>(?=From )", re.MULTILINE)
_NOT_QUOTED = re.compile(rb"^From ", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Found:
    """A message without what the mbox adds, or why it cannot be had."""

    raw: bytes
    received_ms: int | None  # from the separator line, if that has a date
    problem: str = ""
    guessed: bool = False  # it would be another in another dialect


@dataclass(frozen=True, slots=True)
class _Separator:
    """A line before a message, and where it stands."""

    start: int
    end: int
    text: bytes
    is_marked: bool  # by a byte-order mark


def is_mbox(start: bytes) -> bool:
    """Whether a file that begins so is one. Empty lines may stand before the first message."""
    first = _FIRST.match(start)
    line = _LINE.match(start, first.end()) if first else None
    return line is not None and _separates(start, line)


def read(file: BinaryIO, max_bytes: int, dialect: Dialect | None = None) -> Iterator[Found]:
    """The messages in their order. At most one is in memory, and none that is much too large.

    dialect: None: mboxcl2 where the file shows it, else mboxrd.
    """

    @cache
    def quotes_nothing() -> bool:
        messages = _framed(file, max_bytes)
        return any(raw and counted and _NOT_QUOTED.search(raw) for _, raw, counted in messages)

    for separator, framed, counted in _framed(file, max_bytes):
        raw = framed
        if raw and b">From " in raw:
            if dialect in (Dialect.MBOXO, Dialect.MBOXCL):
                raw = _QUOTED_ONCE.sub(b"", raw)
            elif dialect is Dialect.MBOXRD or not (dialect or (counted and quotes_nothing())):
                raw = unquoted(raw)
        if raw is None or len(raw) > max_bytes:
            yield Found(b"", None, f"larger than {max_bytes} bytes")
        else:
            yield Found(raw, _time_ms(separator), guessed=not dialect and raw != framed)


def _framed(file: BinaryIO, max_bytes: int) -> Iterator[tuple[bytes, bytes | None, bool]]:
    """The line before each message, its bytes still quoted, and whether its length is counted."""
    blocks = _Blocks(file)
    is_own = blocks.read(0, len(OWN_SENDER)) == OWN_SENDER
    line = blocks.separator(0)
    while line is not None:
        text_end, counted = blocks.end_of_text(line.end)
        following = blocks.separator(text_end)
        # Our export does not quote "From " behind a byte-order mark.
        while is_own and line.text.startswith(OWN_SENDER) and following and following.is_marked:
            following = blocks.separator(following.end)
        size_bytes = (following.start if following else blocks.size_bytes) - line.end
        raw = blocks.read(line.end, size_bytes) if size_bytes <= 2 * max_bytes else None
        yield line.text, raw and _without_frame(raw, line.text), counted
        line = following


def _without_frame(raw: bytes, separator: bytes) -> bytes:
    """Without the empty line behind it."""
    if separator.startswith(OWN_SENDER):
        raw = raw.removesuffix(b"\r\n" if separator.endswith(b"\r\n") else b"\n")
    elif raw.endswith(b"\n\r\n"):
        raw = raw[:-2]
    elif raw.endswith(b"\n\n"):
        raw = raw[:-1]
    return raw


def _separates(data: bytes, line: re.Match[bytes]) -> bool:
    """Whether a line that begins with "From " stands before a message."""
    text, start, end = line[0], line.start(), line.end()
    before = data[max(0, start - 8) : start].removesuffix(_MARK).replace(b"\r\n", b"\n")
    if before and not before.endswith(b"\n"):
        return False
    after_empty = before.endswith(b"\n\n") or not before.strip()
    if _time_ms(text) is not None:
        own = text.startswith(OWN_SENDER)
        # Not a sentence like "From Monday 5 March 2012 10:00 we are closed".
        plain = after_empty and _ASCTIME.search(text) is not None
        return own or plain or _FIELD.match(data, end) is not None
    usual = _USUAL_FIELD.match(data, end) is not None
    if text.strip() in (b"From", b"From -"):  # Thunderbird's, not always behind an empty line
        if after_empty:
            return _FIELD.match(data, end) is not None
        return data.startswith((b"X-Mozilla-", b"X-Account-Key"), end)
    return after_empty and usual and _PERHAPS.fullmatch(text) is not None


@lru_cache(maxsize=2)  # it is asked for whether this is one, and then for the time
def _time_ms(separator: bytes) -> int | None:
    """Its date; one without a zone is UTC (RFC 4155). None: it has none that can be read."""
    text = separator[separator.find(b" ", len(b"From ") + 1) :]
    return dates.time_ms(text.decode("latin-1")) if _YEAR.search(text) else None


class _Blocks:
    """A file of which one block is in memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.size_bytes = file.seek(0, 2)
        self._start, self._data = 0, b""

    def read(self, start: int, size_bytes: int) -> bytes:
        if size_bytes > BLOCK_BYTES:
            self._file.seek(start)
            return self._file.read(size_bytes)
        at = self._find(start, size_bytes)
        return self._data[at : at + size_bytes]

    def _find(self, start: int, least_bytes: int) -> int:
        """Where it is in the block, which holds so much of what follows."""
        least_bytes = min(least_bytes, self.size_bytes - start)
        if not self._start <= start <= self._start + len(self._data) - least_bytes:
            self._start = max(0, start - 8)  # with the line ends before
            self._file.seek(self._start)
            self._data = self._file.read(BLOCK_BYTES + CONTEXT_BYTES)
        return start - self._start

    def separator(self, start: int) -> _Separator | None:
        """The next at or behind `start`."""
        while start < self.size_bytes:
            at = self._find(start, 2 * CONTEXT_BYTES)
            end = self._start + len(self._data)
            start = end if end >= self.size_bytes else end - CONTEXT_BYTES
            for line in _LINE.finditer(self._data, at):
                if end < self.size_bytes and line.end() + CONTEXT_BYTES > len(self._data):
                    start = self._start + line.start()
                    break
                if _separates(self._data, line):
                    marked = self._data.endswith(_MARK, at, line.start())
                    start = self._start + line.start() - len(_MARK) * marked
                    return _Separator(start, self._start + line.end(), line[0], marked)
        return None

    def end_of_text(self, start: int) -> tuple[int, bool]:
        """Where to look for the next separator, and whether a Content-Length leads there."""
        at = self._find(start, header.HEADER_MAX_BYTES)
        end = header.end_of(self._data, at)
        length = _LENGTH.search(self._data, at, end)
        if length is None or self._data.find(b"\nFrom ", at, length.start()) >= 0:
            return start, False
        behind = self._start + end + int(length[1])
        if behind < self.size_bytes:
            at = self._find(behind, CONTEXT_BYTES)
            rest = self._data[at : at + CONTEXT_BYTES]
            empty = len(rest) - len(rest.lstrip(b"\r\n"))
            line = _LINE.match(rest[empty:])
            if empty < len(rest) and not (line and _separates(rest[empty:], line)):
                return start, False
        return (behind, True) if behind <= self.size_bytes else (start, False)
