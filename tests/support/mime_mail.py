"""Builds MIME messages from their parts."""

import base64
import hashlib


def make_part(content_type: str, body: bytes = b"x", *fields: str) -> bytes:
    """Return a part with a Content-Type and further header fields."""
    return "\r\n".join([f"Content-Type: {content_type}", *fields, "", ""]).encode() + body


def make_file(name: str, content: bytes) -> bytes:
    """Return an attachment in base64."""
    return make_part(
        "application/octet-stream",
        base64.encodebytes(content).replace(b"\n", b"\r\n"),
        f'Content-Disposition: attachment; filename="{name}"',
        "Content-Transfer-Encoding: base64",
    )


def make_multipart(subtype: str, *parts: bytes) -> bytes:
    """Return a multipart whose boundary differs from those inside it."""
    boundary = hashlib.sha256(b"".join(each[:200] for each in parts)).hexdigest()[:16]
    delimiter = f"\r\n--{boundary}".encode()
    body = b"".join(delimiter + b"\r\n" + each for each in parts) + delimiter + b"--\r\n"
    return make_part(f"multipart/{subtype}; boundary={boundary}", body)
