"""A context manager that lets one task interrupt another task's wait with an error."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Self

from mailraft.wire import errors


class InterruptibleWait(AbstractContextManager["InterruptibleWait"]):
    """A context in which the current task can be interrupted with an error by a call to
    `interrupt`.

    It cancels the task as asyncio.timeout does, but it needs no timer. A timer per call would cost
    more than all other routing work for a delivery.

    Args:
        registry: The dictionary that lists this context, with `started_s`, while it is entered.
        started_s: The time at which the wait began.
        loop: The running event loop, if known. Passing it saves a system call.
    """

    __slots__ = ("_cancelling", "_error", "_loop", "_registry", "_started_s", "_task")

    def __init__(
        self,
        registry: dict[InterruptibleWait, float],
        started_s: float = 0.0,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._registry, self._started_s, self._loop = registry, started_s, loop
        # This is None until the wait is interrupted.
        self._error: errors.MailraftError | None = None

    def __enter__(self) -> Self:
        task = asyncio.current_task(self._loop) or asyncio.current_task()
        assert task is not None
        self._task, self._cancelling = task, task.cancelling()
        self._registry[self] = self._started_s
        return self

    def interrupt(self, error: errors.MailraftError) -> None:
        """Make the waiting task raise `error`.

        This has no effect after the context has been exited.
        """
        if self in self._registry and self._error is None:
            self._error = error
            self._task.cancel()

    def __exit__(
        self, kind: type[BaseException] | None, _: object, __: TracebackType | None
    ) -> None:
        """Replace the cancellation caused by `interrupt` with its error, and let other ones
        propagate.
        """
        del self._registry[self]
        if self._error is not None:
            is_last_cancellation = self._task.uncancel() <= self._cancelling
            if is_last_cancellation and kind is asyncio.CancelledError:
                raise self._error from None
