"""Waits for a condition in the kit's cluster, and explains a timeout."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from mailraft.client import errors
from mailraft.cluster.kit.errors import KitTimeoutError

DEADLINE_S: Final = 60.0
POLL_MIN_S: Final = 0.005
POLL_MAX_S: Final = 0.1


async def wait_for(explain: Callable[[], Awaitable[str]], deadline_s: float = DEADLINE_S) -> None:
    """Call `explain` until it returns no reason to wait. Raises KitTimeoutError with the last one.

    A temporary error of the cluster is such a reason, because a test may have caused a failover.
    """
    reason = "the cluster does not respond"
    pause_s = POLL_MIN_S
    try:
        async with asyncio.timeout(deadline_s):
            while reason := await _explain_errors(explain):
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, POLL_MAX_S)
    except TimeoutError:
        raise KitTimeoutError(f"timed out after {deadline_s:g} s: {reason}") from None


async def _explain_errors(explain: Callable[[], Awaitable[str]]) -> str:
    try:
        return await explain()
    except (errors.UnavailableError, errors.TimedOutError) as error:
        return f"the cluster is unavailable: {error}"
