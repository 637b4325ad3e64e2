"""Reads, creates and changes the file that holds the keys of a backup store or of cold storage."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

from mailraft.cluster.backup.format.envelope import BackupKeyError
from mailraft.common import file_status, private_files
from mailraft.objects.encryption import EncryptionKey, KeyPurposeError, KeyRing

_SIZE_BYTES_MAX = 1 << 20


def load_keys(path: Path, purpose: str = "") -> KeyRing:
    """Read a key file, which must suit `purpose` if that is given. Raises BackupKeyError."""
    try:
        with path.open("rb") as file:
            return KeyRing.parse(file.read(_SIZE_BYTES_MAX), purpose)
    except OSError as error:
        raise BackupKeyError(
            f"cannot read the key file {path}: {error.strerror}", "check --key-file"
        ) from None
    except KeyPurposeError as error:
        raise BackupKeyError(
            f"cannot use the key file {path}: {error}",
            "to create a separate one, run: mailraft backup create-key",
        ) from None
    except ValueError as error:
        raise BackupKeyError(
            f"{path} is not a valid key file: {error}", "use your copy of the key file"
        ) from None


def check_absent(path: Path) -> None:
    """Raise BackupKeyError if the key file exists."""
    if file_status.exists(path):
        raise BackupKeyError(
            f"{path} exists already", "to add a key to it, run: mailraft backup rotate-key"
        )


def create_key_file(path: Path, purpose: str = "") -> KeyRing:
    """Create a key file with one new key. Raises FileExistsError if the file exists."""
    keys = KeyRing((EncryptionKey.generate(),), purpose)
    with open(path, "xb", opener=private_files.opener) as file:
        file.write(keys.encode())
        file.flush()
        os.fsync(file.fileno())
    private_files.sync_directory(path.parent)
    return keys


def add_key(path: Path) -> KeyRing:
    """Add a new key, which becomes the current one. Raises BackupKeyError."""
    return _update(path, lambda keys: (*keys.keys, EncryptionKey.generate()))


def remove_key(path: Path, key_id: str) -> KeyRing:
    """Remove a key that no file needs. Raises BackupKeyError."""
    return _update(path, lambda keys: tuple(each for each in keys.keys if each.id != key_id))


def _update(path: Path, change: Callable[[KeyRing], tuple[EncryptionKey, ...]]) -> KeyRing:
    path = path.resolve()
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        # Concurrent updates could otherwise drop a key that has already been used.
        fcntl.flock(directory, fcntl.LOCK_EX)
        stored = load_keys(path)
        keys = KeyRing(change(stored), stored.purpose)
        # The backup service must still be able to read the file after root has changed it.
        private_files.replace(path, keys.encode(), keep_permissions=True)
    finally:
        os.close(directory)
    return keys
