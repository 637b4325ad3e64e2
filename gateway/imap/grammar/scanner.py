"""Scans the tokens of an IMAP command: atoms, strings, numbers, sets and dates.

RFC 9051 section 9 defines their syntax.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from typing import TypeVar

from mailraft.gateway.common.spool import Extent
from mailraft.gateway.imap.errors import BadError
from mailraft.mime import utf7
from mailraft.mime.dates import MONTH_ABBREVIATIONS

T = TypeVar("T")
Piece = bytes | Extent
"""A line or a literal of a command. Only the literals of APPEND and REPLACE are extents."""

TAG = re.compile(rb"[^\x00-\x20\x7f-\xff(){%*\"\\+]{1,200}(?= |\Z)")
# This limits the total size of the mailbox name and the URLs of one APPEND.
SPOOLED_STRINGS_MAX_BYTES = 256 * 1024
# This stands for "*", the largest number in use. It is above every number that a client can send.
STAR = 2**32
LIST_MAX = 10_000
# This replaces a name with an invalid encoding. No such mailbox exists or can be created.
NOBODYS = "\0"
_ATOM = re.compile(rb'[^\x00-\x20\x7f(){%*"\\\]]+')
_ASTRING = re.compile(rb'[^\x00-\x20\x7f(){%*"\\]+')
_PATTERN = re.compile(rb'[^\x00-\x20\x7f(){"\\]+')
_FLAG = re.compile(rb'\\?[^\x00-\x20\x7f(){%*"\\\]]+')
_QUOTED = re.compile(rb'"((?:[^"\\\r\n\x00]|\\["\\])*)"')
_NUMBER = re.compile(rb"\d{1,20}")
_RANGE = rb"(?:\d{1,10}|\*)(?::(?:\d{1,10}|\*))?"
_SET = re.compile(_RANGE + rb"(?:," + _RANGE + rb")*")
_LITERAL = re.compile(rb"~?\{\d+\+?\}\Z")
_DATE = re.compile(r"(\d{1,2})-([A-Za-z]{3})-(\d{4})\Z")
_DATE_TIME = re.compile(r"([ \d]?\d-[A-Za-z]{3}-\d{4}) (\d\d):(\d\d):(\d\d) ([+-])(\d\d)(\d\d)\Z")


@dataclass(frozen=True, slots=True)
class Numbers:
    """A set of sequence numbers or UIDs, as ranges in the order in which they were written.

    If `saved` is true, the set is "$", the saved result of an earlier search (RFC 5182).
    """

    ranges: tuple[tuple[int, int], ...]
    by_uid: bool
    saved: bool = False


class Scanner:
    """Reads tokens from the lines and literals of one command.

    Each method that reads a token raises BadError if the input does not have that token.
    """

    def __init__(self, pieces: Sequence[Piece], utf8: bool = False) -> None:
        self._pieces, self._piece, self._at = pieces, 0, 0
        self._line = bytes(pieces[0])
        self._utf8 = utf8
        self._spooled_bytes = 0

    @property
    def at_end(self) -> bool:
        """Whether the entire command has been consumed."""
        return self._at >= len(self._line)

    def end(self) -> None:
        """Raise BadError unless the command ends here. One trailing space is tolerated."""
        self.skip(b" ")
        if not self.at_end:
            rest = self._line[self._at : self._at + 20].decode("ascii", "replace")
            raise BadError(f"Unexpected characters at the end of the command: {rest!r}")

    def skip_rest(self) -> None:
        """Skip the rest of the command, including its literals."""
        self._piece = len(self._pieces) - 1
        self._line = bytes(self._pieces[self._piece])
        self._at = len(self._line)

    def peek(self, what: bytes) -> bool:
        """Return whether the given upper-case bytes come next, ignoring the case of the input."""
        return self._line[self._at : self._at + len(what)].upper() == what

    def skip(self, what: bytes) -> bool:
        """Consume the given upper-case bytes if they come next, and return whether they did."""
        found = self.peek(what)
        if found:
            self._at += len(what)
        return found

    def expect(self, what: bytes) -> None:
        """Consume the given upper-case bytes. Raises BadError if they do not come next."""
        if not self.skip(what):
            got = self._line[self._at : self._at + 20].decode("ascii", "replace")
            raise BadError(f"Expected {what.decode()!r}, got {got!r}")

    def space(self) -> None:
        """Consume a required space, and a second one, which some clients send after a literal."""
        self.expect(b" ")
        self.skip(b" ")

    def _match(self, pattern: re.Pattern[bytes], what: str) -> bytes:
        found = pattern.match(self._line, self._at)
        if not found:
            raise BadError(f"Expected {what}")
        self._at = found.end()
        return found[0]

    def atom(self) -> str:
        """Read an atom and return it in upper case, for case-insensitive comparison."""
        return self._match(_ATOM, "an atom").decode("utf-8", "replace").upper()

    def flag(self) -> str:
        """Read a flag or keyword, and return it in the client's spelling."""
        return self._match(_FLAG, "a flag").decode("utf-8", "replace")

    def number(self, most: int = 2**32 - 1) -> int:
        """Read a decimal number. Raises BadError if it is greater than `maximum`."""
        value = int(self._match(_NUMBER, "a number"))
        if value > most:
            raise BadError(f"Number {value} is too large")
        return value

    def string(self, bare: re.Pattern[bytes] | None = None) -> bytes:
        """Read a quoted string, a literal, or unquoted text that matches `bare` if it is given."""
        if quoted := _QUOTED.match(self._line, self._at):
            self._at = quoted.end()
            return re.sub(rb"\\(.)", rb"\1", quoted[1])
        if (literal := self._literal()) is not None:
            if isinstance(literal, Extent):
                self._spooled_bytes += len(literal)
                if self._spooled_bytes > SPOOLED_STRINGS_MAX_BYTES:
                    raise BadError("String is too long", "TOOBIG")
            return bytes(literal)
        if bare is None:
            raise BadError("Expected a string")
        return self._match(bare, "a string")

    def message_data(self) -> Piece:
        """Read the data of a message. A spooled literal is returned as an extent, not loaded."""
        literal = self._literal()
        return self.string() if literal is None else literal

    def _literal(self) -> Piece | None:
        if not _LITERAL.match(self._line, self._at) or self._piece + 2 >= len(self._pieces):
            return None
        self._piece, self._at = self._piece + 2, 0
        self._line = bytes(self._pieces[self._piece])
        return self._pieces[self._piece - 1]

    def astring(self) -> bytes:
        """Read an astring: a quoted string, a literal, or text without quotes."""
        return self.string(_ASTRING)

    def text(self) -> str:
        """Read an astring and decode it as UTF-8."""
        return _decoded(self.astring())

    def nil_or_string(self) -> str | None:
        """Read a UTF-8 string, or return None for NIL."""
        return None if self.skip(b"NIL") else _decoded(self.string())

    def mailbox(self) -> str:
        """Read and decode a mailbox name. A leading INBOX is converted to upper case."""
        return self._name(self.astring())

    def pattern(self) -> str:
        """Read and decode a LIST pattern, which is a mailbox name that may have wildcards."""
        return self._name(self.string(_PATTERN))

    def _name(self, raw: bytes) -> str:
        name = _decoded(raw)
        if not self._utf8:
            try:
                name = utf7.decode(name) if name.isascii() else name
            except ValueError:
                name = NOBODYS
        return normalize_inbox(name)

    def listed(self, one: Callable[[], T], empty: bool = False) -> list[T]:
        """Read a parenthesized list, calling `read_item` for each of its items.

        An empty list is accepted only if `allow_empty` is true.
        """
        self.expect(b"(")
        found: list[T] = []
        if empty and self.skip(b")"):
            return found
        while True:
            found.append(one())
            if len(found) > LIST_MAX:
                raise BadError("List has too many items")
            if self.skip(b")"):
                return found
            self.space()

    def one_or_listed(self, one: Callable[[], T]) -> list[T]:
        """Read either a single item or a parenthesized list of items, and return them as a list."""
        return self.listed(one) if self.peek(b"(") else [one()]

    def numbers(self, by_uid: bool) -> Numbers:
        """Read a set of sequence numbers or UIDs, such as 1:3,5 or $."""
        if self.skip(b"$"):
            return Numbers((), by_uid, saved=True)
        ranges = []
        for part in self._match(_SET, "a sequence set").split(b","):
            first, _, last = part.partition(b":")
            one = _number_or_star(first)
            other = _number_or_star(last) if last else one
            ranges.append((min(one, other), max(one, other)))
        return Numbers(tuple(ranges), by_uid)

    def is_set(self) -> bool:
        """Return whether a set of sequence numbers or UIDs comes next."""
        return self.peek(b"$") or _SET.match(self._line, self._at) is not None

    def date(self) -> date:
        """Read a date such as 1-Feb-1994, which may be quoted."""
        return _date(_decoded(self.astring()))

    def date_time(self) -> datetime:
        """Read a quoted date with a time and a zone, such as "01-Feb-1994 12:00:00 +0100"."""
        found = _DATE_TIME.match(_decoded(self.string()))
        if not found:
            raise BadError("Expected a date and time")
        hours, minutes = int(found[6]), int(found[7])
        offset = timedelta(hours=hours, minutes=minutes) * (-1 if found[5] == "-" else 1)
        day = _date(found[1].strip())
        try:
            clock = (int(found[2]), int(found[3]), min(int(found[4]), 59))
            return datetime(day.year, day.month, day.day, *clock, tzinfo=timezone(offset))
        except ValueError:
            raise BadError("Invalid time or time zone") from None


def normalize_inbox(name: str) -> str:
    """Return a mailbox name with a leading INBOX in upper case."""
    is_inbox = re.match(r"inbox(/|\Z)", name, re.IGNORECASE | re.ASCII)
    return "INBOX" + name[5:] if is_inbox else name


def _decoded(raw: bytes) -> str:
    try:
        return raw.decode("utf-8")
    except UnicodeDecodeError:
        raise BadError("String is not valid UTF-8") from None


def _number_or_star(raw: bytes) -> int:
    value = STAR if raw == b"*" else int(raw)
    if not value or (value >= STAR and raw != b"*"):
        raise BadError("Message numbers must be between 1 and 4294967295")
    return value


def _date(text: str) -> date:
    found = _DATE.match(text)
    if found and found[2].title() in MONTH_ABBREVIATIONS:
        try:
            return date(
                int(found[3]), MONTH_ABBREVIATIONS.index(found[2].title()) + 1, int(found[1])
            )
        except ValueError:
            pass
    raise BadError(f"Invalid date {text!r}")
