"""Parsers for password hashes in the formats of crypt(5), and for Argon2."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Callable
from typing import Final

import bcrypt
from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf import argon2

from mailraft.passwords.schemes import libcrypt
from mailraft.passwords.schemes.sha_crypt import sha_crypt
from mailraft.passwords.schemes.verifier import Verifier, check_cost, create_defective_verifier

MEMORY_KIB_MAX, PASSES_MAX, PARALLELISM_MAX = 256 * 1024, 16, 16
BCRYPT_COST_MAX = 14
ROUNDS_MAX = 1_000_000
_ROUNDS_MAX_IN_LEVEL_3 = 100_000
_ROUNDS_MIN, _ROUNDS_DEFAULT = 1_000, 5_000
_BCRYPT_STRONG_COST, _BCRYPT_PASSWORD_BYTES = 10, 72
_DES_PASSWORD_BYTES = 8
_ARGON2_STRONG_KIB = 7 * 1024  # This is the smallest memory size that OWASP recommends.
_ALPHABET: Final = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def parse(data: str) -> Verifier:
    """Parse a crypt(5) or Argon2 hash by its format. Raise ValueError if it is unsupported."""
    for pattern, build in _FORMATS:
        if match := re.fullmatch(pattern, data, re.ASCII):
            return build(match)
    raise ValueError("the password hash is not in a supported format")


def _parse_argon2(match: re.Match[str]) -> Verifier:
    memory_kib, passes, parallelism = map(int, match.group(2, 3, 4))
    check_cost("parallelism", parallelism, 0, PARALLELISM_MAX)
    check_cost("memory", memory_kib, 0, MEMORY_KIB_MAX)
    check_cost("passes", passes, 0, PASSES_MAX)
    salt, tag = match.group(5, 6)
    if not 0 < 8 * parallelism <= memory_kib or not passes or len(salt) < 11 or len(tag) < 6:
        return create_defective_verifier("the Argon2 hash is truncated or has invalid parameters")

    def verify(password: bytes) -> bool:
        kind = argon2.Argon2id if match[1] == "id" else argon2.Argon2i
        try:
            kind.verify_phc_encoded(password, match[0])
        except InvalidKey:
            return False
        return True

    return Verifier(
        verify, weak=memory_kib < _ARGON2_STRONG_KIB, in_level_3=True, memory_kib=memory_kib
    )


def _parse_bcrypt(match: re.Match[str]) -> Verifier:
    cost = int(match[1])
    check_cost("cost", cost, 0, BCRYPT_COST_MAX)
    if cost < 4:
        return create_defective_verifier("the bcrypt hash has a cost below 4")

    def verify(password: bytes) -> bool:
        try:
            return bcrypt.checkpw(password[:_BCRYPT_PASSWORD_BYTES], match[0].encode())
        except ValueError:  # The salt is invalid.
            return False

    return Verifier(
        verify,
        weak=cost < _BCRYPT_STRONG_COST,
        in_level_3=True,
        covers=lambda password: len(password) < _BCRYPT_PASSWORD_BYTES and b"\0" not in password,
    )


def _parse_sha_crypt(match: re.Match[str]) -> Verifier:
    rounds = max(_ROUNDS_MIN, int(match[2] or _ROUNDS_DEFAULT))
    check_cost("rounds", rounds, _ROUNDS_MIN, ROUNDS_MAX)
    kind, length = (hashlib.sha512, 86) if match[1] == "6" else (hashlib.sha256, 43)
    if len(match[4]) != length:
        return create_defective_verifier("the SHA-crypt hash has the wrong length")

    def verify(password: bytes) -> bool:
        computed = libcrypt.crypt(password, match[0])
        if computed is None:
            computed = sha_crypt(kind, password, match[3].encode(), rounds)
        return hmac.compare_digest(computed.rpartition(b"$")[2], match[4].encode())

    return Verifier(verify, in_level_3=rounds <= _ROUNDS_MAX_IN_LEVEL_3)


def _parse_yescrypt(match: re.Match[str]) -> Verifier:
    """Parse a yescrypt hash, and check its memory use, which is 128 * N * r bytes.

    The pattern admits only the three one-character parameters that crypt_gensalt(3) writes.
    """
    log_blocks, block_size = (_ALPHABET.index(each) + 1 for each in match.group(1, 2))
    memory_kib = 2**log_blocks * block_size // 8
    check_cost("memory", memory_kib, 1, MEMORY_KIB_MAX)
    return _parse_system_crypt(match)._replace(weak=False, memory_kib=memory_kib)


def _parse_scrypt(match: re.Match[str]) -> Verifier:
    log_blocks, block_size, parallelism = (
        sum(_ALPHABET.index(char) << 6 * position for position, char in enumerate(field))
        for field in match.group(1, 2, 3)
    )
    memory_kib = 2**log_blocks * block_size // 8
    check_cost("memory", memory_kib, 1, MEMORY_KIB_MAX)
    check_cost("parallelism", parallelism, 1, 4)
    return _parse_system_crypt(match)._replace(weak=False, memory_kib=memory_kib)


def _parse_sha1_crypt(match: re.Match[str]) -> Verifier:
    check_cost("rounds", int(match[1]), 1, ROUNDS_MAX)
    return _parse_system_crypt(match)


def _parse_des(match: re.Match[str]) -> Verifier:
    """Parse a DES crypt hash, which covers only seven bits of each of the first eight bytes."""
    return _parse_system_crypt(match)._replace(
        covers=lambda password: len(password) < _DES_PASSWORD_BYTES and password.isascii()
    )


def _parse_system_crypt(match: re.Match[str]) -> Verifier:
    stored = match[0]
    if not libcrypt.supports(stored):
        raise ValueError("this hash needs libxcrypt, which is not installed or does not support it")
    return Verifier(
        lambda password: hmac.compare_digest(
            libcrypt.crypt(password, stored) or b"", stored.encode()
        )
    )


_C = "[./0-9A-Za-z]"
_N = r"(\d{1,9})"
_B64 = "[0-9A-Za-z+/]"
_FORMATS: Final[tuple[tuple[str, Callable[[re.Match[str]], Verifier]], ...]] = (
    (rf"\$argon2(id|i)\$v=19\$m={_N},t={_N},p={_N}\$({_B64}+)\$({_B64}+)", _parse_argon2),
    (rf"\$2[abxy]?\$(\d\d)\${_C}{{53}}", _parse_bcrypt),
    (rf"\$([56])\$(?:rounds={_N}\$)?([^$]{{0,16}})\$({_C}+)", _parse_sha_crypt),
    (rf"\$g?y\$[./j]({_C})([./0-9A-Za-j])\${_C}{{0,86}}\${_C}{{43}}", _parse_yescrypt),
    (rf"\$7\$({_C})({_C}{{5}})({_C}{{5}}){_C}{{0,86}}\${_C}{{43}}", _parse_scrypt),
    (rf"\$sha1\${_N}\${_C}{{1,64}}\${_C}{{28}}", _parse_sha1_crypt),
    (rf"\$1\$[^$]{{0,8}}\${_C}{{22}}", _parse_system_crypt),  # MD5-crypt
    (r"\$3\$\$[0-9a-f]{32}", _parse_system_crypt),  # NT
    (rf"{_C}{{12}}[.26AEIMQUYcgkosw]", _parse_des),  # The last character holds only four bits.
)
