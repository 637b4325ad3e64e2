"""The key file, and the authenticated encryption of files with its keys (docs/design/buckets.md).

Files use the STREAM construction with AES-256-GCM. HKDF-SHA256 derives a key for each file from a
random salt and the file's name. Each segment is encrypted separately, with its number and a flag
for the last segment as the nonce, so segments cannot be reordered or removed.

    header    magic (12 bytes), format (1), key ID (8), salt (32), CRC-32 of these fields (4)
    segments  65,536 bytes of ciphertext (fewer in the last segment) and a tag (16)
"""

from __future__ import annotations

import base64
import codecs
import hmac
import secrets
import struct
import zlib
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

MAGIC, FORMAT = b"mailraft-enc", 1
SEGMENT_BYTES = 64 * 1024
_KEY_BYTES, _SALT_BYTES, _TAG_BYTES = 32, 32, 16
_FIELDS = struct.Struct(f">{len(MAGIC)}sB8s{_SALT_BYTES}s")
HEADER_BYTES = _FIELDS.size + 4
_SEALED_BYTES = SEGMENT_BYTES + _TAG_BYTES
_KEY_FILE_COMMENT = (
    "# mailraft encryption keys, one per line. The last key encrypts new files.\n"
    "# Keep a copy of this file in a safe place: without it, nothing can be decrypted.\n"
)
# `backup retire-key` knows only which keys a backup store needs, so cold storage must never share
# its key file. The purpose is part of the file, because the nodes have copies under other names.
PURPOSE_BACKUPS, PURPOSE_COLD_STORAGE = "backups", "cold storage"
_PURPOSE_PREFIX = "# purpose: "


class KeyPurposeError(ValueError):
    """A key file was created for another purpose."""


class UnknownKeyError(Exception):
    """A file was encrypted with a key that is not in the key ring."""

    def __init__(self, key_id: str) -> None:
        super().__init__(f"the key {key_id} is missing")
        self.key_id = key_id


class DecryptionError(Exception):
    """A file is not encrypted, or it was changed or renamed after its encryption."""


class NewerEncryptionError(Exception):
    """A file was encrypted in the format of a later release."""


@dataclass(frozen=True, slots=True)
class EncryptionKey:
    secret: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> EncryptionKey:
        return cls(secrets.token_bytes(_KEY_BYTES))

    @property
    def id(self) -> str:
        """A fingerprint of the key, which distinguishes a wrong key from a damaged file."""
        return hmac.digest(self.secret, b"mailraft key id", "sha256")[:8].hex()


@dataclass(frozen=True, slots=True)
class KeyRing:
    """The keys of a key file, oldest first, and the purpose that the file states, if any."""

    keys: tuple[EncryptionKey, ...]
    purpose: str = field(default="", repr=False)

    @classmethod
    def parse(cls, content: bytes, purpose: str = "") -> KeyRing:
        """Parse a key file. Raises ValueError, whose message quotes nothing from the file.

        The error is a KeyPurposeError if `purpose` is given and the file states the other one.
        """
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise ValueError("it is UTF-16: save it as UTF-8")
        keys, stated = [], ""
        for number, line in enumerate(content.removeprefix(codecs.BOM_UTF8).splitlines(), 1):
            for each in (PURPOSE_BACKUPS, PURPOSE_COLD_STORAGE):
                if line.strip() == f"{_PURPOSE_PREFIX}{each}".encode():
                    stated = each
            if purpose and stated not in ("", purpose):
                raise KeyPurposeError(
                    f"it was created for {stated}, and must not also be used for {purpose}"
                )
            words = line.partition(b"#")[0].split()
            if not words:
                continue
            try:
                key = EncryptionKey(base64.b64decode(words[-1], validate=True))
            except ValueError:
                key = EncryptionKey(b"")
            if len(key.secret) != _KEY_BYTES or words[:-1] != [key.id.encode()]:
                raise ValueError(f"line {number} is not a key ID followed by its key")
            keys.append(key)
        if not keys:
            raise ValueError("it contains no key")
        return cls(tuple(keys), stated)

    def encode(self) -> bytes:
        lines = (f"{key.id} {base64.b64encode(key.secret).decode()}\n" for key in self.keys)
        purpose = f"{_PURPOSE_PREFIX}{self.purpose}\n" if self.purpose else ""
        return (_KEY_FILE_COMMENT + purpose + "".join(lines)).encode()

    @property
    def current(self) -> EncryptionKey:
        """The key that encrypts new files."""
        return self.keys[-1]

    def encrypt(self, name: str, data: bytes) -> bytes:
        """Encrypt the contents of the file `name` with the current key."""
        key, salt = self.current, secrets.token_bytes(_SALT_BYTES)
        fields = _FIELDS.pack(MAGIC, FORMAT, bytes.fromhex(key.id), salt)
        header = fields + zlib.crc32(fields).to_bytes(4)
        cipher = _derive_cipher(key, header, name)
        segments = _split(memoryview(data), SEGMENT_BYTES)
        return b"".join([header, *(cipher.encrypt(nonce, part, None) for nonce, part in segments)])

    def decrypt(self, name: str, data: bytes) -> bytes:
        """Authenticate and decrypt the file `name`.

        Raises UnknownKeyError, DecryptionError or NewerEncryptionError.
        """
        segments = _split(memoryview(data)[HEADER_BYTES:], _SEALED_BYTES)
        return self._decrypt_segments(name, data[:HEADER_BYTES], segments)

    def decrypt_segments(
        self, name: str, header: bytes, file_bytes: int, start: int, data: bytes
    ) -> bytes:
        """Authenticate and decrypt the whole segments that begin at offset `start` of a file.

        `header` and `file_bytes` are the first HEADER_BYTES and the size of the encrypted file.
        Raises the same errors as `decrypt`.
        """
        first = (start - HEADER_BYTES) // _SEALED_BYTES
        segments = _split(memoryview(data), _SEALED_BYTES, first, start + len(data) == file_bytes)
        return self._decrypt_segments(name, header, segments)

    def can_decrypt(self, header: bytes) -> bool:
        """Return whether the ring has the key that a header names. See `read_key_id` for errors."""
        return read_key_id(header) in (each.id for each in self.keys)

    def find(self, header: bytes) -> EncryptionKey:
        """Return the key of the file that has this header. Raises the same errors as `decrypt`."""
        key_id = read_key_id(header)
        key = next((each for each in self.keys if each.id == key_id), None)
        if key is None:
            raise UnknownKeyError(key_id)
        return key

    def _decrypt_segments(
        self, name: str, header: bytes, segments: list[tuple[bytes, memoryview]]
    ) -> bytes:
        cipher = _derive_cipher(self.find(header), header, name)
        try:
            return b"".join(cipher.decrypt(nonce, part, None) for nonce, part in segments)
        except InvalidTag:
            raise DecryptionError("it was changed or renamed after its encryption") from None


def locate_segments(file_bytes: int, offset: int, length: int) -> tuple[int, int]:
    """Return the start and end in an encrypted file of the segments that hold a plaintext range.

    The range begins at `offset % SEGMENT_BYTES` in the plaintext of these segments.
    """
    first, last = offset // SEGMENT_BYTES, (offset + max(1, length) - 1) // SEGMENT_BYTES
    end = HEADER_BYTES + (last + 1) * _SEALED_BYTES
    return HEADER_BYTES + first * _SEALED_BYTES, min(end, file_bytes)


def read_key_id(data: bytes) -> str:
    """Return the key ID in a file's header. Raises DecryptionError or NewerEncryptionError."""
    if not data.startswith(MAGIC):
        raise DecryptionError("it is not encrypted")
    fields = data[: _FIELDS.size]
    # Without this checksum, a flipped bit in the key ID would be reported as a missing key.
    if data[_FIELDS.size : HEADER_BYTES] != zlib.crc32(fields).to_bytes(4):
        raise DecryptionError("its encryption header is corrupt")
    _, format_version, key_id, _ = _FIELDS.unpack(fields)
    if format_version != FORMAT:
        raise NewerEncryptionError(f"it has encryption format {format_version}")
    return bytes(key_id).hex()


def _derive_cipher(key: EncryptionKey, header: bytes, name: str) -> AESGCM:
    salt = _FIELDS.unpack_from(header)[-1]
    return AESGCM(HKDF(SHA256(), _KEY_BYTES, salt, header + name.encode()).derive(key.secret))


def _split(
    data: memoryview, size_bytes: int, first: int = 0, has_last: bool = True
) -> list[tuple[bytes, memoryview]]:
    """Return the nonce and the data of each segment. Empty data has one empty segment."""
    starts = range(0, max(1, len(data)), size_bytes)
    last = starts[-1] if has_last else None
    return [
        (number.to_bytes(11) + bytes([start == last]), data[start : start + size_bytes])
        for number, start in enumerate(starts, first)
    ]
