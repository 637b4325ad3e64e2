"""The envelope of every backup file: a header line with the file's kind and SHA-256 checksum."""

from __future__ import annotations

import enum
import hashlib

from mailraft.cluster.errors import ClusterError

FORMAT = 1
_MAGIC = b"mailraft-backup"
_HEAD_MAX = 256


class Kind(enum.StrEnum):
    """The kind of content in a backup file."""

    MANIFEST = "manifest"
    STATE = "state"
    BODIES = "bodies"
    SEGMENT = "segment"
    HEAD = "head"


class DamagedBackupError(ClusterError):
    """A backup file is damaged or missing."""

    reason = "BACKUP_DAMAGED"


class NewerBackupError(ClusterError):
    """A backup file was written in the format of a later release."""

    reason = "BACKUP_TOO_NEW"


def seal(kind: Kind, data: bytes) -> bytes:
    """Return `data` with the header line that identifies and checksums it."""
    return _line(kind, data) + data


def unseal(kind: Kind, name: str, sealed: bytes) -> bytes:
    """Verify a backup file's header and return its contents.

    Raises DamagedBackupError or NewerBackupError.
    """
    end = sealed.find(b"\n", 0, _HEAD_MAX) + 1
    data = sealed[end:]
    if end and sealed[:end] == _line(kind, data):
        return data
    words = sealed[:end].split()
    form = words[1].decode("ascii", "replace") if len(words) == 4 else ""
    if words[:1] == [_MAGIC] and form.isdecimal() and FORMAT < int(form) < 100:
        raise NewerBackupError(
            f"{name} has format {form}, but this release supports only format {FORMAT}",
            "use the release that created it",
        )
    raise DamagedBackupError(f"{name} is damaged", "restore it from a copy of the store")


def _line(kind: Kind, data: bytes) -> bytes:
    digest = hashlib.sha256(data).hexdigest()
    return b"%s %d %s %s\n" % (_MAGIC, FORMAT, kind.value.encode(), digest.encode())
