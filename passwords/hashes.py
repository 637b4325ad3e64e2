"""Password hashes: Argon2id for new passwords, and Dovecot's schemes for imported ones.

A hash is written as in Dovecot's passwd-file: `{SCHEME}data` or `{SCHEME.ENCODING}data`. The prefix
is optional if the data begins with `$`. No error message contains the data. This module needs
mailraft[node] or mailraft[cli].
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Final

from cryptography.hazmat.primitives.kdf import argon2

from mailraft.passwords.schemes import digests, iterated, modular
from mailraft.passwords.schemes.verifier import Verifier
from mailraft.wire import feature_levels

PASSWORD_MAX_BYTES: Final = 1_024
# These are OWASP's minimum parameters for Argon2id, which use 19 MiB of memory.
MEMORY_KIB, PASSES, PARALLELISM = 19_456, 2, 1

_PREFIX = re.compile(r"\{([\w-]{1,20})(?:\.(\w{1,20}))?\}(.*)", re.DOTALL | re.ASCII)
_LEVEL_3_CRYPTS: Final = (
    *("CRYPT", "ARGON2ID", "ARGON2I", "BLF-CRYPT", "SHA512-CRYPT", "SHA256-CRYPT"),
)
_CRYPTS: Final = (*_LEVEL_3_CRYPTS, "MD5-CRYPT", "DES-CRYPT")
_PLAINTEXT: Final = ("PLAIN", "CLEAR", "CLEARTEXT", "PLAIN-TRUNC")
SCHEMES: Final = (*_CRYPTS, *digests.SCHEMES, *iterated.SCHEMES, "DIGEST-MD5")
ENCODINGS: Final = ("HEX", "B64", "BASE64")

PasswordChecker = Callable[[bytes], bool]


def hash_password(password: str, salt: bytes | None = None) -> str:
    """Hash a password with Argon2id. Raise ValueError if it is empty or too long."""
    derive = argon2.Argon2id(
        salt=salt or os.urandom(16),
        length=32,
        iterations=PASSES,
        lanes=PARALLELISM,  # private-word: fixed
        memory_cost=MEMORY_KIB,
    )
    return "{ARGON2ID}" + derive.derive_phc_encoded(_encode(password))


def matches(stored: str, password: str) -> bool:
    """Return whether the password matches the hash. Raises ValueError for an invalid hash."""
    return _parse(stored).verify(_encode(password))


def estimate_memory_bytes(stored: str) -> int:
    """Return the memory that verifying a hash needs, which is 0 for an invalid hash."""
    try:
        return _parse(stored).memory_kib * 1024
    except ValueError:
        return 0


def create_checker(stored: str) -> PasswordChecker:
    """Return a function that verifies passwords against a hash.

    Raise ValueError if it is invalid.
    """
    return _parse(stored).verify


def required_level(stored: str) -> int:
    """Return the feature level that is needed to verify a hash.

    Raise ValueError if it is invalid.
    """
    return feature_levels.LOGINS if _parse(stored).in_level_3 else feature_levels.PASSWORD_SCHEMES


def needs_rehash(stored: str, password: str) -> bool:
    """Return whether a hash that matched this password should be replaced by a new one.

    DES and bcrypt ignore the end of a long password. Rehashing a typing error in that part would
    lock the user out, so such a hash is kept.
    """
    verifier = _parse(stored)
    return verifier.weak and verifier.covers(_encode(password))


def from_dovecot(field: str, user: str) -> str:
    """Convert the password field of a passwd-file into a hash that can be stored.

    A plaintext password is hashed. Raises ValueError.
    """
    if not field.startswith(("{", "$")):
        field = "{CRYPT}" + field  # This is Dovecot's default scheme.
    scheme, encoding, data = _split(field)
    if encoding and encoding not in ENCODINGS:
        raise ValueError("unknown password encoding: use HEX, B64 or BASE64")
    if scheme in _PLAINTEXT:
        text = _decode_text(encoding, data)
        return hash_password(_strip_length(text) if scheme == "PLAIN-TRUNC" else text)
    stored = field.rstrip()
    if scheme == "DIGEST-MD5":
        stored += f":{user}"
    if defect := _parse(stored).defect:
        raise ValueError(defect)
    return stored


def to_dovecot(stored: str, user: str) -> str:
    """Convert a stored hash into the password field of a passwd-file. Raises ValueError."""
    scheme, encoding, data = _split(stored)
    if scheme == "DIGEST-MD5":
        stored, _, hashed_user = stored.partition(":")
        if hashed_user != user:
            raise ValueError("its DIGEST-MD5 hash is valid only for an earlier name of the account")
    elif scheme in _CRYPTS:
        # Here the data selects the algorithm, but in Dovecot the scheme does.
        text = data if data.startswith("$") else _decode_text(encoding, data)
        argon2_variant = re.match(r"\$(argon2id?)\$", text)
        stored = f"{{{argon2_variant[1].upper() if argon2_variant else 'CRYPT'}}}{text}"
    if ":" in stored or not stored.isprintable():
        raise ValueError("its hash contains a colon or a control character")
    return stored


def _strip_length(text: str) -> str:
    """Remove the `LENGTH-` prefix from a password in Dovecot's PLAIN-TRUNC scheme."""
    match = re.fullmatch(r"(\d{1,9})-(.*)", text, re.DOTALL | re.ASCII)
    if match is None:
        return text
    if int(match[1]) == len(match[2].encode()):
        raise ValueError("the PLAIN-TRUNC password is truncated, so it cannot be hashed")
    return match[2]


def _split(stored: str) -> tuple[str, str, str]:
    """Split a `{SCHEME.ENCODING}data` password hash into its scheme, encoding and data."""
    if match := _PREFIX.fullmatch(stored):
        return match[1].upper(), (match[2] or "").upper(), match[3]
    if stored.startswith("$"):
        return "CRYPT", "", stored
    raise ValueError("invalid password hash: it must start with {SCHEME} or $")


def _parse(stored: str) -> Verifier:
    scheme, encoding, data = _split(stored)
    if scheme == "DIGEST-MD5":
        return digests.parse_digest_md5(encoding, data)
    if scheme in iterated.SCHEMES:
        return iterated.SCHEMES[scheme](_decode_text(encoding, data))
    if scheme in _CRYPTS or (scheme == "MD5" and _is_md5_crypt(encoding, data)):
        # Level 3 ignored the encoding of these schemes, so stored hashes may name a wrong one.
        text = data if data.startswith("$") else _decode_text(encoding, data)
        verifier = modular.parse(text)
        in_level_3 = verifier.in_level_3 and scheme in _LEVEL_3_CRYPTS and text == data
        return verifier._replace(in_level_3=in_level_3)
    if scheme in digests.SCHEMES:
        return digests.parse(scheme, encoding, data)
    if scheme in _PLAINTEXT:
        raise ValueError(f"{{{scheme}}} is a plaintext password, not a hash")
    raise ValueError(f"the password scheme {{{scheme}}} is not supported")


def _is_md5_crypt(encoding: str, data: str) -> bool:
    """Return whether a hash in Dovecot's MD5 scheme is an MD5-crypt hash, not a plain digest."""
    return (digests.decode(encoding, data) if encoding else data.encode()).startswith(b"$1$")


def _decode_text(encoding: str, data: str) -> str:
    try:
        return digests.decode(encoding, data).decode() if encoding else data
    except UnicodeDecodeError:
        raise ValueError("the decoded password field is not valid UTF-8") from None


def _encode(password: str) -> bytes:
    encoded = password.encode()
    if not 1 <= len(encoded) <= PASSWORD_MAX_BYTES:
        raise ValueError(f"a password must have 1 to {PASSWORD_MAX_BYTES} bytes")
    return encoded
