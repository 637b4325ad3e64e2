"""Reads a range of an encrypted pack with one request."""

from __future__ import annotations

from typing import NamedTuple

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.cold import rows
from mailraft.objects.encryption import DecryptionError, KeyRing, locate_segments
from mailraft.objects.s3 import Bucket


class PackObject(NamedTuple):
    """The facts about a pack that are needed to read a part of it."""

    name: str  # The name of the object in the bucket, which the encryption authenticates.
    header: bytes  # The encryption header.
    size_bytes: int  # The size of the encrypted object.


def find_pack(view: View, pack: bytes) -> PackObject:
    """Return the object of a pack in which the view locates a cold body."""
    record = rows.read_pack(view, pack)
    assert record is not None, f"pack {pack.hex()} has cold bodies but no record"
    return PackObject(record.name, record.encryption_header, record.size_bytes)


def read_segments(
    bucket: Bucket, keys: KeyRing, pack: PackObject, offset: int, length: int
) -> bytes:
    """Return the plaintext of the whole segments that hold a range.

    This blocks, and uses no cache. Raises BucketError, ObjectMissingError, UnknownKeyError, or
    DecryptionError for a damaged pack.
    """
    keys.find(pack.header)  # A missing key should not cost a request.
    start, end = locate_segments(pack.size_bytes, offset, length)
    data = bucket.get_range(pack.name, start, end)
    if len(data) != end - start:
        raise DecryptionError("it is truncated")
    return keys.decrypt_segments(pack.name, pack.header, pack.size_bytes, start, data)
