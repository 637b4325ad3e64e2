"""A backup store in an S3 bucket. docs/design/buckets.md explains why it is safe.

A backup first writes a placeholder under the name of its manifest. Until the manifest replaces it,
the placeholder protects the backup's chunks from a prune, whether or not the lease has expired.

These rules keep a backup safe from a concurrent prune:

- A backup first writes a placeholder under its manifest's name. A prune keeps the parent and the
  chunks of every placeholder. Failure prevented: A prune deletes what a suspended backup has
  uploaded or reuses.
- A backup renews the lease after it has written the placeholder. The renewal fails if another
  process has held the lease. Failure prevented: The parent was pruned before the placeholder
  existed.
- The manifest replaces the placeholder by a conditional write. So does a prune that cancels a
  placeholder after seven days, and only one of them can succeed. Failure prevented: A backup
  completes after its chunks were deleted.
- A prune renews the lease after it has planned its deletions. Failure prevented: The plan includes
  the chunks of a backup that began in the meantime.
- A chunk has a random name that is never used again. A backup reuses only the chunks of its parent,
  the newest backup, which every prune keeps. Failure prevented: A delayed deletion removes a chunk
  that a later backup has reused.
- Each holder of the lease makes two conditional writes that must fail. Failure prevented: The
  server ignores the conditions.

Each conditional write has unique contents. If its response is lost and the retry fails, the writer
reads the object to learn whether the first attempt succeeded. All other requests are idempotent.

A backup makes one request for each of its chunks, two for each kept backup, and about 15 others. A
write to the log archive takes up to four. In a versioned bucket, Ceph 16 ignores If-None-Match and
rejects every If-Match, so such a store is refused.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import is_manifest_name
from mailraft.cluster.backup.format.store import (
    BackupReservation,
    NoStoreError,
    NotStoredError,
    StoreBusyError,
    StoreUnavailableError,
)
from mailraft.cluster.backup.stores.lease import LEASE_NAME, StoreLease
from mailraft.cluster.errors import ClusterError
from mailraft.objects import s3 as object_storage
from mailraft.objects.s3 import Bucket, BucketError, ObjectChangedError, ObjectMissingError

# After this time, a prune cancels an unfinished backup and deletes its chunks.
ABANDONED_AFTER_S = 7 * 24 * 3600
_PLACEHOLDER = re.compile(rb"mailraft-pending 1 (\d{15}) ([0-9a-f]{16})\n")


def _encode_placeholder(began_ms: int, parent_tag: str) -> bytes:
    return b"mailraft-pending 1 %015d %s\n" % (began_ms, parent_tag.encode())


_CANCELLED = _encode_placeholder(0, "0" * 16)
# A manifest is always larger, so a listing identifies the placeholders.
_PLACEHOLDER_BYTES = len(_CANCELLED)


class StoreAccessError(ClusterError):
    """The object storage server rejected a request."""

    reason = "BACKUP_STORE_REJECTED"


class BucketStore:
    """A BackupStore below a prefix of a bucket."""

    is_remote = True
    # The name of a chunk is never used twice, so a delayed deletion cannot hit a new backup.
    is_content_addressed = False

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._lease: StoreLease | None = None
        self._placeholder_etags: dict[str, str] = {}

    def put(self, name: str, data: bytes) -> None:
        with _translate_errors():
            if name not in self._placeholder_etags:
                self._bucket.put(name, data)
                return
            try:
                self._bucket.put_if(name, data, self._placeholder_etags[name])
            except ObjectChangedError:
                raise StoreBusyError(
                    "a prune has cancelled this backup, because it was suspended for too long",
                    "take a new backup",
                ) from None
            del self._placeholder_etags[name]

    def update(self, name: str, change: Callable[[bytes], bytes]) -> None:
        with _translate_errors():
            try:
                current = self._bucket.get(name)
            except ObjectMissingError:
                raise NotStoredError.for_file(name) from None
            data = change(current.data)
            self.confirm_lock()
            try:
                self._bucket.put_if(name, data, current.etag)
            except ObjectChangedError:
                raise StoreBusyError.for_changed_file(name) from None

    def get(self, name: str, size_bytes: int | None = None) -> bytes:
        with _translate_errors():
            try:
                return self._bucket.get(name, size_bytes).data
            except ObjectMissingError:
                raise NotStoredError.for_file(name) from None

    def has(self, name: str) -> bool:
        # The response to HEAD would not distinguish a missing object from a missing bucket.
        with suppress(NotStoredError):
            self.get(name)
            return True
        return False

    def has_current_key(self, name: str) -> bool:
        return True

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        with _translate_errors():
            objects = self._bucket.list(prefix.rpartition("/")[0])
        for name, size_bytes in objects:
            is_internal = name == LEASE_NAME or _is_placeholder(name, size_bytes)
            if name.startswith(prefix) and not is_internal:
                yield name, size_bytes

    def delete(self, *names: str) -> None:
        with _translate_errors():
            self._bucket.delete(names)

    @contextmanager
    def lock(self, *, dry_run: bool = False) -> Iterator[None]:
        lease = StoreLease(self._bucket)
        if dry_run:
            with _translate_errors():
                lease.check_free()
            yield
            return
        with _translate_errors(), lease.hold():
            self._lease = lease
            try:
                yield
            finally:
                self._lease = None

    def confirm_lock(self) -> None:
        assert self._lease is not None, "the caller holds the lock"
        with _translate_errors():
            self._lease.renew()

    @contextmanager
    def reserve(self, reservation: BackupReservation) -> Iterator[None]:
        name = reservation.name
        placeholder = _encode_placeholder(time.time_ns() // 1_000_000, reservation.parent_tag)
        with _translate_errors():
            self._placeholder_etags[name] = self._bucket.put_if(name, placeholder, None)
        try:
            # A prune that ran before the placeholder existed may have deleted the parent.
            self.confirm_lock()
            yield
        finally:
            if (etag := self._placeholder_etags.pop(name, None)) is not None:
                with suppress(BucketError):
                    self._cancel(name, etag)

    def collect_reservations(self, *, dry_run: bool = False) -> Sequence[BackupReservation]:
        reservations = list[BackupReservation]()
        with _translate_errors():
            for name, size_bytes in self._bucket.list("clusters"):
                if _is_placeholder(name, size_bytes):
                    with suppress(ObjectMissingError):
                        reservations += self._examine_placeholder(name, dry_run=dry_run)
        return reservations

    def _examine_placeholder(self, name: str, *, dry_run: bool) -> Sequence[BackupReservation]:
        """Return the reservation, or nothing if its backup is complete or has been cancelled."""
        current = self._bucket.get(name)
        if len(current.data) != _PLACEHOLDER_BYTES:
            return ()
        match = _PLACEHOLDER.fullmatch(current.data)
        if match is None:
            raise DamagedBackupError(f"{name} is damaged", "delete the file or restore a copy")
        # A placeholder from a clock that was ahead must not stay until that date.
        if abs(time.time() - int(match[1]) / 1000) < ABANDONED_AFTER_S:
            return (BackupReservation(name, match[2].decode()),)
        if not dry_run:
            self._cancel(name, current.etag)
        return ()

    def _cancel(self, name: str, etag: str) -> None:
        """Remove a placeholder, unless the manifest replaces it first."""
        with suppress(ObjectChangedError):
            self._bucket.put_if(name, _CANCELLED, etag)
            self._bucket.delete([name])


def _is_placeholder(name: str, size_bytes: int) -> bool:
    return size_bytes == _PLACEHOLDER_BYTES and is_manifest_name(name)


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except object_storage.BucketUnavailableError as error:
        raise StoreUnavailableError(
            f"the backup store is unavailable: {error}",
            "check the server and AWS_ENDPOINT_URL, and run the command again",
        ) from error
    except object_storage.BucketMissingError as error:
        raise NoStoreError(str(error), "create the bucket, or correct --store") from error
    except object_storage.BucketDeniedError as error:
        raise StoreAccessError(
            f"access to the backup store was denied: {error}",
            "check the AWS credentials and their permissions (docs/backup.md)",
        ) from error
    except BucketError as error:
        raise StoreAccessError(f"the backup store rejected a request: {error}") from error
