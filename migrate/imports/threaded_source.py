"""Reads the source of an import in a thread, because reading may block the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator

from mailraft.common.concurrency import wait_shielded
from mailraft.migrate.sources.source import ImportSource, SourceItem


class ThreadedSource:
    """A source whose iteration ends early when the import is cancelled."""

    def __init__(self, source: ImportSource) -> None:
        self._source = source
        self._interrupted = threading.Event()

    def __iter__(self) -> Iterator[SourceItem]:
        for item in self._source:
            if self._interrupted.is_set():
                return
            yield item

    async def run[T](self, read: Callable[[], T]) -> T:
        """Call a function that reads the source in a thread, and return its result."""
        reading = asyncio.ensure_future(asyncio.to_thread(read))
        try:
            return await wait_shielded(reading)
        except asyncio.CancelledError:  # The state must stay open until the thread ends.
            self._interrupted.set()
            await asyncio.gather(reading, return_exceptions=True)
            raise
