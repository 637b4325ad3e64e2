"""Schemes whose data is a binary digest, which is written in base64 or hexadecimal."""

from __future__ import annotations

import base64
import hashlib
import hmac
import string
from collections.abc import Callable
from typing import Final, NamedTuple

from mailraft.passwords.schemes.md_rounds import md4, md5_state
from mailraft.passwords.schemes.verifier import Verifier


class _Digest(NamedTuple):
    compute: Callable[[bytes], bytes]
    size_bytes: int
    salted: bool = False
    in_level_3: bool = False


def _define_digest(name: str, size_bytes: int, *, salted: bool = False) -> _Digest:
    def compute(data: bytes) -> bytes:
        return hashlib.new(name, data, usedforsecurity=False).digest()

    return _Digest(compute, size_bytes, salted, in_level_3=name != "md5")


_MD5: Final = _define_digest("md5", 16)


def _compute_cram_md5(password: bytes) -> bytes:
    """Return the outer and the inner state of HMAC-MD5 after the key has been processed."""
    key = (_MD5.compute(password) if len(password) > 64 else password).ljust(64, b"\0")
    return b"".join(md5_state(bytes(byte ^ pad for byte in key)) for pad in (0x5C, 0x36))


SCHEMES: Final = {
    "SHA": _define_digest("sha1", 20),
    "SHA1": _define_digest("sha1", 20),
    "SHA256": _define_digest("sha256", 32),
    "SHA512": _define_digest("sha512", 64),
    "SSHA": _define_digest("sha1", 20, salted=True),
    "SSHA256": _define_digest("sha256", 32, salted=True),
    "SSHA512": _define_digest("sha512", 64, salted=True),
    "SMD5": _define_digest("md5", 16, salted=True),
    "MD5": _MD5,
    "PLAIN-MD5": _MD5,
    "LDAP-MD5": _MD5,
    "PLAIN-MD4": _Digest(md4, 16),
    "CRAM-MD5": _Digest(_compute_cram_md5, 32),
    "HMAC-MD5": _Digest(_compute_cram_md5, 32),
}


def decode(encoding: str, data: str) -> bytes:
    """Decode hexadecimal data if the encoding is HEX, and base64 otherwise. Raises ValueError."""
    try:
        return bytes.fromhex(data) if encoding == "HEX" else base64.b64decode(data, validate=True)
    except ValueError:
        name = "hexadecimal" if encoding == "HEX" else "base64"
        raise ValueError(f"invalid password hash: the data is not valid {name}") from None


def parse(scheme: str, encoding: str, data: str) -> Verifier:
    """Parse a hash that consists of the digest of password and salt, followed by the salt.

    Raises ValueError if the data is malformed.
    """
    digest = SCHEMES[scheme]
    # Like Dovecot, recognize an unsalted digest in hexadecimal by its length.
    detected = not encoding and not digest.salted and len(data) == 2 * digest.size_bytes
    raw = decode("HEX" if detected else encoding, data)
    expected, salt = raw[: digest.size_bytes], raw[digest.size_bytes :]
    if len(expected) < digest.size_bytes or bool(salt) != digest.salted:
        raise ValueError(f"invalid {scheme} hash: unexpected length of {len(raw)} bytes")
    # Hexadecimal digits are also valid base64, but they then decode to another digest.
    fits_hex = len(data) > 2 * digest.size_bytes and set(data) <= set(string.hexdigits)
    is_mislabelled = digest.salted and not encoding and fits_hex
    return Verifier(
        lambda password: hmac.compare_digest(digest.compute(password + salt), expected),
        in_level_3=digest.in_level_3 and not detected,
        defect=f"the hash is hexadecimal, so its scheme is {scheme}.HEX" if is_mislabelled else "",
    )


def parse_digest_md5(encoding: str, data: str) -> Verifier:
    """Parse `DIGEST:USER`, where the digest is that of `name:realm:password` (RFC 2831).

    Dovecot takes the user from the login. Here it is stored with the hash and survives a rename.
    """
    digest, separator, user = data.partition(":")
    if not separator:
        raise ValueError("a DIGEST-MD5 hash depends on the user name: append :USER to it")
    name, _, realm = user.partition("@")
    verify = parse("PLAIN-MD5", encoding, digest).verify
    return Verifier(lambda password: verify(f"{name}:{realm}:".encode() + password))
