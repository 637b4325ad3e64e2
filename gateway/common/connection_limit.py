"""Limits on the number of concurrent connections of one listener."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager


class ConnectionLimit:
    """Counts connections by a key, such as the client address. A maximum of 0 is unlimited.

    `create_error` turns the text of a rejection into the exception of the protocol.
    """

    def __init__(
        self, maximum: int, description: str, create_error: Callable[[str], Exception]
    ) -> None:
        self._maximum, self._description = maximum, description
        self._create_error = create_error
        self._counts: Counter[Hashable] = Counter()

    @contextmanager
    def acquire(self, key: Hashable) -> Iterator[None]:
        """Count one connection until the block ends. Raise an error if the limit is reached."""
        if 0 < self._maximum <= self._counts[key]:
            raise self._create_error(f"Too many {self._description} (maximum {self._maximum})")
        self._counts[key] += 1
        try:
            yield
        finally:
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
