"""The lock of a backup store in a bucket: a lease that is changed only by conditional writes.

Clocks decide only when another process may take over the lease. Safety rests on `renew`, whose
success proves that no other process has held the lease since it was acquired.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from mailraft.cluster.backup.format.store import StoreBusyError
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.errors import ClusterError
from mailraft.objects.s3 import (
    Bucket,
    BucketError,
    BucketUnavailableError,
    ConditionUnsupportedError,
    ObjectChangedError,
    ObjectMissingError,
)

log = logging.getLogger(__name__)

LEASE_NAME = ".lock"
LEASE_S, RENEW_EVERY_S = 120.0, 30.0
# A lease that expires later than this was dated by a wrong clock, and counts as expired.
REMAINING_S_MAX = 300.0
_UNSAFE_HINT = (
    "use a server that supports conditional writes, or a directory; Ceph 16 supports them only in "
    "a bucket without versioning"
)


class UnsafeBucketError(ClusterError):
    """The server does not enforce conditional writes, so the backup store cannot be locked."""

    reason = "BACKUP_STORE_UNSAFE"


class StoreLease:
    """One acquisition of the lease."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._token = secrets.token_hex(16)
        self._etag: str | None = None
        self._mutex = threading.Lock()

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Acquire the lease and renew it in a thread until the block ends.

        Raises StoreBusyError, UnsafeBucketError or BucketError.
        """
        try:
            self._acquire()
            self._check_conditional_writes()
        except ConditionUnsupportedError as error:
            raise UnsafeBucketError(
                f"the backup store cannot be locked, because {error}", _UNSAFE_HINT
            ) from error
        stopped = threading.Event()
        renewer = threading.Thread(target=self._keep_alive, args=(stopped,), daemon=True)
        renewer.start()
        try:
            yield
        finally:
            stopped.set()
            renewer.join()
            # A lease that cannot be released expires.
            with suppress(BucketError, StoreBusyError):
                self._extend(0)

    def renew(self) -> None:
        """Extend the lease. Raises StoreBusyError if another process has taken it over."""
        self._extend(LEASE_S)

    def check_free(self) -> None:
        """Read the lease, and raise StoreBusyError if another process holds it."""
        with suppress(ObjectMissingError):
            current = self._bucket.get(LEASE_NAME)
            _, holder, expires_ms = _parse(current.data)
            if 0 < expires_ms / 1000 - time.time() <= REMAINING_S_MAX:
                raise StoreBusyError(
                    f"another backup or prune is using this backup store ({holder})",
                    "wait until it has finished; if it was killed, its lease expires at "
                    + format_time(expires_ms),
                )
            self._etag = current.etag

    def _acquire(self) -> None:
        self.check_free()
        try:
            self._etag = self._bucket.put_if(LEASE_NAME, self._encode(LEASE_S), self._etag)
        except ObjectChangedError:
            raise StoreBusyError(
                "another backup or prune is using this backup store", "wait until it has finished"
            ) from None

    def _check_conditional_writes(self) -> None:
        """Make one write that must succeed, and two that must fail.

        Some servers reject every If-Match, and others silently ignore the conditions.
        """
        try:
            self.renew()
        except ConditionUnsupportedError:
            # Otherwise the next attempt would report a busy store instead of the cause.
            self._bucket.put(LEASE_NAME, self._encode(0))
            raise
        for header, etag in (("If-None-Match", None), ("If-Match", f'"{"0" * 32}"')):
            with suppress(ObjectChangedError):
                self._bucket.put_if(LEASE_NAME, self._encode(0), etag)
                raise UnsafeBucketError(
                    f"the server of {self._bucket.url} ignores the {header} header of a write, so "
                    "a prune could delete data that a backup needs",
                    _UNSAFE_HINT,
                )

    def _keep_alive(self, stopped: threading.Event) -> None:
        while not stopped.wait(RENEW_EVERY_S):
            try:
                self.renew()
            except (BucketError, StoreBusyError) as error:
                log.warning("could not renew the lease of the backup store: %s", error)
                if not isinstance(error, BucketUnavailableError):
                    return

    def _extend(self, duration_s: float) -> None:
        with self._mutex:
            with suppress(ObjectChangedError):
                self._etag = self._bucket.put_if(LEASE_NAME, self._encode(duration_s), self._etag)
                return
            with suppress(ObjectChangedError, ObjectMissingError):
                # An earlier renewal may have taken effect after it had timed out.
                current = self._bucket.get(LEASE_NAME)
                if _parse(current.data)[0] == self._token:
                    data = self._encode(duration_s)
                    self._etag = self._bucket.put_if(LEASE_NAME, data, current.etag)
                    return
        raise StoreBusyError(
            "the lease of the backup store expired, and another process has taken it over",
            "run the command again",
        )

    def _encode(self, duration_s: float) -> bytes:
        fields = {
            "token": self._token,
            "holder": f"process {os.getpid()} on {socket.gethostname()}",
            "expires_ms": int((time.time() + duration_s) * 1000) if duration_s else 0,
            # An ETag is usually a hash of the content, and must never repeat.
            "nonce": secrets.token_hex(8),
        }
        return json.dumps(fields).encode()


def _parse(data: bytes) -> tuple[str, str, int]:
    """Return the token, the holder and the expiry time. An unreadable lease counts as expired."""
    try:
        fields = json.loads(data)
        return str(fields["token"]), str(fields["holder"]), int(fields["expires_ms"])
    except ValueError, KeyError, TypeError:
        return "", "", 0
