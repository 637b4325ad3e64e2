"""A timeout for each response of a blocking stream, which gRPC itself does not offer."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import grpc

from mailraft.router.core.call import LEADER_SILENT_S
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S
from mailraft.wire import errors

CHECK_INTERVAL_S = 0.5

# This function is called repeatedly with the start time of a wait that has lasted too long. It
# probes the nodes, and returns the error that ends the wait, if any.
type NodeCheck = Callable[[float], errors.MailraftError | None]


class _Wait(NamedTuple):
    started_s: float
    timeout_s: float | None
    check: NodeCheck | None


class TimedStream:
    """A server-streaming call that a thread cancels when its reader has waited too long."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._wait: _Wait | None = None
        self._interval_s = CHECK_INTERVAL_S
        self._error: Exception | None = None  # This is the reason for cancelling the call.
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def read(self, timeout_s: float | None, check: NodeCheck | None = None) -> Any:
        """Return the next response, or None at the end.

        Raises TimeoutError, grpc.RpcError, or the error of `check`.
        """
        self._interval_s = CHECK_INTERVAL_S if check is None else PROBE_PAUSE_FIRST_S
        if timeout_s is not None or check is not None:
            self._wait = _Wait(time.monotonic(), timeout_s, check)
            if self._thread is None:
                self._thread = threading.Thread(target=self._cancel_when_late, daemon=True)
                self._thread.start()
        try:
            return next(self._call, None)
        except grpc.RpcError:
            self.close()
            if self._error is not None:
                raise self._error from None
            raise
        finally:
            self._wait = None

    def close(self) -> None:
        """Cancel the call, and end the thread."""
        self._closed.set()
        self._call.cancel()

    def _cancel_when_late(self) -> None:
        while not self._closed.wait(self._interval_s):
            wait = self._wait
            error = None if wait is None else _find_error(wait)
            # The response may have arrived during the check.
            if error is not None and self._wait is wait:
                self._error = error
                self.close()


def _find_error(wait: _Wait) -> Exception | None:
    """Return the error that must end a wait now, if any."""
    waited_s = time.monotonic() - wait.started_s
    if wait.timeout_s is not None and waited_s >= wait.timeout_s:
        return TimeoutError()
    if wait.check is None or waited_s < LEADER_SILENT_S:
        return None
    try:
        return wait.check(wait.started_s)
    except errors.MailraftError as error:  # The client has been closed.
        return error
