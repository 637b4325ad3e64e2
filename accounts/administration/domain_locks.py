"""Orders the changes within a stored domain.

The lock of a domain consists of stripes. A new name holds any one of them, so most creations run in
parallel. Changes that count against a limit all hold the first one. A removal holds every stripe,
so no name can appear between its check that the domain is empty and the deletion of the record.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.locks import hold_locks

STRIPES: Final = 64
_queues = WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock]()


@asynccontextmanager
async def hold_stripe(
    context: AdminContext, domain: str, *, is_counted: bool
) -> AsyncIterator[None]:
    """Keep a domain from being removed. With `is_counted`, also exclude other counted changes."""
    key = _format_key(domain, 0 if is_counted else random.randrange(1, STRIPES))
    # The tasks of an import take turns, because some of them would starve if they all polled.
    queue = _queues.setdefault((asyncio.get_running_loop(), key), asyncio.Lock())
    async with queue, hold_locks(context, key, is_required=True):
        yield


def hold_domain(context: AdminContext, domain: str) -> AbstractAsyncContextManager[None]:
    """Keep all callers from creating a name in a stored domain."""
    keys = [_format_key(domain, each) for each in range(STRIPES)]
    return hold_locks(context, *keys, is_required=True)


def _format_key(domain: str, stripe: int) -> str:
    return f"domain {domain} {stripe}"
