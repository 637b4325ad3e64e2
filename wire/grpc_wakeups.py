"""Keeps the socket through which grpc.aio wakes the event loop from filling up.

A thread of grpc.aio writes one byte to that socket for each completed operation. The event loop
handles all completed operations in each iteration, but reads only one byte. The bytes therefore
accumulate in a saturated process, and Linux accepts only about 280 such writes. From then on, the
thread waits, and hands over one operation per iteration. The responses to the process's own calls
then arrive seconds late, although the servers have sent them in time.

The socket is private to grpcio, and an application chooses its own version of that. The socket is
therefore recognized by its properties, and a warning is logged if it lacks one of them.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import threading
from contextlib import suppress
from typing import Final

import grpc

log = logging.getLogger(__name__)

# A call completes up to three operations, so the socket is far from full after this many calls.
CALLS_PER_TRIM: Final = 16
# One byte would wake the event loop. The others allow for loops in other threads, which read too.
BYTES_KEPT: Final = 32
_PEEK_BYTES: Final = 4_096
_WAKEUP_BYTE: Final = b"1"


class WakeupSocket:
    """The reading end of the socket, which all event loops of a process share."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._is_disabled = False
        self._calls = 0
        self._trim_lock = threading.Lock()

    def find(self) -> None:
        """Look for the socket after a channel has been opened, unless it is already known.

        grpcio replaces the socket if all of its channels were closed in the meantime.
        """
        if self._search() and self._socket is None:
            self._disable("was not found, because grpcio has changed or gc.freeze() hides it")

    def find_before_freeze(self) -> None:
        """Look for the socket of a server or of a closed channel, which gc.freeze() would hide.

        If there is none yet, the first channel creates one that `find` can see.
        """
        self._search()

    def _search(self) -> bool:
        """Look for the socket if that is both necessary and possible, and return whether it was."""
        is_known = self._socket is not None and self._socket.fileno() >= 0
        if is_known or self._is_disabled:
            return False
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return False
        sockets = map(_get_read_socket, gc.get_referrers(loop))
        self._socket = next(filter(None, sockets), None)
        return True

    def record_call(self) -> None:
        """Count a call or a streamed message, and now and then discard the surplus bytes."""
        self._calls += 1
        reader = self._socket
        if self._calls < CALLS_PER_TRIM or reader is None:
            return
        self._calls = 0
        with self._trim_lock, suppress(OSError):  # The socket may be empty or closed.
            waiting = reader.recv(_PEEK_BYTES, socket.MSG_PEEK)
            surplus = len(waiting) - BYTES_KEPT
            if waiting.strip(_WAKEUP_BYTE):
                self._disable("carries data that must not be discarded")
            elif surplus > 0:
                reader.recv(surplus)

    def _disable(self, reason: str) -> None:
        self._socket = None
        self._is_disabled = True
        log.warning(
            "responses may arrive seconds late while this process is saturated: "
            "the wake-up socket of grpcio %s %s",
            grpc.__version__,
            reason,
        )


def _get_read_socket(owner: object) -> socket.socket | None:
    """Return the open, non-blocking socket of an object of grpcio that refers to an event loop."""
    if not str(type(owner).__module__).startswith("grpc."):
        return None
    reader = getattr(owner, "read_socket", None)
    if not isinstance(reader, socket.socket) or reader.fileno() < 0 or reader.getblocking():
        return None
    return reader


wakeup_socket: Final = WakeupSocket()
