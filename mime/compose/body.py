"""Builds the MIME structure of a message from its text, its HTML and its files (RFC 2046)."""

from __future__ import annotations

import binascii
import codecs
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from mailraft.mime.compose.header import format_field, format_mime_field, has_long_line
from mailraft.mime.line_ends import convert_to_crlf

_BASE64_LINE_BYTES = 76
_BASE64_STEP_BYTES = 57 * 4096  # 57 bytes fill one line.
_STEP_BYTES = 256 * 1024


@dataclass(frozen=True, slots=True)
class AttachedFile:
    """A file to attach. The message's HTML can refer to it by `content_id` or `location`."""

    data: bytes
    media_type: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    name: str = ""
    content_id: str = ""
    location: str = ""

    @property
    def is_resource(self) -> bool:
        """Whether the file belongs to the HTML (RFC 2557)."""
        return bool(self.content_id or self.location)


@dataclass(frozen=True, slots=True)
class Base64Content:
    """Data that is encoded whenever it is read, so that no level of a message holds a copy."""

    data: bytes

    def encode(self) -> Iterator[bytes]:
        for start in range(0, len(self.data), _BASE64_STEP_BYTES):
            step = self.data[start : start + _BASE64_STEP_BYTES]
            encoded = binascii.b2a_base64(step, newline=False)
            offsets = range(0, len(encoded), _BASE64_LINE_BYTES)
            yield b"\r\n".join([encoded[at : at + _BASE64_LINE_BYTES] for at in offsets]) + b"\r\n"


Piece = bytes | Base64Content


def encode_pieces(pieces: Iterable[Piece]) -> Iterator[bytes]:
    """Yield the bytes of a message or a part in chunks."""
    for piece in pieces:
        if isinstance(piece, Base64Content):
            yield from piece.encode()
        else:
            yield piece


def is_utf8(content: bytes, start: int = 0) -> bool:
    """Return whether content is valid UTF-8 from an offset on, without decoding it all at once."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for offset in range(start, len(content), _STEP_BYTES):
            decoder.decode(content[offset : offset + _STEP_BYTES])
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return False
    return True


def is_ascii(content: bytes, start: int) -> bool:
    """Return whether content is ASCII from an offset on, without copying it all at once."""
    offsets = range(start, len(content), _STEP_BYTES)
    return all(content[offset : offset + _STEP_BYTES].isascii() for offset in offsets)


def has_normal_lines(content: bytes, start: int = 0) -> bool:
    """Return whether `normalize_lines` would leave the content from an offset on unchanged."""
    if not content.endswith(b"\r\n", start) or content.find(b"\0", start) >= 0:
        return False
    line_count = content.count(b"\r\n", start)
    return line_count == content.count(b"\r", start) == content.count(b"\n", start)


def normalize_lines(content: bytes) -> bytes:
    """Return the content without NUL bytes, and with CRLF at the end of every line."""
    return content if has_normal_lines(content) else b"".join(iter_normalized(content))


def iter_normalized(content: bytes, start: int = 0) -> Iterator[bytes]:
    """Yield the result of `normalize_lines` for the content from an offset on, in chunks."""
    # Each replacement copies its input, and the content can have 50 MiB.
    last = b""
    for offset in range(start, len(content), _STEP_BYTES):
        step = content[offset : offset + _STEP_BYTES].replace(b"\0", b"")
        rest = step.removeprefix(b"\n") if last == b"\r" else step
        yield rest.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")
        last = step[-1:] or last
    if last not in (b"\r", b"\n"):
        yield b"\r\n"


def format_text_part(content_type: str, content: bytes) -> bytes:
    """Return the content fields and the body of a text part that any MTA can transport."""
    body = normalize_lines(content)
    encoding = "7bit"
    if not body.isascii() or has_long_line(body):
        body = binascii.b2a_qp(body)
        encoding = "quoted-printable"
    fields = format_field("Content-Type", content_type)
    return fields + format_field("Content-Transfer-Encoding", encoding) + b"\r\n" + body


def encode_exact_text(text: str) -> tuple[str, bytes]:
    """Return the transfer encoding and the bytes of a text, without adding a final line break."""
    body = normalize_lines(text.encode())
    has_line_end = text.endswith(("\n", "\r"))
    if has_line_end and body.isascii() and not has_long_line(body):
        return "7bit", body
    if has_line_end:
        return "quoted-printable", binascii.b2a_qp(body)
    # SMTP needs a line end, so it is a soft one. The placeholder keeps a column free for that.
    encoded = binascii.b2a_qp(body.removesuffix(b"\r\n") + b"x\r\n")
    return "quoted-printable", encoded.removesuffix(b"x\r\n") + b"=\r\n"


def format_body(text: str, html: str, files: Sequence[AttachedFile]) -> list[Piece]:
    """Return the content fields and the body of a message. Equal input gives equal bytes."""
    alternatives: list[list[Piece]] = []
    if text or not html:
        alternatives.append([format_text_part("text/plain; charset=utf-8", text.encode())])
    if html:
        related: list[list[Piece]] = [[format_text_part("text/html; charset=utf-8", html.encode())]]
        related += [_format_file(each, "inline") for each in files if each.is_resource]
        alternatives.append(_combine("related", related, type="text/html"))
        files = [each for each in files if not each.is_resource]
    mixed = [_combine("alternative", alternatives)]
    mixed += [_format_file(each, "attachment") for each in files]
    return _combine("mixed", mixed)


def _combine(subtype: str, parts: Sequence[list[Piece]], **parameters: str) -> list[Piece]:
    """Return a multipart of several parts, or the only part itself."""
    if len(parts) == 1:
        return parts[0]
    return _list_multipart_pieces(f"multipart/{subtype}", parts, parameters)


def format_multipart(
    media_type: str, parts: Sequence[bytes], parameters: Mapping[str, str]
) -> bytes:
    """Return the content fields and the body of a multipart."""
    pieces = _list_multipart_pieces(media_type, [[each] for each in parts], parameters)
    return b"".join(encode_pieces(pieces))


def _list_multipart_pieces(
    media_type: str, parts: Sequence[Sequence[Piece]], parameters: Mapping[str, str]
) -> list[Piece]:
    # No part can contain a hash of itself, so nothing in a part can end it.
    digest = hashlib.sha256()
    is_8bit = False
    for part in parts:
        for encoded in encode_pieces(part):
            digest.update(encoded)
            is_8bit = is_8bit or not encoded.isascii()
    boundary = f"=_{digest.hexdigest()[:40]}"
    pieces: list[Piece] = [
        format_mime_field("Content-Type", media_type, {**parameters, "boundary": boundary})
    ]
    if is_8bit:
        pieces.append(format_field("Content-Transfer-Encoding", "8bit"))
    for part in parts:
        pieces.append(f"\r\n--{boundary}\r\n".encode())
        pieces += part
    pieces.append(f"\r\n--{boundary}--\r\n".encode())
    return pieces


def _format_file(file: AttachedFile, disposition: str) -> list[Piece]:
    media_type, encoding, body = _choose_encoding(file)
    type_parameters = dict(file.parameters)
    disposition_parameters = {}
    if file.name:
        type_parameters["name"] = file.name
        disposition_parameters["filename"] = file.name
    pieces = [
        format_mime_field("Content-Type", media_type, type_parameters),
        format_mime_field("Content-Disposition", disposition, disposition_parameters),
        format_field("Content-Transfer-Encoding", encoding),
    ]
    if file.content_id:
        pieces.append(format_field("Content-ID", f"<{file.content_id}>"))
    if file.location:
        pieces.append(format_field("Content-Location", file.location))
    return [*pieces, b"\r\n", body]


def encode_file(file: AttachedFile) -> tuple[str, str, bytes]:
    """Return the media type, the transfer encoding and the encoded bytes of a file."""
    media_type, encoding, body = _choose_encoding(file)
    return media_type, encoding, b"".join(encode_pieces([body]))


def _choose_encoding(file: AttachedFile) -> tuple[str, str, Piece]:
    if not file.media_type.startswith("message/"):
        return file.media_type, "base64", Base64Content(file.data)
    # RFC 2046 section 5.2 forbids base64 for a message, so one that needs it becomes a plain file.
    body = convert_to_crlf(file.data)
    has_bare_cr = body.count(b"\r") != body.count(b"\r\n")
    if has_bare_cr or b"\0" in body or has_long_line(body):
        return "application/octet-stream", "base64", Base64Content(file.data)
    return file.media_type, "7bit" if body.isascii() else "8bit", body
