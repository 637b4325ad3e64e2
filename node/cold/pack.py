"""The format of a pack, which is one object that holds many cold bodies.

A pack is encrypted as a whole with mailraft.objects.encryption, under its own name. Its plaintext
has this layout, with big-endian integers:

    header  magic (13 bytes), format (1), number of bodies (4)
    table   for each body: log index (8), ordinal (4), length (4), SHA-256 of its stored bytes (32)
    bodies  the bodies in the order of the table, in the format of mailraft.wire.bodies

A read uses the offset in the replicated state and skips the table. The table allows the bodies to
be found without that state, after a forced recovery. The functions of this module do no I/O, but
they process a whole pack, so a node calls them in a thread.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from mailraft.objects.encryption import HEADER_BYTES, DecryptionError, KeyRing

MAGIC, FORMAT = b"mailraft-pack", 1
_HEADER = struct.Struct(f">{len(MAGIC)}sBI")
_ENTRY = struct.Struct(">QII32s")


class PackDamagedError(Exception):
    """An object is not the pack that was written under its name."""


class NewerPackError(Exception):
    """A pack has the format of a later release."""


class PackBody(NamedTuple):
    """A body in its stored encoding, with its position in the shard's log."""

    log_index: int
    ordinal: int
    stored: bytes


class PackEntry(NamedTuple):
    """The location of a body in the plaintext of a pack, and the hash of its stored bytes."""

    log_index: int
    ordinal: int
    offset_bytes: int
    length_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class BuiltPack:
    """An encrypted pack that is ready for upload, and its table."""

    data: bytes
    entries: tuple[PackEntry, ...]

    @property
    def encryption_header(self) -> bytes:
        return self.data[:HEADER_BYTES]


def build_pack(keys: KeyRing, name: str, bodies: Sequence[PackBody]) -> BuiltPack:
    """Combine bodies into a pack, and encrypt it with the current key."""
    offset_bytes = _HEADER.size + len(bodies) * _ENTRY.size
    entries, table = [], []
    for index, ordinal, stored in bodies:
        sha256 = hashlib.sha256(stored).digest()
        entries.append(PackEntry(index, ordinal, offset_bytes, len(stored), sha256))
        table.append(_ENTRY.pack(index, ordinal, len(stored), sha256))
        offset_bytes += len(stored)
    header = _HEADER.pack(MAGIC, FORMAT, len(bodies))
    plaintext = b"".join([header, *table, *(each.stored for each in bodies)])
    return BuiltPack(keys.encrypt(name, plaintext), tuple(entries))


def open_pack(keys: KeyRing, name: str, data: bytes) -> list[tuple[PackEntry, bytes]]:
    """Decrypt a whole pack, and return each entry of its table with the verified stored body.

    Raises PackDamagedError, NewerPackError, UnknownKeyError or NewerEncryptionError.
    """
    try:
        plaintext = keys.decrypt(name, data)
    except DecryptionError as error:
        raise PackDamagedError(f"the pack {name} is damaged: {error}") from None
    bodies = []
    for entry in _parse_table(name, plaintext):
        stored = plaintext[entry.offset_bytes : entry.offset_bytes + entry.length_bytes]
        if hashlib.sha256(stored).digest() != entry.sha256:
            raise PackDamagedError(
                f"the pack {name} is damaged: body {entry.log_index}-{entry.ordinal} does not "
                "match its hash"
            )
        bodies.append((entry, stored))
    return bodies


def verify_pack(
    keys: KeyRing, name: str, data: bytes, encryption_header: bytes, entries: Sequence[PackEntry]
) -> None:
    """Check that an object has the given header and yields exactly the given bodies.

    Raises the same errors as `open_pack`.
    """
    found = [entry for entry, _ in open_pack(keys, name, data)]
    if not data.startswith(encryption_header) or found != list(entries):
        raise PackDamagedError(f"the pack {name} differs from what was uploaded")


def _parse_table(name: str, plaintext: bytes) -> list[PackEntry]:
    if len(plaintext) < _HEADER.size or not plaintext.startswith(MAGIC):
        raise PackDamagedError(f"the object {name} is not a pack")
    _, format_version, count = _HEADER.unpack_from(plaintext)
    if format_version != FORMAT:
        raise NewerPackError(f"the pack {name} has the unsupported format {format_version}")
    offset_bytes = _HEADER.size + count * _ENTRY.size
    entries = []
    if offset_bytes <= len(plaintext):
        table = plaintext[_HEADER.size : offset_bytes]
        for index, ordinal, length_bytes, sha256 in _ENTRY.iter_unpack(table):
            entries.append(PackEntry(index, ordinal, offset_bytes, length_bytes, sha256))
            offset_bytes += length_bytes
    if offset_bytes != len(plaintext):
        raise PackDamagedError(f"the pack {name} is damaged: its table does not match its size")
    return entries
