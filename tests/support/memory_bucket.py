"""A bucket in memory, whose clients can be suspended before any request."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence

from mailraft.objects.s3 import ObjectChangedError, ObjectMissingError, StoredObject


class MemoryBucket:
    """One client of the given objects. `before_request` may change them, or raise an error."""

    url = "s3://memory"

    def __init__(
        self, objects: dict[str, bytes], before_request: Callable[[str], None] = lambda _: None
    ) -> None:
        self.objects, self._before_request = objects, before_request

    def get(self, name: str, size_bytes: int | None = None) -> StoredObject:
        self._before_request(f"get {name}")
        if name not in self.objects:
            raise ObjectMissingError(name)
        return StoredObject(self.objects[name][:size_bytes], compute_etag(self.objects[name]))

    def get_range(self, name: str, start: int, end: int) -> bytes:
        self._before_request(f"get_range {name}")
        if name not in self.objects:
            raise ObjectMissingError(name)
        return self.objects[name][start:end]

    def put(self, name: str, data: bytes) -> None:
        self._before_request(f"put {name}")
        self.objects[name] = data

    def put_if(self, name: str, data: bytes, etag: str | None) -> str:
        self._before_request(f"put_if {name}")
        if not self.matches(name, etag):
            raise ObjectChangedError(name)
        self.objects[name] = data
        return compute_etag(data)

    def matches(self, name: str, etag: str | None) -> bool:
        return etag == (compute_etag(self.objects[name]) if name in self.objects else None)

    def list(self, directory: str) -> Sequence[tuple[str, int]]:
        self._before_request(f"list {directory}")
        prefix = f"{directory}/" if directory else ""
        return sorted((k, len(v)) for k, v in self.objects.items() if k.startswith(prefix))

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._before_request(f"delete {name}")
            self.objects.pop(name, None)


def compute_etag(data: bytes) -> str:
    """Return an ETag that, as in S3, depends only on the content."""
    return f'"{hashlib.sha256(data).hexdigest()[:32]}"'
