"""Builds MIME messages from their parts."""

import base64
import hashlib
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import pkcs7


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


def sign(entity: bytes) -> bytes:
    """Return SignedData in DER that contains a MIME entity."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=signer")
    day = datetime(2026, 1, 1, tzinfo=UTC)
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day)
    certificate = unsigned.sign(key, hashes.SHA256())
    builder = pkcs7.PKCS7SignatureBuilder(entity).add_signer(certificate, key, hashes.SHA256())
    return builder.sign(serialization.Encoding.DER, [pkcs7.PKCS7Options.Binary])


def make_signed(entity: bytes, name: str = "smime.p7m") -> bytes:
    """Return opaque signed mail, or with another name a signed file."""
    return make_part(
        f"application/pkcs7-mime; smime-type=signed-data; name={name}",
        base64.encodebytes(sign(entity)),
        "Content-Transfer-Encoding: base64",
    )
