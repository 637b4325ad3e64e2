"""Decodes the sequences "${hex:...}" and "${unicode:...}" (RFC 5228 section 2.4.2.4)."""

from __future__ import annotations

import re
import sys
from typing import Final

from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.text import from_octets, to_octets

_SEQUENCE: Final = re.compile(rb"\$\{(hex|unicode):([0-9a-f \t\r\n]++)\}", re.IGNORECASE)
_SURROGATES: Final = range(0xD800, 0xE000)


def decode_encoded_characters(text: str) -> str:
    """Replace the well-formed sequences in a string, and leave all others as they are."""
    # One character can be spread over several "hex" sequences, so the octets are decoded last.
    return from_octets(_SEQUENCE.sub(_decode_sequence, to_octets(text)))


def _decode_sequence(match: re.Match[bytes]) -> bytes:
    numbers = match[2].split()
    if not numbers:
        return match[0]
    if match[1].lower() == b"unicode":
        return b"".join(map(_encode_code_point, numbers))
    if any(len(number) > 2 for number in numbers):
        return match[0]
    return bytes(int(number, 16) for number in numbers)


def _encode_code_point(digits: bytes) -> bytes:
    code_point = int(digits, 16)
    if code_point > sys.maxunicode or code_point in _SURROGATES:
        raise ScriptError(f"{quote(digits.decode())} is not a valid Unicode character")
    return chr(code_point).encode()
