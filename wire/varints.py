"""Protobuf varints and length-delimited fields, for hot paths where message objects are too
slow.
"""

from __future__ import annotations

import functools

UINT64_MAX = 2**64 - 1


def encode_varint(number: int) -> bytes:
    """Encode a number from 0 to UINT64_MAX as a protobuf varint."""
    if 0 <= number <= 0x7F:
        return number.to_bytes()
    if 0 <= number <= 0x3FFF:
        return ((number & 0x7F | 0x80) << 8 | number >> 7).to_bytes(2)
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def encode_bytes_field(field: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field. An empty value is omitted and gives b""."""
    return _encode_field_header(field, len(value)) + value if value else b""


@functools.lru_cache(maxsize=1_024)
def _encode_field_header(field: int, length: int) -> bytes:
    return bytes((field << 3 | 2,)) + encode_varint(length)


def decode_varints(body: bytes) -> list[int]:
    """Decode a sequence of varints. Raise ValueError if one is truncated or exceeds 64 bits."""
    numbers: list[int] = []
    number = shift = 0
    for byte in body:
        if byte < 0x80 and not shift:
            numbers.append(byte)
            continue
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append(number)
            number = shift = 0
    if shift or (numbers and max(numbers) > UINT64_MAX):
        raise ValueError("a varint is truncated or exceeds 64 bits")
    return numbers
