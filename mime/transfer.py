"""Decodes the Content-Transfer-Encoding of text, tolerating plain text before or after it."""

from __future__ import annotations

import binascii
import re

_SOFT_BREAK = re.compile(rb"=[ \t]*(?:\r\n|[\r\n])")
# This matches a run of base64 lines that starts at the beginning of the body or with a long line.
# Mailing lists append a plain-text footer to such a run, and mail gateways prepend a warning.
_BASE64 = re.compile(
    rb"(?:\A\s*+|^(?=[A-Za-z0-9+/]{16}))"
    rb"(?:[A-Za-z0-9+/]{16,}+[ \t]*+\n)*[A-Za-z0-9+/]*+={0,2}[ \t]*+$",
    re.MULTILINE,
)


def decode_body(content: bytes, encoding: str) -> bytes:
    match encoding:
        case "base64":
            return _BASE64.sub(_from_base64, content.replace(b"\r\n", b"\n").replace(b"\r", b"\n"))
        case "quoted-printable":
            return binascii.a2b_qp(_SOFT_BREAK.sub(b"", content))
        case _:
            return content


def _from_base64(block: re.Match[bytes]) -> bytes:
    """Decode a run of base64 lines. If it is truncated, decode the complete bytes."""
    data = block[0].translate(None, b"= \t\n")
    return binascii.a2b_base64(data[: len(data) - (len(data) % 4 == 1)] + b"===")
