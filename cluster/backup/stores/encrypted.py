"""A backup store that encrypts every file of another store.

The hash of a chunk appears only in the encrypted manifest, whose field `file` names the chunk's
file. The file `encryption` marks the store, so that a writer without the key is refused even if it
reads no other file. Readers do not depend on that marker. The header of a file has the key's
fingerprint and a checksum, so a wrong key is distinguished from damage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.envelope import (
    BackupKeyError,
    DamagedBackupError,
    NewerBackupError,
)
from mailraft.cluster.backup.format.store import (
    ENCRYPTION_MARKER,
    BackupReservation,
    BackupStore,
    NotStoredError,
)
from mailraft.cluster.backup.stores.key_file import load_keys, remove_key
from mailraft.cluster.errors import ClusterError
from mailraft.objects import encryption

_MARKER_CONTENT = b"This backup store is encrypted.\n"


class KeyInUseError(ClusterError):
    """A key cannot be retired, because the backup store still needs it."""

    reason = "BACKUP_KEY_IN_USE"


class EncryptedStore:
    """A BackupStore whose files are encrypted and bound to their names."""

    # A name that is a hash of the plaintext would let anyone confirm a guess of the contents.
    is_content_addressed = False

    def __init__(self, store: BackupStore, key_file: Path) -> None:
        """Read the key file. Raises BackupKeyError."""
        self._store, self._key_file = store, key_file
        self._keys = load_keys(key_file, encryption.PURPOSE_BACKUPS)
        self.is_remote = store.is_remote

    def put(self, name: str, data: bytes) -> None:
        self._store.put(name, self._keys.encrypt(name, data))

    def update(self, name: str, change: Callable[[bytes], bytes]) -> None:
        def change_encrypted(data: bytes) -> bytes:
            return self._keys.encrypt(name, change(self._decrypt(name, data)))

        self._store.update(name, change_encrypted)

    def get(self, name: str, size_bytes: int | None = None) -> bytes:
        return self._decrypt(name, self._store.get(name))[:size_bytes]

    def _decrypt(self, name: str, data: bytes) -> bytes:
        with self._translate_errors(name):
            try:
                return self._keys.decrypt(name, data)
            except encryption.UnknownKeyError:
                # Another process may be using a key that was added after this one had started.
                return load_keys(self._key_file).decrypt(name, data)

    def has(self, name: str) -> bool:
        return self._store.has(name)

    def has_current_key(self, name: str) -> bool:
        return self._read_key_id(name) == self._keys.current.id

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        return self._store.list(prefix)

    def delete(self, *names: str) -> None:
        self._store.delete(*names)

    @contextmanager
    def lock(self, *, dry_run: bool = False) -> Iterator[None]:
        with self._store.lock(dry_run=dry_run):
            # A running `backup stream` adopts a rotated key with its next base backup.
            self._keys = load_keys(self._key_file, encryption.PURPOSE_BACKUPS)
            self.check_keys()
            yield

    def update_marker(self) -> None:
        """Write the marker with the current key, so that a writer without that key is refused.

        The caller must hold the lock.
        """
        if not self._has_intact_marker() or not self.has_current_key(ENCRYPTION_MARKER):
            self.put(ENCRYPTION_MARKER, _MARKER_CONTENT)

    def confirm_lock(self) -> None:
        self._store.confirm_lock()

    @contextmanager
    def reserve(self, reservation: BackupReservation) -> Iterator[None]:
        self.update_marker()
        with self._store.reserve(reservation):
            yield

    def collect_reservations(self, *, dry_run: bool = False) -> Sequence[BackupReservation]:
        return self._store.collect_reservations(dry_run=dry_run)

    def check_keys(self) -> None:
        """Raise BackupKeyError unless the store is empty or was last written with these keys."""
        if self._has_intact_marker():
            return
        if (name := find_sample_file(self._store)) is not None:
            if not is_encrypted_file(self._store, name):
                raise BackupKeyError(
                    "a key file was given, but the backup store is not encrypted",
                    "omit --key-file to use this store; encrypted backups need a new, empty store",
                )
            self.get(name)

    def _has_intact_marker(self) -> bool:
        """Return False if the marker is missing or damaged. Raises BackupKeyError."""
        try:
            self.get(ENCRYPTION_MARKER)
        except DamagedBackupError, NotStoredError:
            return False
        return True

    def retire_key(self, key_id: str, *, dry_run: bool = False) -> None:
        """Remove a key from the key file if no file of the store is encrypted with it.

        Raises BackupKeyError, KeyInUseError or StoreBusyError.
        """
        if not self.has(ENCRYPTION_MARKER):
            # A mistyped --store must not make the key appear unused.
            raise BackupKeyError("this is not an encrypted backup store", "check --store")
        with self.lock(dry_run=dry_run):
            if key_id not in [each.id for each in self._keys.keys]:
                raise BackupKeyError(
                    f"{self._key_file} has no key {key_id}", "see: mailraft backup list-keys"
                )
            if key_id == self._keys.current.id:
                raise KeyInUseError(
                    f"{key_id} is the current key", "first run: mailraft backup rotate-key"
                )
            if unfinished := self.collect_reservations(dry_run=dry_run):
                raise KeyInUseError(
                    f"the unfinished backup {unfinished[0].name} may still use the key {key_id}",
                    "retire the key when that backup is complete, or is seven days old",
                )
            # Manifests and segments sort last, and are the more helpful files to name.
            names = [name for name, _ in self.list("") if name != ENCRYPTION_MARKER][::-1]
            with closing(read_ahead(self, self._read_key_id, names)) as key_ids:
                for name, used in zip(names, key_ids, strict=True):
                    if used == key_id:
                        raise KeyInUseError(
                            f"{name} is still encrypted with the key {key_id}",
                            "take a new backup, and prune those from before the rotation",
                        )
            if not dry_run:
                self.confirm_lock()
                self.update_marker()
                remove_key(self._key_file, key_id)

    def _read_key_id(self, name: str) -> str:
        with self._translate_errors(name):
            return encryption.read_key_id(self._store.get(name, encryption.HEADER_BYTES))

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except encryption.UnknownKeyError as error:
            subject = "the backup store" if name == ENCRYPTION_MARKER else name
            raise BackupKeyError(
                f"{subject} is encrypted with the key {error.key_id}, which is not in "
                f"{self._key_file}",
                "specify the latest key file of this backup store with --key-file",
            ) from None
        except encryption.NewerEncryptionError as error:
            raise NewerBackupError(
                f"{name} cannot be read: {error}", "use the release that created it"
            ) from None
        except encryption.DecryptionError as error:
            hint = "restore the file from a copy of the backup store"
            if name == ENCRYPTION_MARKER:
                hint = "the next backup replaces this file"
            raise DamagedBackupError(f"{name} is damaged: {error}", hint) from None


def find_sample_file(store: BackupStore) -> str | None:
    """Return a file that shows whether a store without the marker is encrypted, if it has one."""
    files = (each for prefix in ("clusters/", "chunks/") for each in store.list(prefix))
    return next((name for name, size_bytes in files if size_bytes), None)


def is_encrypted_file(store: BackupStore, name: str) -> bool:
    return store.get(name, len(encryption.MAGIC)) == encryption.MAGIC
