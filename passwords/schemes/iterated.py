"""Dovecot's text formats for iterated hashes: PBKDF2, SCRAM and OTP."""

from __future__ import annotations

import functools
import hashlib
import hmac
import re
import struct
from collections.abc import Callable, Mapping
from typing import Final

from mailraft.passwords.schemes.digests import decode
from mailraft.passwords.schemes.md_rounds import md4
from mailraft.passwords.schemes.verifier import Verifier, check_cost

ROUNDS_MAX = 1_000_000
OTP_SEQUENCE_MAX = 9_999


def _match(scheme: str, pattern: str, data: str) -> re.Match[str]:
    match = re.fullmatch(pattern, data, re.ASCII)
    if match is None:
        raise ValueError(f"invalid {scheme} hash")
    return match


def _parse_pbkdf2(data: str) -> Verifier:
    match = _match("PBKDF2", r"\$1\$([^$]*)\$(\d{1,9})\$([0-9a-fA-F]{40})", data)
    salt, rounds, expected = match[1].encode(), int(match[2]), bytes.fromhex(match[3])
    check_cost("rounds", rounds, 1, ROUNDS_MAX)
    return Verifier(
        lambda password: hmac.compare_digest(
            hashlib.pbkdf2_hmac("sha1", password, salt, rounds), expected
        )
    )


def _parse_scram(algorithm: str, data: str) -> Verifier:
    """Parse a SCRAM hash of the form `rounds,salt,StoredKey,ServerKey` (RFC 5802 section 3)."""
    match = _match("SCRAM", r"(\d{1,9}),([^,]+),([^,]+),([^,]+)", data)
    rounds, salt, stored_key = int(match[1]), decode("B64", match[2]), decode("B64", match[3])
    check_cost("rounds", rounds, 1, ROUNDS_MAX)
    if len(stored_key) != hashlib.new(algorithm).digest_size:
        raise ValueError("the SCRAM key has the wrong length")

    def verify(password: bytes) -> bool:
        salted = hashlib.pbkdf2_hmac(algorithm, password, salt, rounds)
        client_key = hmac.digest(salted, b"Client Key", algorithm)
        return hmac.compare_digest(hashlib.new(algorithm, client_key).digest(), stored_key)

    return Verifier(verify)


def _parse_otp(data: str) -> Verifier:
    """Parse an OTP hash, `algorithm sequence seed hash` (RFC 2289), to verify its pass phrase."""
    match = _match("OTP", r"(md4|md5|sha1) (\d{1,9}) (\w{1,16}) ([0-9a-fA-F]{16})", data)
    sequence = int(match[2])
    check_cost("rounds", sequence, 0, OTP_SEQUENCE_MAX)

    def verify(password: bytes) -> bool:
        value = match[3].encode() + password
        for _ in range(sequence + 1):
            value = _otp_step(match[1], value)
        return hmac.compare_digest(value, bytes.fromhex(match[4]))

    return Verifier(verify)


def _otp_step(algorithm: str, value: bytes) -> bytes:
    """Hash a value and fold the digest to 64 bits (RFC 2289 appendix A)."""
    digest = md4(value) if algorithm == "md4" else hashlib.new(algorithm, value).digest()
    order = ">" if algorithm == "sha1" else "<"
    words = struct.unpack(f"{order}5I", digest.ljust(20, b"\0"))
    return struct.pack("<2I", words[0] ^ words[2] ^ words[4], words[1] ^ words[3])


SCHEMES: Final[Mapping[str, Callable[[str], Verifier]]] = {
    "PBKDF2": _parse_pbkdf2,
    "SCRAM-SHA-1": functools.partial(_parse_scram, "sha1"),
    "SCRAM-SHA-256": functools.partial(_parse_scram, "sha256"),
    "OTP": _parse_otp,
}
