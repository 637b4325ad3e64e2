"""Limits on the number of concurrent IMAP connections of one gateway."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

from mailraft.gateway.imap.errors import NoError


class ImapConnectionLimit:
    """Counts connections by a key, such as the client address. A maximum of 0 is unlimited."""

    def __init__(self, maximum: int, description: str) -> None:
        self._maximum, self._description = maximum, description
        self._counts: Counter[Hashable] = Counter()

    @contextmanager
    def acquire(self, key: Hashable) -> Iterator[None]:
        """Count one connection until the block ends. Raise NoError if the limit is reached."""
        if 0 < self._maximum <= self._counts[key]:
            raise NoError(f"Too many {self._description} (maximum {self._maximum})", "LIMIT")
        self._counts[key] += 1
        try:
            yield
        finally:
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
