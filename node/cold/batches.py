"""Splits the bodies of a pack into pieces of bounded work."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator


def split_batches[T](
    items: Iterable[T], measure_bytes: Callable[[T], int], items_max: int, bytes_max: int
) -> Iterator[list[T]]:
    """Yield the items in lists within both limits. An item above `bytes_max` is yielded alone."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        size_bytes = measure_bytes(item)
        if batch and (len(batch) == items_max or batch_bytes + size_bytes > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size_bytes
    if batch:
        yield batch
