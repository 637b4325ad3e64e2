"""MD4 (RFC 1320) and the compression function of MD5 (RFC 1321).

OpenSSL 3 disables MD4, and hashlib does not expose the intermediate MD5 state that Dovecot stores
for CRAM-MD5. Both are needed only to verify an imported hash until it is replaced.
"""

from __future__ import annotations

import math
import struct
from typing import Final

_INITIAL: Final = (0x67452301, 0xEFCDAB89, 0x98BADCFE, 0x10325476)
_MASK: Final = 0xFFFFFFFF
_MD4_SHIFTS: Final = ((3, 7, 11, 19), (3, 5, 9, 13), (3, 9, 11, 15))
_MD4_CONSTANTS: Final = (0, 0x5A827999, 0x6ED9EBA1)
_MD5_SHIFTS: Final = ((7, 12, 17, 22), (5, 9, 14, 20), (4, 11, 16, 23), (6, 10, 15, 21))


def md4(message: bytes) -> bytes:
    """Return the MD4 digest of a message."""
    padding = b"\x80" + bytes((55 - len(message)) % 64) + struct.pack("<Q", 8 * len(message))
    state: tuple[int, ...] = _INITIAL
    for words in struct.iter_unpack("<16I", message + padding):
        a, b, c, d = state
        for step in range(48):
            phase, i = divmod(step, 16)
            mixed = (b & c | ~b & d, b & c | b & d | c & d, b ^ c ^ d)[phase]
            word = words[(i, i // 4 + i % 4 * 4, int(f"{i:04b}"[::-1], 2))[phase]]
            total = a + mixed + word + _MD4_CONSTANTS[phase]
            a, b, c, d = d, _rotate(total, _MD4_SHIFTS[phase][i % 4]), b, c
        state = _add(state, (a, b, c, d))
    return struct.pack("<4I", *state)


def md5_state(block: bytes) -> bytes:
    """Return the state of MD5 after its first block of 64 bytes."""
    words = struct.unpack("<16I", block)
    a, b, c, d = _INITIAL
    for step in range(64):
        phase = step // 16
        mixed = (b & c | ~b & d, b & d | c & ~d, b ^ c ^ d, c ^ (b | ~d))[phase]
        word = words[(step, 5 * step + 1, 3 * step + 5, 7 * step)[phase] % 16]
        total = a + mixed + word + int(abs(math.sin(step + 1)) * 2**32)
        a, b, c, d = d, (b + _rotate(total, _MD5_SHIFTS[phase][step % 4])) & _MASK, b, c
    return struct.pack("<4I", *_add(_INITIAL, (a, b, c, d)))


def _rotate(value: int, bits: int) -> int:
    value &= _MASK
    return (value << bits | value >> 32 - bits) & _MASK


def _add(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    return tuple((one + other) & _MASK for one, other in zip(left, right, strict=True))
