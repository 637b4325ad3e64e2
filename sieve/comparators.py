"""The comparators (RFC 4790, RFC 5051), each as a function from a string to its canonical form."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from mailraft.mime.collation import canonicalize_text
from mailraft.sieve.text import from_octets, to_octets

_PIECE_CHARS: Final = 128
_LEADING_NUMBER: Final = re.compile(r"(?=[0-9])0*+([0-9]*+)")


@dataclass(frozen=True, slots=True)
class Characters:
    """How a comparator divides a string into the characters that wildcards match."""

    # Return a string with one code point per character, and convert a slice of it back.
    split: Callable[[str], str]
    join: Callable[[str], str]
    # Return the canonical form of a string, which is as long as the result of `split`.
    fold: Callable[[str], str]


@dataclass(frozen=True, slots=True)
class Comparator:
    """A comparator. The results of `fold` compare in Python as its inputs do in Sieve."""

    name: str
    fold: Callable[[str], str]
    # This is None if the comparator has no substring operation.
    characters: Characters | None
    capability: str = ""
    # The cost of folding text that is not ASCII, relative to that of scanning it.
    non_ascii_cost: int = 1


def _split_octets(text: str) -> str:
    return text if text.isascii() else to_octets(text).decode("latin-1")


def _join_octets(octets: str) -> str:
    return octets if octets.isascii() else from_octets(octets.encode("latin-1"))


def _fold_ascii_case(text: str) -> str:
    return text.upper() if text.isascii() else to_octets(text).upper().decode("latin-1")


def _fold_number(text: str) -> str:
    # The digits are not converted, because int() takes quadratic time and refuses long numbers. A
    # string that starts with no digit is positive infinity (RFC 4790 section 9.1.1).
    match = _LEADING_NUMBER.match(text)
    return f"{len(match[1]):010}{match[1]}" if match else "infinity"


def _compose(text: str) -> str:
    """Return the NFC form of a string.

    It is normalized in pieces, because a long run of combining marks would take quadratic time.
    """
    pieces = []
    start = 0
    while start < len(text):
        end = start + _PIECE_CHARS
        limit = min(len(text), end + _PIECE_CHARS)
        while end < limit and unicodedata.combining(text[end]):
            end += 1
        pieces.append(unicodedata.normalize("NFC", text[start:end]))
        start = end
    return "".join(pieces)


def _fold_composed(text: str) -> str:
    # RFC 5051 decomposes characters, with which "?" would match only half of an accented letter.
    if text.isascii():
        return text.upper()
    return "".join(
        [
            title if len(title := character.title()) == 1 else character
            for character in _compose(text)
        ]
    )


OCTET: Final = Comparator(
    "i;octet", _split_octets, Characters(_split_octets, _join_octets, _split_octets)
)
ASCII_CASEMAP: Final = Comparator(
    "i;ascii-casemap", _fold_ascii_case, Characters(_split_octets, _join_octets, _fold_ascii_case)
)
ASCII_NUMERIC: Final = Comparator(
    "i;ascii-numeric", _fold_number, None, capability="comparator-i;ascii-numeric"
)
# As in Pigeonhole, a script can use this comparator without requiring it.
UNICODE_CASEMAP: Final = Comparator(
    "i;unicode-casemap",
    canonicalize_text,
    Characters(_compose, str, _fold_composed),
    non_ascii_cost=64,
)

COMPARATORS: Final = {
    comparator.name: comparator
    for comparator in (OCTET, ASCII_CASEMAP, ASCII_NUMERIC, UNICODE_CASEMAP)
}
