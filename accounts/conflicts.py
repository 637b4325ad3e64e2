"""Repeats a read and the conditional write that depends on it, until no other writer intervenes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from mailraft.wire import errors

ATTEMPTS_MAX: Final = 50
_BACKOFF_STEP_S: Final = 0.02


async def retry_on_conflict[T](
    name: str, attempt: Callable[[], Awaitable[T]], *, has_etag: bool = False
) -> T:
    """Call `attempt` until its precondition holds, or raise OverloadedError.

    With `has_etag`, EtagMismatchError is raised, because the etag came from a user who must
    decide again.
    """
    for number in range(ATTEMPTS_MAX):
        try:
            return await attempt()
        except (errors.EtagMismatchError, errors.StateMismatchError) as error:
            if has_etag and isinstance(error, errors.EtagMismatchError):
                raise
        await asyncio.sleep(random.uniform(0, number * _BACKOFF_STEP_S))
    raise errors.OverloadedError(f"{name} keeps changing; try again in a moment")
