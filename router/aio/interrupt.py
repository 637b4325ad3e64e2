"""A wait that others can end."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Self

from mailraft.wire import errors


class Interrupt(AbstractContextManager["Interrupt"]):
    """Around what a task awaits, which `end` has raise an error instead.

    among: all that wait for the same, each with when it began. loop: the running one, if it is
    known; to look it up takes a system call.

    Does it as asyncio.timeout does, without a timer: one for each call would cost a delivery more
    than its way through the rest of the router.
    """

    __slots__ = ("_among", "_began_s", "_cancelling", "_error", "_loop", "_task")

    def __init__(
        self,
        among: dict[Interrupt, float],
        began_s: float = 0.0,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._among, self._began_s, self._loop = among, began_s, loop
        self._error: errors.MailraftError | None = None  # None: nobody has ended it

    def __enter__(self) -> Self:
        task = asyncio.current_task(self._loop) or asyncio.current_task()
        assert task is not None
        self._task, self._cancelling = task, task.cancelling()
        self._among[self] = self._began_s
        return self

    def end(self, error: errors.MailraftError) -> None:
        """Nobody needs to wait any more. Does nothing once the block is left."""
        if self in self._among and self._error is None:
            self._error = error
            self._task.cancel()

    def __exit__(
        self, kind: type[BaseException] | None, _: object, __: TracebackType | None
    ) -> None:
        """Takes the place of the cancellation that `end` has caused, and of no other."""
        del self._among[self]
        if self._error is not None:
            last = self._task.uncancel() <= self._cancelling
            if last and kind is asyncio.CancelledError:
                raise self._error from None
