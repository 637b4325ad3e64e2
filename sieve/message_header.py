"""The header of a message or MIME part, as Sieve tests see it (RFC 5228 section 2.7.2)."""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple

from mailraft.mime import charsets
from mailraft.mime.addresses import parse_addresses, parse_undecoded
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.fields import BYTE_ORDER_MARK
from mailraft.mime.raw_fields import locate_fields
from mailraft.mime.steps import run_steps

ADDRESSES_MAX: Final = 5_000  # The limit for all header fields of one name together.
_ADDRESS_FIELD_MAX_BYTES: Final = 128 * 1024

_FOLD = re.compile(rb"\r?\n[ \t]")
_NEEDS_QUOTES = re.compile(r'[\x00-\x20"(),:;<>@\[\\\]\x7f]')


class Address(NamedTuple):
    """An address in a header field. `text` is what the address part `:all` compares.

    A field without any valid address is represented by its whole value as `text`. Its `local_part`
    and `domain` are None, so no other address part matches it (RFC 5228 section 2.7.4).
    """

    text: str
    local_part: str | None = None
    domain: str | None = None


class Header:
    """An immutable header whose fields are located and decoded when they are first requested.

    Field names are compared without regard to case. Values are in the order of their fields.
    """

    __slots__ = ("_addresses", "_empty_line", "_fields", "_spans", "_values")

    def __init__(self, fields: bytes, empty_line: bytes = b"") -> None:
        """Store the header lines, and the empty line after them if there is one."""
        self._fields, self._empty_line = fields, empty_line
        self._spans: dict[bytes, list[tuple[int, int]]] | None = None
        # Scripts can compute names, so these hold only the lower-case names of existing fields.
        self._values: dict[str, tuple[str, ...]] = {}
        self._addresses: dict[str, tuple[Address, ...]] = {}

    def __bytes__(self) -> bytes:
        return self._fields + self._empty_line

    def __len__(self) -> int:
        return len(self._fields) + len(self._empty_line)

    @property
    def has_empty_line(self) -> bool:
        """Whether an empty line separates the header from a body."""
        return bool(self._empty_line)

    def has_field(self, name: str) -> bool:
        """Return whether the header has a field of this name."""
        return bool(self._find_spans(name))

    def measure_fields(self, name: str) -> int:
        """Return the size in bytes of all fields of this name."""
        return sum(end - start for start, end in self._find_spans(name))

    def get_values(self, name: str) -> tuple[str, ...]:
        """Return the unfolded and trimmed values of a field, with encoded words decoded."""
        if not self.has_field(name):
            return ()
        if (name := name.lower()) not in self._values:
            self._values[name] = tuple(map(decode_field_value, self.get_raw_values(name)))
        return self._values[name]

    def get_raw_values(self, name: str) -> list[str]:
        """Return the unfolded and trimmed values of a field, without decoding encoded words."""
        return [_unfold(self._fields[start:end]) for start, end in self._find_spans(name)]

    def get_addresses(self, name: str) -> tuple[Address, ...]:
        """Return the addresses in all fields of a name."""
        if not self.has_field(name):
            return ()
        if (name := name.lower()) not in self._addresses:
            found = (each for raw in self.get_raw_values(name) for each in parse_address_field(raw))
            self._addresses[name] = tuple(islice(found, ADDRESSES_MAX))
        return self._addresses[name]

    def add_field(self, lines: list[bytes], last: bool) -> Header:
        """Return a copy with a new first or last field, which is given as lines without endings."""
        fields = self._fields
        first_line = fields[: fields.find(b"\n") + 1] or self._empty_line
        line_end = b"\n" if first_line and not first_line.endswith(b"\r\n") else b"\r\n"
        # Lines before the first field must not become continuation lines of the new field.
        starts = (spans[0][0] for spans in self._index_fields().values())
        offset = len(fields) if last else min(starts, default=len(fields))
        before = fields[:offset]
        if before.removeprefix(BYTE_ORDER_MARK) and not before.endswith(b"\n"):
            before = before.removesuffix(b"\r") + line_end
        return Header(before + line_end.join([*lines, fields[offset:]]), self._empty_line)

    def delete_fields(self, name: str, positions: Collection[int]) -> Header:
        """Return a copy without the fields at these positions of `get_values(name)`."""
        spans = self._find_spans(name)
        pieces, offset = [], 0
        for position in sorted(positions):
            start, end = spans[position]
            pieces.append(self._fields[offset:start])
            offset = end
        return Header(b"".join([*pieces, self._fields[offset:]]), self._empty_line)

    def _find_spans(self, name: str) -> list[tuple[int, int]]:
        return self._index_fields().get(name.encode().lower(), []) if name.isascii() else []

    def _index_fields(self) -> dict[bytes, list[tuple[int, int]]]:
        if self._spans is None:
            fields = self._fields.removeprefix(BYTE_ORDER_MARK)
            skipped = len(self._fields) - len(fields)
            spans: dict[bytes, list[tuple[int, int]]] = {}
            for name, start, end in locate_fields(fields):
                spans.setdefault(name, []).append((start + skipped, end + skipped))
            self._spans = spans
        return self._spans


def decode_field_value(raw_value: str) -> str:
    """Decode the encoded words in one of the values that `Header.get_raw_values` returns."""
    return decode_words(raw_value).rstrip(" \t")


def parse_address_field(raw_value: str) -> list[Address]:
    """Return the valid addresses in a field value, or else the value as one invalid address."""
    parsed, is_truncated = parse_addresses(raw_value)
    pairs = [(local_part, domain) for _, local_part, domain in parsed]
    if is_truncated:  # The faster parser stops at the limits of a stored envelope.
        steps = parse_undecoded(raw_value.encode(), ADDRESSES_MAX, _ADDRESS_FIELD_MAX_BYTES)
        pairs = [
            (each.local_part.decode(errors="replace"), each.domain.decode(errors="replace"))
            for each in run_steps(steps)
        ]
    addresses = [
        Address(f"{_quote(local_part)}@{domain}", local_part, domain)
        for local_part, domain in pairs
        if local_part and domain
    ]
    return addresses or [Address(raw_value)]


def _quote(local_part: str) -> str:
    if not _NEEDS_QUOTES.search(local_part):
        return local_part
    return '"' + local_part.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _unfold(field: bytes) -> str:
    value = field.partition(b":")[2].strip(b" \t\r\n")
    if b"\n" in value:
        # As in Dovecot, a fold becomes a space even if it has a tab, so that phrases still match.
        value = _FOLD.sub(b" ", value)
    text = value.decode() if value.isascii() else charsets.decode_with_guess(value, "")
    return text.replace("\0", "")
