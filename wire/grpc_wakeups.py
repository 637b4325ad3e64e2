"""Keeps the socket through which grpc.aio wakes the event loop from filling up.

A thread of grpc.aio writes one byte to that socket for each completed operation. The event loop
handles all completed operations in each iteration, but reads only one byte. The bytes therefore
accumulate in a saturated process, and Linux accepts only about 280 such writes. From then on, the
thread waits, and hands over one operation per iteration. The responses to the process's own calls
then arrive seconds late, although the servers have sent them in time.

The socket is private to grpcio, so nothing is done with an untested version.
"""

from __future__ import annotations

import asyncio
import gc
import socket
import threading
from contextlib import suppress
from typing import Final

import grpc

# This module and the polled server use private parts of grpcio, which any release may change.
# CONTRIBUTING.md names the tests that a version must pass before it is added here.
TESTED_GRPCIO_VERSIONS = frozenset({"1.85.1"})

# A call completes up to three operations, so the socket is far from full after this many calls.
CALLS_PER_TRIM: Final = 16
# One byte would wake the event loop. The others allow for loops in other threads, which read too.
BYTES_KEPT: Final = 32
_PEEK_BYTES: Final = 4_096


class WakeupSocket:
    """The reading end of the socket, which all event loops of a process share."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._calls = 0
        self._trim_lock = threading.Lock()

    def find(self) -> None:
        """Look for the socket after a channel has been opened, unless it is already known.

        grpcio replaces the socket if all of its channels were closed in the meantime.
        """
        is_known = self._socket is not None and self._socket.fileno() >= 0
        if is_known or grpc.__version__ not in TESTED_GRPCIO_VERSIONS:
            return
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        for each in gc.get_referrers(loop):
            if type(each).__name__ == "_BoundEventLoop" and each.read_socket.fileno() >= 0:
                self._socket = each.read_socket

    def record_call(self) -> None:
        """Count a call or a streamed message, and now and then discard the surplus bytes."""
        self._calls += 1
        if self._calls < CALLS_PER_TRIM or self._socket is None:
            return
        self._calls = 0
        with self._trim_lock, suppress(OSError):  # The socket may be empty or closed.
            waiting = self._socket.recv(_PEEK_BYTES, socket.MSG_PEEK)
            surplus = len(waiting) - BYTES_KEPT
            if surplus > 0:
                self._socket.recv(surplus)


wakeup_socket: Final = WakeupSocket()
