"""Builds the MIME structure of a message from its text, its HTML and its files (RFC 2046)."""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from mailraft.mime.compose.header import format_field, format_mime_field, has_long_line
from mailraft.mime.line_ends import convert_to_crlf

_BASE64_STEP_BYTES = 57 * 4096  # 57 bytes fill one line.


@dataclass(frozen=True, slots=True)
class AttachedFile:
    """A file to attach. With a `content_id`, it is a resource of the message's HTML."""

    data: bytes
    media_type: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    name: str = ""
    content_id: str = ""


def normalize_lines(content: bytes) -> bytes:
    """Return the content without NUL bytes, and with CRLF at the end of every line."""
    content = content.replace(b"\0", b"")
    # Each replacement copies the content, which can have 50 MiB.
    if not content.count(b"\r\n") == content.count(b"\r") == content.count(b"\n"):
        content = content.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")
    return content if content.endswith(b"\r\n") else content + b"\r\n"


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


def format_body(text: str, html: str, files: Sequence[AttachedFile]) -> bytes:
    """Return the content fields and the body of a message. Equal input gives equal bytes."""
    alternatives = []
    if text or not html:
        alternatives.append(format_text_part("text/plain; charset=utf-8", text.encode()))
    if html:
        related = [format_text_part("text/html; charset=utf-8", html.encode())]
        related += [_format_file(each, "inline") for each in files if each.content_id]
        alternatives.append(_combine("related", related, type="text/html"))
        files = [each for each in files if not each.content_id]
    mixed = [_combine("alternative", alternatives)]
    mixed += [_format_file(each, "attachment") for each in files]
    return _combine("mixed", mixed)


def _combine(subtype: str, parts: Sequence[bytes], **parameters: str) -> bytes:
    """Return a multipart of several parts, or the only part itself."""
    if len(parts) == 1:
        return parts[0]
    return format_multipart(f"multipart/{subtype}", parts, parameters)


def format_multipart(
    media_type: str, parts: Sequence[bytes], parameters: Mapping[str, str]
) -> bytes:
    """Return the content fields and the body of a multipart."""
    # No part can contain a hash of itself, so nothing in a part can end it.
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    boundary = f"=_{digest.hexdigest()[:40]}"
    pieces = [format_mime_field("Content-Type", media_type, {**parameters, "boundary": boundary})]
    if not all(part.isascii() for part in parts):
        pieces.append(format_field("Content-Transfer-Encoding", "8bit"))
    for part in parts:
        pieces.append(f"\r\n--{boundary}\r\n".encode())
        pieces.append(part)
    pieces.append(f"\r\n--{boundary}--\r\n".encode())
    return b"".join(pieces)


def _format_file(file: AttachedFile, disposition: str) -> bytes:
    media_type, encoding, body = encode_file(file)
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
    return b"".join([*pieces, b"\r\n", body])


def encode_file(file: AttachedFile) -> tuple[str, str, bytes]:
    """Return the media type, the transfer encoding and the encoded bytes of a file."""
    if not file.media_type.startswith("message/"):
        return file.media_type, "base64", _encode_base64(file.data)
    # RFC 2046 section 5.2 forbids base64 for a message, so one that needs it becomes a plain file.
    body = convert_to_crlf(file.data)
    has_bare_cr = body.count(b"\r") != body.count(b"\r\n")
    if has_bare_cr or b"\0" in body or has_long_line(body):
        return "application/octet-stream", "base64", _encode_base64(file.data)
    return file.media_type, "7bit" if body.isascii() else "8bit", body


def _encode_base64(data: bytes) -> bytes:
    starts = range(0, len(data), _BASE64_STEP_BYTES)
    steps = (base64.encodebytes(data[start : start + _BASE64_STEP_BYTES]) for start in starts)
    return b"".join(step.replace(b"\n", b"\r\n") for step in steps)
