"""Waits for a condition for which no event exists."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from unittest import mock

DEADLINE_S = 20.0  # This only prevents a hang.
POLL_S = 0.02


async def evaluate(condition: Callable[[], object]) -> object:
    """Return the result of a function or a coroutine function."""
    result = condition()
    return await result if inspect.iscoroutine(result) else result


async def wait_until(
    condition: Callable[[], object], within_s: float = DEADLINE_S, *, poll_s: float = POLL_S
) -> None:
    """Poll until a function or a coroutine function returns a true value."""
    async with asyncio.timeout(within_s):
        while not await evaluate(condition):  # noqa: ASYNC110
            await asyncio.sleep(poll_s)


def block_until(condition: Callable[[], object], within_s: float, *, poll_s: float) -> None:
    """Poll until a function returns a true value, in a test that has no event loop."""
    deadline_s = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline_s, f"the condition did not hold within {within_s:g} s"
        time.sleep(poll_s)


async def wait_for_field[T](
    read: Callable[[], Awaitable[T]], field: str, within_s: float = DEADLINE_S
) -> T:
    """Repeat a read until a field of its response is set, and return that response."""
    async with asyncio.timeout(within_s):
        while not getattr(response := await read(), field):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    return response


def spy_on(owner: object, name: str) -> AbstractContextManager[mock.Mock]:
    """Record the calls of a function of a class or a module, which still does its work."""
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def wait_for_calls(owner: object, name: str, count: int = 1) -> None:
    """Wait until `count` further calls of a function of a class or a module have begun."""
    with spy_on(owner, name) as function:
        await wait_until(lambda: function.call_count >= count)
