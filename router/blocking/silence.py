"""A timeout for each response of a blocking stream, which gRPC itself does not offer."""

from __future__ import annotations

import math
import threading
import time
from typing import Any

import grpc

CHECK_INTERVAL_S = 0.5


class TimedStream:
    """A server-streaming call that a thread cancels when its reader has waited too long."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._end_s = math.inf
        self._has_timed_out = False
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def read(self, timeout_s: float | None) -> Any:
        """Return the next response, or None at the end. Raises TimeoutError or grpc.RpcError."""
        if timeout_s is not None:
            self._end_s = time.monotonic() + timeout_s
            if self._thread is None:
                self._thread = threading.Thread(target=self._cancel_when_late, daemon=True)
                self._thread.start()
        try:
            return next(self._call, None)
        except grpc.RpcError:
            self.close()
            if self._has_timed_out:
                raise TimeoutError from None
            raise
        finally:
            self._end_s = math.inf

    def close(self) -> None:
        """Cancel the call, and end the thread."""
        self._closed.set()
        self._call.cancel()

    def _cancel_when_late(self) -> None:
        while not self._closed.wait(CHECK_INTERVAL_S):
            if time.monotonic() >= self._end_s:
                self._has_timed_out = True
                self.close()
