"""Converts mailbox names to and from modified UTF-7 (RFC 3501 section 5.1.3)."""

from __future__ import annotations

import binascii
import re

_ENCODED = re.compile(r"&([A-Za-z0-9+,]*)-")
_TO_ENCODE = re.compile(r"&|[^\x20-\x7e]+")
# The longest valid name (16 levels of 255 bytes) is shorter than this in any encoding.
_ENCODED_MAX_CHARS = 16 * 1024


def encode(name: str) -> str:
    """Encode a mailbox name in modified UTF-7, which consists of printable ASCII."""
    return _TO_ENCODE.sub(_encode_run, name)


def _encode_run(run: re.Match[str]) -> str:
    if run[0] == "&":
        return "&-"
    base64 = binascii.b2a_base64(run[0].encode("utf-16-be", "surrogatepass"), newline=False)
    return "&" + base64.rstrip(b"=").replace(b"/", b",").decode("ascii") + "-"


def decode(name: str) -> str:
    """Decode a mailbox name from modified UTF-7.

    Raises ValueError if the name is too long or is not in canonical form.
    """
    if "&" in name and len(name) > _ENCODED_MAX_CHARS:
        raise ValueError("mailbox name is too long")
    decoded = _ENCODED.sub(_decode_run, name)
    if encode(decoded) != name:
        raise ValueError("not modified UTF-7")
    return decoded


def decode_leniently(name: str) -> str:
    """Decode the valid modified UTF-7 sequences in a name, and keep all other text unchanged.

    This suits names in the file system, where some programs write UTF-8 or a literal "&".
    """
    return _ENCODED.sub(_decode_run_if_valid, name)


def _decode_run_if_valid(run: re.Match[str]) -> str:
    try:
        text = _decode_run(run)
    except ValueError:
        return run[0]
    return text if encode(text) == run[0] else run[0]


def _decode_run(run: re.Match[str]) -> str:
    if not run[1]:
        return "&"
    base64 = run[1].replace(",", "/")
    return binascii.a2b_base64(base64 + "=" * (-len(base64) % 4)).decode("utf-16-be")
