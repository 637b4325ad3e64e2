"""Scans the tokens of an IMAP command: atoms, strings, numbers, sets and dates.

RFC 9051 section 9 defines their syntax.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone

from mailraft.gateway.common.spool import SpoolExtent
from mailraft.gateway.mailboxes.imap_errors import BadError
from mailraft.gateway.mailboxes.names import normalize_inbox
from mailraft.mime import utf7
from mailraft.mime.dates import MONTH_ABBREVIATIONS

Piece = bytes | SpoolExtent
"""A line or a literal of a command. Only the literals of APPEND and REPLACE are extents."""

TAG = re.compile(rb"[^\x00-\x20\x7f-\xff(){%*\"\\+]{1,200}(?= |\Z)")
# This limits the total size of the mailbox name and the URLs of one APPEND.
SPOOLED_STRINGS_MAX_BYTES = 256 * 1024
# This stands for "*", the largest number in use. It is above every number that a client can send.
STAR = 2**32
LIST_MAX = 10_000
# This replaces a name with an invalid encoding. No such mailbox exists or can be created.
INVALID_MAILBOX_NAME = "\0"
_ATOM = re.compile(rb'[^\x00-\x20\x7f(){%*"\\\]]+')
_ASTRING = re.compile(rb'[^\x00-\x20\x7f(){%*"\\]+')
_PATTERN = re.compile(rb'[^\x00-\x20\x7f(){"\\]+')
# This is any word that neither begins a quoted string nor ends with the size of a literal.
_CREDENTIAL = re.compile(rb'(?!"|[^ ]*\{\d+\+?\}\Z)[^\x00-\x20\x7f]+')
_FLAG = re.compile(rb'\\?[^\x00-\x20\x7f(){%*"\\\]]+')
_QUOTED = re.compile(rb'"((?:[^"\\\r\n\x00]|\\["\\])*)"')
_NUMBER = re.compile(rb"\d{1,20}")
_RANGE = rb"(?:\d{1,10}|\*)(?::(?:\d{1,10}|\*))?"
_SET = re.compile(_RANGE + rb"(?:," + _RANGE + rb")*")
_LITERAL = re.compile(rb"~?\{\d+\+?\}\Z")
_DATE = re.compile(r"(\d{1,2})-([A-Za-z]{3})-(\d{4})\Z")
_DATE_TIME = re.compile(r"([ \d]?\d-[A-Za-z]{3}-\d{4}) (\d\d):(\d\d):(\d\d) ([+-])(\d\d)(\d\d)\Z")


@dataclass(frozen=True, slots=True)
class SequenceSet:
    """A set of sequence numbers or UIDs, as ranges in the order in which they were written.

    If `saved` is true, the set is "$", the saved result of an earlier search (RFC 5182).
    """

    ranges: tuple[tuple[int, int], ...]
    by_uid: bool
    saved: bool = False


class CommandScanner:
    """Reads tokens from the lines and literals of one command.

    Each method that reads a token raises BadError if the input does not have that token.
    """

    def __init__(self, pieces: Sequence[Piece], utf8: bool = False) -> None:
        self._pieces, self._piece_index, self._position = pieces, 0, 0
        self._line = bytes(pieces[0])
        self._utf8 = utf8
        self._spooled_bytes = 0

    @property
    def at_end(self) -> bool:
        """Whether the entire command has been consumed."""
        return self._position >= len(self._line)

    def expect_end(self) -> None:
        """Raise BadError unless the command ends here. One trailing space is tolerated."""
        self.skip(b" ")
        if not self.at_end:
            rest = self._line[self._position : self._position + 20].decode("ascii", "replace")
            raise BadError(f"Unexpected characters at the end of the command: {rest!r}")

    def skip_rest(self) -> None:
        """Skip the rest of the command, including its literals."""
        self._piece_index = len(self._pieces) - 1
        self._line = bytes(self._pieces[self._piece_index])
        self._position = len(self._line)

    def peek(self, expected: bytes) -> bool:
        """Return whether the given upper-case bytes come next, ignoring the case of the input."""
        return self._line[self._position : self._position + len(expected)].upper() == expected

    def skip(self, expected: bytes) -> bool:
        """Consume the given upper-case bytes if they come next, and return whether they did."""
        matched = self.peek(expected)
        if matched:
            self._position += len(expected)
        return matched

    def expect(self, expected: bytes) -> None:
        """Consume the given upper-case bytes. Raises BadError if they do not come next."""
        if not self.skip(expected):
            actual = self._line[self._position : self._position + 20].decode("ascii", "replace")
            raise BadError(f"Expected {expected.decode()!r}, got {actual!r}")

    def expect_space(self) -> None:
        """Consume a required space, and a second one, which some clients send after a literal."""
        self.expect(b" ")
        self.skip(b" ")

    def _match(self, read_pattern: re.Pattern[bytes], expected: str) -> bytes:
        matched = read_pattern.match(self._line, self._position)
        if not matched:
            raise BadError(f"Expected {expected}")
        self._position = matched.end()
        return matched[0]

    def read_atom(self) -> str:
        """Read an atom and return it in upper case, for case-insensitive comparison."""
        return self._match(_ATOM, "an atom").decode("utf-8", "replace").upper()

    def read_flag(self) -> str:
        """Read a flag or keyword, and return it in the client's spelling."""
        return self._match(_FLAG, "a flag").decode("utf-8", "replace")

    def read_number(self, maximum: int = 2**32 - 1) -> int:
        """Read a decimal number. Raises BadError if it is greater than `maximum`."""
        value = int(self._match(_NUMBER, "a number"))
        if value > maximum:
            raise BadError(f"Number {value} is too large")
        return value

    def read_string(self, bare: re.Pattern[bytes] | None = None) -> bytes:
        """Read a quoted string, a literal, or unquoted text that matches `bare` if it is given."""
        if quoted := _QUOTED.match(self._line, self._position):
            self._position = quoted.end()
            return re.sub(rb"\\(.)", rb"\1", quoted[1])
        if (literal := self._read_literal()) is not None:
            if isinstance(literal, SpoolExtent):
                self._spooled_bytes += len(literal)
                if self._spooled_bytes > SPOOLED_STRINGS_MAX_BYTES:
                    raise BadError("String is too long", "TOOBIG")
            return bytes(literal)
        if bare is None:
            raise BadError("Expected a string")
        return self._match(bare, "a string")

    def read_message_data(self) -> Piece:
        """Read the data of a message. A spooled literal is returned as an extent, not loaded."""
        literal = self._read_literal()
        return self.read_string() if literal is None else literal

    def _read_literal(self) -> Piece | None:
        if not _LITERAL.match(self._line, self._position) or self._piece_index + 2 >= len(
            self._pieces
        ):
            return None
        self._piece_index, self._position = self._piece_index + 2, 0
        self._line = bytes(self._pieces[self._piece_index])
        return self._pieces[self._piece_index - 1]

    def read_astring(self) -> bytes:
        """Read an astring: a quoted string, a literal, or text without quotes."""
        return self.read_string(_ASTRING)

    def read_text(self) -> str:
        """Read an astring and decode it as UTF-8."""
        return _decode_utf8(self.read_astring())

    def read_credential(self) -> str:
        r"""Read the user name or the password of LOGIN, and decode it as UTF-8.

        Clients such as Python's imaplib do not quote `alice*admin` or `EXAMPLE\alice`, although the
        grammar requires it.
        """
        return _decode_utf8(self.read_string(_CREDENTIAL))

    def read_nstring(self) -> str | None:
        """Read a UTF-8 string, or return None for NIL."""
        return None if self.skip(b"NIL") else _decode_utf8(self.read_string())

    def read_mailbox_name(self) -> str:
        """Read and decode a mailbox name. A leading INBOX is converted to upper case."""
        return self._decode_name(self.read_astring())

    def read_pattern(self) -> str:
        """Read and decode a LIST pattern, which is a mailbox name that may have wildcards."""
        return self._decode_name(self.read_string(_PATTERN))

    def _decode_name(self, raw: bytes) -> str:
        name = _decode_utf8(raw)
        if not self._utf8:
            try:
                name = utf7.decode(name) if name.isascii() else name
            except ValueError:
                name = INVALID_MAILBOX_NAME
        return normalize_inbox(name)

    def read_list[T](self, read_item: Callable[[], T], allow_empty: bool = False) -> list[T]:
        """Read a parenthesized list, calling `read_item` for each of its items.

        An empty list is accepted only if `allow_empty` is true.
        """
        self.expect(b"(")
        items: list[T] = []
        if allow_empty and self.skip(b")"):
            return items
        while True:
            items.append(read_item())
            if len(items) > LIST_MAX:
                raise BadError("List has too many items")
            if self.skip(b")"):
                return items
            self.expect_space()

    def read_item_or_list[T](self, read_item: Callable[[], T]) -> list[T]:
        """Read either a single item or a parenthesized list of items, and return them as a list."""
        return self.read_list(read_item) if self.peek(b"(") else [read_item()]

    def read_sequence_set(self, by_uid: bool) -> SequenceSet:
        """Read a set of sequence numbers or UIDs, such as 1:3,5 or $."""
        if self.skip(b"$"):
            return SequenceSet((), by_uid, saved=True)
        ranges = []
        for part in self._match(_SET, "a sequence set").split(b","):
            first, _, last = part.partition(b":")
            first_number = _parse_number_or_star(first)
            last_number = _parse_number_or_star(last) if last else first_number
            ranges.append((min(first_number, last_number), max(first_number, last_number)))
        return SequenceSet(tuple(ranges), by_uid)

    def is_at_sequence_set(self) -> bool:
        """Return whether a set of sequence numbers or UIDs comes next."""
        return self.peek(b"$") or _SET.match(self._line, self._position) is not None

    def read_date(self) -> date:
        """Read a date such as 1-Feb-1994, which may be quoted."""
        return _parse_date(_decode_utf8(self.read_astring()))

    def read_date_time(self) -> datetime:
        """Read a quoted date with a time and a zone, such as "01-Feb-1994 12:00:00 +0100"."""
        matched = _DATE_TIME.match(_decode_utf8(self.read_string()))
        if not matched:
            raise BadError("Expected a date and time")
        hours, minutes = int(matched[6]), int(matched[7])
        offset = timedelta(hours=hours, minutes=minutes) * (-1 if matched[5] == "-" else 1)
        day = _parse_date(matched[1].strip())
        try:
            clock = (int(matched[2]), int(matched[3]), min(int(matched[4]), 59))
            return datetime(day.year, day.month, day.day, *clock, tzinfo=timezone(offset))
        except ValueError:
            raise BadError("Invalid time or time zone") from None


def _decode_utf8(raw: bytes) -> str:
    try:
        return raw.decode("utf-8")
    except UnicodeDecodeError:
        raise BadError("String is not valid UTF-8") from None


def _parse_number_or_star(raw: bytes) -> int:
    value = STAR if raw == b"*" else int(raw)
    if not value or (value >= STAR and raw != b"*"):
        raise BadError("Message numbers must be between 1 and 4294967295")
    return value


def _parse_date(text: str) -> date:
    matched = _DATE.match(text)
    if matched and matched[2].title() in MONTH_ABBREVIATIONS:
        try:
            return date(
                int(matched[3]), MONTH_ABBREVIATIONS.index(matched[2].title()) + 1, int(matched[1])
            )
        except ValueError:
            pass
    raise BadError(f"Invalid date {text!r}")
