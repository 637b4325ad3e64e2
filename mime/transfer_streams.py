"""Incremental decoders of MIME transfer encodings (RFC 2045 section 6).

A decoder takes the bytes that its last call left over, followed by new input. It returns the
decoded bytes and the new remainder, which is its only state and is bounded in size. Malformed input
is decoded as far as possible.
"""

from __future__ import annotations

import binascii
import re
import string
from collections.abc import Callable, Mapping
from typing import Final

Decoder = Callable[[bytes, bool], tuple[bytes, bytes]]

IDENTITY_ENCODINGS: Final = frozenset({"7bit", "8bit", "binary"})
_BASE64_ALPHABET = f"{string.ascii_letters}{string.digits}+/".encode()
_NOT_BASE64 = bytes(set(range(256)) - set(_BASE64_ALPHABET))
_STRAY_EQUALS_SIGN = re.compile(rb"=(?![0-9A-Fa-f]{2}|\r\n)")
# No valid line is longer (RFC 5322 section 2.1.1), so a longer run of blanks is no padding.
_PADDING_MAX_BYTES = 1000
_STEP_BYTES = 32 * 1024  # A thread that decodes a part holds the GIL for this much at a time.


def decode_base64(data: bytes, final: bool) -> tuple[bytes, bytes]:
    """Decode a chunk of base64.

    Return the decoded bytes and the remainder for the next call.

    Characters outside the alphabet, and everything after the padding, are ignored.
    """
    text, padding, _ = data.partition(b"=")
    letters = text.translate(None, _NOT_BASE64)
    if padding or final:
        usable = len(letters) - (len(letters) % 4 == 1)
        return binascii.a2b_base64(letters[:usable] + b"=" * (-usable % 4)), padding
    usable = len(letters) - len(letters) % 4
    return binascii.a2b_base64(letters[:usable]), letters[usable:]


def decode_quoted_printable(data: bytes, final: bool) -> tuple[bytes, bytes]:
    """Decode a chunk of quoted-printable.

    Return the bytes and the remainder for the next call.

    Lines must end with CRLF. An equals sign that does not start an escape sequence is kept.
    """
    if final:
        data, remainder = data.rstrip(b" \t").removesuffix(b"="), b""
    else:
        cut = max(len(data.rstrip(b" \t\r")), len(data) - _PADDING_MAX_BYTES)
        if (escape := data.rfind(b"=", max(cut - 2, 0), cut)) >= 0:
            cut = escape
        data, remainder = data[:cut], data[cut:]
    if b" \r\n" in data or b"\t\r\n" in data:
        *lines, last = data.split(b"\r\n")
        data = b"\r\n".join([*(line.rstrip(b" \t") for line in lines), last])
    return binascii.a2b_qp(_STRAY_EQUALS_SIGN.sub(b"=3D", data)), remainder


DECODERS: Final[Mapping[str, Decoder]] = {
    "base64": decode_base64,
    "quoted-printable": decode_quoted_printable,
}


class PartDecoder:
    """Removes the transfer encoding of one part, whose lines may end with CRLF, LF or CR.

    An unknown encoding is left in place. `has_problem` reports that, and base64 of which anything
    but whitespace and padding was ignored.
    """

    def __init__(self, encoding: str) -> None:
        self._decode = DECODERS.get(encoding)
        self._remainder = self._last_byte = b""
        self.has_problem = self._decode is None and encoding not in IDENTITY_ENCODINGS

    def feed(self, data: bytes) -> bytes:
        """Decode the next bytes of the part."""
        starts = range(0, len(data), _STEP_BYTES)
        return b"".join([self._decode_step(data[at : at + _STEP_BYTES]) for at in starts])

    def finish(self) -> bytes:
        """Return the bytes that were held back until the end of the part."""
        return self._decode_step(b"", final=True)

    def _decode_step(self, data: bytes, *, final: bool = False) -> bytes:
        if self._decode is None:
            return data
        if self._decode is decode_base64:
            self.has_problem = self.has_problem or _is_lossy_base64(self._remainder + data, final)
        else:
            data, self._last_byte = _normalize_line_ends(data, self._last_byte), data[-1:]
        decoded, self._remainder = self._decode(self._remainder + data, final)
        return decoded


def _normalize_line_ends(data: bytes, before: bytes) -> bytes:
    if before == b"\r":  # That CR has already become a CRLF.
        data = data.removeprefix(b"\n")
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


def _is_lossy_base64(data: bytes, final: bool) -> bool:
    letters, padding, rest = data.translate(None, b" \t\r\n").partition(b"=")
    has_odd_letter = (final or bool(padding)) and len(letters) % 4 == 1
    return has_odd_letter or bool(rest.strip(b"=") or letters.translate(None, _BASE64_ALPHABET))
