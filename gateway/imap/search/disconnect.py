"""Cancels a long search when its client has disconnected, so that the store stops working on it.

A client that has pipelined another command, or has closed only its sending direction, receives an
untagged OK every second, because only a write shows whether it is still connected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import ImapConnection


CHECK_INTERVAL_S = 1.0


async def cancel_on_disconnect[T](connection: ImapConnection, search: Coroutine[Any, Any, T]) -> T:
    """Run a search and return its result. Raises OSError if the client disconnects first.

    The search must not write to the connection.
    """
    task = asyncio.create_task(search)
    try:
        while True:
            await asyncio.wait([task], timeout=CHECK_INTERVAL_S)
            if task.done():
                return task.result()
            await _check_connection(connection)
    finally:
        if task.cancel():
            await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # The exception must be retrieved, or asyncio logs it.


async def _check_connection(connection: ImapConnection) -> None:
    """Raise OSError if the client is known to have disconnected."""
    if connection.writer.is_closing():
        raise ConnectionResetError
    try:
        async with asyncio.timeout(0):
            await connection.reader.wait_for_input()
    except TimeoutError:
        return
    except EOFError:
        pass
    # The input has ended, or its end may be hidden behind a pipelined command. A client that has
    # closed only its own direction still expects the result, and only a write shows the difference.
    connection.out.write_untagged("OK Search in progress")
    await connection.out.flush()
