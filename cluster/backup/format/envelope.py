"""The envelope of every backup file: a header line with the file's kind and SHA-256 checksum."""

from __future__ import annotations

import enum
import hashlib

from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.objects import encryption

FORMAT = 1
# Manifests and segments that involve a split have this format. Earlier releases must reject them,
# because they would restore foreign rows and omit the children.
SPLIT_FORMAT = 2
_MAGIC = b"mailraft-backup"
_HEADER_MAX_BYTES = 256


class BackupFileKind(enum.StrEnum):
    """The kind of content in a backup file."""

    MANIFEST = "manifest"
    STATE = "state"
    BODIES = "bodies"
    SEGMENT = "segment"
    HEAD = "head"
    CATALOG = "catalog"
    OWNER = "owner"
    SCRUB = "scrub"
    MARK = "mark"
    REPLACEMENT = "replacement"


class DamagedBackupError(ClusterError):
    """A backup file is damaged or missing."""

    reason = "BACKUP_DAMAGED"


class NewerBackupError(ClusterError):
    """A backup file was written in the format of a later release."""

    reason = "BACKUP_TOO_NEW"


class BackupKeyError(ClusterError):
    """The key of an encrypted backup store is missing or wrong. The backups may be intact."""

    exit_code = ExitCode.USAGE
    reason = "BACKUP_KEY"

    @classmethod
    def for_missing_key(cls, subject: str) -> BackupKeyError:
        return cls(
            f"{subject} is encrypted, but no key was given",
            "specify its key file with --key-file or MAILRAFT_BACKUP_KEY_FILE",
        )


def seal(kind: BackupFileKind, data: bytes, *, has_splits: bool = False) -> bytes:
    """Return `data` with the header line that identifies and checksums it."""
    return _build_header(kind, data, SPLIT_FORMAT if has_splits else FORMAT) + data


def unseal(kind: BackupFileKind, name: str, sealed: bytes) -> bytes:
    """Verify a backup file's header and return its contents.

    Raises DamagedBackupError, NewerBackupError, or BackupKeyError if the file is encrypted.
    """
    end = sealed.find(b"\n", 0, _HEADER_MAX_BYTES) + 1
    data = sealed[end:]
    if end and any(
        sealed[:end] == _build_header(kind, data, each) for each in (FORMAT, SPLIT_FORMAT)
    ):
        return data
    if sealed.startswith(encryption.MAGIC):
        raise BackupKeyError.for_missing_key(name)
    words = sealed[:end].split()
    format_version = words[1].decode("ascii", "replace") if len(words) == 4 else ""
    if (
        words[:1] == [_MAGIC]
        and format_version.isdecimal()
        and SPLIT_FORMAT < int(format_version) < 100
    ):
        raise NewerBackupError(
            f"{name} has format {format_version}, but this release supports only formats "
            f"up to {SPLIT_FORMAT}",
            "use the release that created it",
        )
    raise DamagedBackupError(
        f"{name} is damaged", "restore the file from a copy of the backup store"
    )


def _build_header(kind: BackupFileKind, data: bytes, format_version: int) -> bytes:
    digest = hashlib.sha256(data).hexdigest()
    return b"%s %d %s %s\n" % (_MAGIC, format_version, kind.value.encode(), digest.encode())
