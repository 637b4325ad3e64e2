"""The thread that flushes. An executor would do, but costs locks and two futures for each call."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue


class DiskThread:
    """Calls `sync` once for each flush(), in order. Each caller waits for its own."""

    def __init__(self, sync: Callable[[], int]) -> None:
        self._asked: SimpleQueue[asyncio.Future[int] | None] = SimpleQueue()
        self._closed = False
        self._thread = threading.Thread(target=self._run, args=(sync,), name="disk", daemon=True)
        self._thread.start()

    def flush(self) -> asyncio.Future[int]:
        """The result of a sync that begins after this call, or what it raised."""
        if self._closed:
            raise RuntimeError("the disk thread has ended")
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._asked.put(done)
        return done

    def close(self) -> None:
        """Waits for the flushes that were asked for."""
        self._closed = True
        self._asked.put(None)
        self._thread.join()

    def _run(self, sync: Callable[[], int]) -> None:
        while (done := self._asked.get()) is not None:
            outcome: int | BaseException
            try:
                outcome = sync()
            except BaseException as error:  # noqa: BLE001 - raised to the caller
                outcome = error
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                done.get_loop().call_soon_threadsafe(_answer, done, outcome)


def _answer(done: asyncio.Future[int], outcome: int | BaseException) -> None:
    if done.cancelled():
        return
    if isinstance(outcome, BaseException):
        done.set_exception(outcome)
    else:
        done.set_result(outcome)
