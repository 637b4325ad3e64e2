"""A bucket whose requests fail as those of a real object store do, driven by a seed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from tests.support.memory_bucket import MemoryBucket

from mailraft.node.mailstore.cold import names
from mailraft.objects.s3 import BucketError, BucketUnavailableError, StoredObject

TIMEOUT: Final = "time-outs"
LOST_RESPONSE: Final = "lost responses"
DELAYED: Final = "delayed writes"
# The client's retry succeeds while its first attempt is still in the network.
DUPLICATED: Final = "duplicated writes"
DROPPED_UPLOAD: Final = "acknowledged uploads that were not stored"
CORRUPT_UPLOAD: Final = "corrupt uploads"
CORRUPT_RESPONSE: Final = "corrupt responses"

_WRITE_FAULTS = (TIMEOUT, LOST_RESPONSE, DELAYED, DELAYED, DUPLICATED)
_UPLOAD_FAULTS = (*_WRITE_FAULTS, DROPPED_UPLOAD, CORRUPT_UPLOAD)
_READ_FAULTS = (TIMEOUT, CORRUPT_RESPONSE)


class FaultyBucket:
    """A Bucket in which the share `fault_rate` of the requests fails.

    A write that is delayed or duplicated waits in `in_flight` until the simulation delivers it.
    """

    url = "s3://simulated"

    def __init__(self, rng: Random, counts: Counter[str]) -> None:
        self.rng, self._counts = rng, counts
        self.objects: dict[str, bytes] = {}
        self.fault_rate = 0.0
        self.is_down = self.drops_next_upload = False
        self.in_flight: list[Callable[[], object]] = []
        self.faults = 0  # The number of requests so far that did not behave correctly.
        # The objects that a duplicate of a successful upload has created again after their
        # deletion. The collector does not scan for them (docs/design/buckets.md).
        self.recreated: set[str] = set()
        # This is called with the name of each object in a delete request.
        self.on_delete: Callable[[str], None] = lambda _: None
        self._server = MemoryBucket(self.objects)

    def get(self, name: str, size_bytes: int | None = None) -> StoredObject:
        fault = self._draw_fault(_READ_FAULTS)
        stored = self._server.get(name, size_bytes)
        return StoredObject(self.corrupt(stored.data), stored.etag) if fault else stored

    def get_range(self, name: str, start_bytes: int, end_bytes: int) -> bytes:
        fault = self._draw_fault(_READ_FAULTS)
        data = self._server.get_range(name, start_bytes, end_bytes)
        self._counts["ranged reads"] += 1
        return self.corrupt(data) if fault else data

    def list(self, directory: str) -> Sequence[tuple[str, int]]:
        self._draw_fault((TIMEOUT,))
        return self._server.list(directory)

    def put(self, name: str, data: bytes) -> None:
        self._upload(name, data, partial(self._server.put, name))

    def put_if(self, name: str, data: bytes, etag: str | None) -> str:
        return (
            self._upload(name, data, partial(self._server.put_if, name, etag=etag)) or '"unknown"'
        )

    def delete(self, object_names: Sequence[str]) -> None:
        # Each object is deleted separately, so a request may fail after a part of its work.
        for name in object_names:
            self.on_delete(name)
        for name in object_names:
            self._write(self._draw_fault(_WRITE_FAULTS), partial(self._server.delete, [name]))

    def deliver_late_writes(self, share: float = 1.0) -> int:
        """Let a share of the writes in flight take effect in random order; return their number."""
        writes, self.in_flight = self.in_flight, []
        self.rng.shuffle(writes)
        for write in writes:
            if self.rng.random() >= share:
                self.in_flight.append(write)
                continue
            self._counts["writes that took effect late"] += 1
            with suppress(BucketError):
                write()
        return len(writes) - len(self.in_flight)

    def corrupt(self, data: bytes) -> bytes:
        """Return the data with one bit flipped, or truncated."""
        share, truncates = self.rng.random(), self.rng.random() < 0.2
        at = int(share * len(data))
        if truncates or not data:
            return data[:at]
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

    def _upload[T](self, name: str, data: bytes, store: Callable[[bytes], T]) -> T | None:
        fault = self._draw_fault(_UPLOAD_FAULTS)
        if fault == DROPPED_UPLOAD:
            return None
        if fault == DUPLICATED:
            self.in_flight.append(partial(self._repeat_upload, name, partial(store, data)))
            return store(data)
        received = self.corrupt(data) if fault == CORRUPT_UPLOAD else data
        return self._write(fault, partial(store, received))

    def _repeat_upload(self, name: str, upload: Callable[[], object]) -> None:
        if name not in self.objects and names.parse_pack_name(name) is not None:
            self._counts["duplicate uploads that recreated a pack"] += 1
            self.recreated.add(name)
        upload()

    def _write[T](self, fault: str, write: Callable[[], T]) -> T:
        if fault in (DELAYED, DUPLICATED):
            self.in_flight.append(write)
        if fault != DELAYED:
            response = write()
            if fault != LOST_RESPONSE:
                return response
        raise BucketUnavailableError(f"{self.url}: no response was received")

    def _draw_fault(self, possible: Sequence[str]) -> str:
        """Return the fault of a request or "", or raise the error of one that has no effect."""
        self._counts["bucket requests"] += 1
        if self.is_down:
            fault = "requests during an outage"
        elif self.drops_next_upload and DROPPED_UPLOAD in possible:
            fault, self.drops_next_upload = DROPPED_UPLOAD, False
        elif self.fault_rate and self.rng.random() < self.fault_rate:
            fault = self.rng.choice(possible)
        else:
            return ""
        self.faults += 1
        self._counts[fault] += 1
        if self.is_down or fault == TIMEOUT:
            raise BucketUnavailableError(f"{self.url}: the request timed out")
        return fault
