"""Prevents new packs from being written to another bucket, or with another key file, by mistake.

The readiness check shows only that the nodes agree. If all of them were given a wrong URL or key
file, they would split the mail between two buckets or key files, and an operator who corrects the
mistake would probably delete one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from mailraft.node.cold.readiness import RunInThread
from mailraft.node.cold.samples import PackSample, choose_samples, find_pack_problem
from mailraft.node.replica.shard import Replica
from mailraft.objects.encryption import DecryptionError, KeyRing, UnknownKeyError
from mailraft.objects.s3 import Bucket, ObjectMissingError

# One readable pack among this many suffices, so that a few lost packs do not stop the moving.
SAMPLES = 8


class ContinuityCheck:
    """Checks once for each bucket and key that the node's existing packs are readable with them."""

    def __init__(
        self, cluster_id: str, replicas: Callable[[], Iterable[Replica]], run_in_thread: RunInThread
    ) -> None:
        self._cluster_id, self._replicas, self._run_in_thread = cluster_id, replicas, run_in_thread
        self._passed = "", ""

    async def find_problem(self, bucket: Bucket, keys: KeyRing) -> str:
        """Return why no pack may be written, or "". Raises BucketError."""
        if self._passed == (bucket.url, keys.current.id):
            return ""
        samples = choose_samples(self._replicas(), SAMPLES)
        if samples and (
            cause := await self._run_in_thread(lambda: self._read(bucket, keys, samples))
        ):
            return f"no packs are written while the existing ones cannot be read: {cause}"
        self._passed = bucket.url, keys.current.id
        return ""

    def _read(self, bucket: Bucket, keys: KeyRing, samples: Sequence[PackSample]) -> str:
        problems = []
        for each in samples:
            problems.append((each.record.name, find_pack_problem(bucket, keys, each.record)))
            if not problems[-1][1]:
                return ""
        with suppress(ObjectMissingError, UnknownKeyError, DecryptionError):
            name = _get_marker_name(self._cluster_id)
            keys.decrypt(name, bucket.get(name).data)
            return ""
        return min(problems)[1]


def accept_bucket(cluster_id: str, bucket: Bucket, keys: KeyRing) -> None:
    """Record that an operator wants this bucket and key to be used although packs are lost.

    This function blocks. Raises BucketError.
    """
    name = _get_marker_name(cluster_id)
    bucket.put(name, keys.encrypt(name, b""))


def _get_marker_name(cluster_id: str) -> str:
    return f"{cluster_id}/accepted"
