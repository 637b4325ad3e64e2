"""SHA-crypt in Python (akkadia.org/drepper/SHA-crypt.txt).

It is the fallback for hosts without libxcrypt, and for salts and passwords that libxcrypt rejects.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import Final

_ALPHABET: Final = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def sha_crypt(
    algorithm: Callable[[bytes], hashlib._Hash], key: bytes, salt: bytes, rounds: int
) -> bytes:
    """Compute the SHA-crypt digest of a password, which is the last field of a `$5$` or `$6$`
    hash.
    """

    def repeat(piece: bytes, length: int) -> bytes:
        return (piece * (length // len(piece) + 1))[:length]

    second = algorithm(key + salt + key).digest()
    first = key + salt + repeat(second, len(key))
    bits = len(key)
    while bits:
        first += second if bits & 1 else key
        bits >>= 1
    digest = algorithm(first).digest()
    keys = repeat(algorithm(key * len(key)).digest(), len(key))
    salts = repeat(algorithm(salt * (16 + digest[0])).digest(), len(salt))
    for number in range(rounds):
        odd = number & 1
        digest = algorithm(
            (keys if odd else digest)
            + (salts if number % 3 else b"")
            + (keys if number % 7 else b"")
            + (digest if odd else keys)
        ).digest()
    return bytes(_encode(digest))


def _encode(digest: bytes) -> Iterator[int]:
    """Encode a digest in the base64 of crypt(3), whose byte order depends on the length."""
    third = len(digest) // 3
    offsets = (0, third, 2 * third)
    for _ in range(third):
        yield from _encode_group(bytes(digest[offset] for offset in offsets), 4)
        one, two, three = ((offset + 1) for offset in offsets)
        offsets = (two, three, one) if len(digest) == 64 else (three, one, two)
    if len(digest) == 64:
        yield from _encode_group(bytes((0, 0, digest[63])), 2)
    else:
        yield from _encode_group(bytes((0, digest[31], digest[30])), 3)


def _encode_group(three: bytes, count: int) -> Iterator[int]:
    value = int.from_bytes(three)
    for _ in range(count):
        yield _ALPHABET[value & 63]
        value >>= 6
