"""Keeps the work on a large message off the event loop, and spares a small one the thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from mailraft.wire.server import call_stats

# For an ordinary message of this size, the switch to a thread costs more than the work.
SMALL_BYTES: Final = 8 * 1024


def is_small_request() -> bool:
    """Return whether the current call has a small request. Measuring it would serialize it."""
    call = call_stats.get_current_call()
    return call is not None and 0 < call.request_bytes <= SMALL_BYTES


async def run_work[T](work: Callable[[], T], *, is_small: bool) -> T:
    """Return the result of a function, which runs in a thread unless its input is small."""
    return work() if is_small else await asyncio.to_thread(work)
