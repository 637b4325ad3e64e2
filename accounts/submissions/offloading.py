"""Keeps the work on a large message off the event loop, and spares a small one the thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from mailraft.wire.server import call_stats

# For an ordinary message of this size, the switch to a thread costs more than the work.
SMALL_BYTES: Final = 8 * 1024
_T = TypeVar("_T")


def is_small_request() -> bool:
    """Return whether the current call has a small request. Measuring it would serialize it."""
    call = call_stats.get_current_call()
    return call is not None and 0 < call.request_bytes <= SMALL_BYTES


async def run_work(work: Callable[[], _T], *, is_small: bool) -> _T:
    """Return the result of a function, which runs in a thread unless its input is small."""
    return work() if is_small else await asyncio.to_thread(work)
