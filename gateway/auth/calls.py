"""Limits the calls to a login back end, so that its failure does not affect other back ends."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from mailraft.gateway.auth.authenticator import Authenticator, BackendUnavailableError
from mailraft.gateway.auth.store import STORE
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.wire.errors import MailraftError
from mailraft.wire.fairness.slots import FairSlots

log = logging.getLogger(__name__)

# Further logins wait for a slot and are then subject to the throttle, so that guessing in parallel
# gains nothing.
CONCURRENT_CALLS_MAX: Final = 8
SLOW_FAILURE_S: Final = 1.0  # A back end that takes this long to fail is considered to hang.
LOG_INTERVAL_S: Final = 10.0


class BackendCalls:
    """Runs one operation of one back end, with a concurrency limit, a timeout and metrics.

    While an external back end hangs, only one call at a time waits for it. The others fail at once,
    so that they can proceed to the next back end.
    """

    def __init__(self, backend: Authenticator, operation: str, metrics: GatewayMetrics) -> None:
        self.backend, self._labels, self._metrics = backend, (backend.name, operation), metrics
        self._slots = FairSlots(CONCURRENT_CALLS_MAX, CONCURRENT_CALLS_MAX)
        self._active_calls, self._answered_calls, self._hangs = 0, 0, False
        self._next_log_s = 0.0

    @asynccontextmanager
    async def acquire_slot(self, owner: str = "") -> AsyncIterator[None]:
        """Wait until a call may start. Raises BackendUnavailableError if that takes too long.

        The calls of different owners, such as accounts, take turns.
        """
        self._fail_if_hanging()
        try:
            async with asyncio.timeout(self.backend.timeout_s):
                await self._slots.acquire(owner)
        except TimeoutError:
            raise self._record_failure("too many requests are waiting") from None
        try:
            self._fail_if_hanging()
            yield
        finally:
            self._slots.release(owner)

    async def run[T](
        self, call: Awaitable[T], get_outcome: Callable[[T], str], extra_s: float = 0.0
    ) -> T:
        """Await a call for which a slot is held. Raises BackendUnavailableError if it fails."""
        started_s, answered_before = time.monotonic(), self._answered_calls
        timeout_s = self.backend.timeout_s + extra_s
        self._active_calls += 1
        try:
            async with asyncio.timeout(timeout_s):
                result = await call
        except Exception as error:
            is_slow = time.monotonic() - started_s >= SLOW_FAILURE_S
            # One slow request does not show a hang if others were answered in the meantime. The
            # store's client has its own failover, and one shard can fail without the others.
            self._hangs = (
                (is_slow or isinstance(error, TimeoutError))
                and self._answered_calls == answered_before
                and self.backend.name != STORE
            )
            raise self._record_failure(self._describe(error, timeout_s)) from error
        finally:
            self._active_calls -= 1
            elapsed_s = time.monotonic() - started_s
            self._metrics.login_backend_seconds.labels(*self._labels).observe(elapsed_s)
        self._answered_calls += 1
        self._hangs = False
        self._metrics.login_backend_requests.labels(*self._labels, get_outcome(result)).inc()
        return result

    def _fail_if_hanging(self) -> None:
        if self._hangs and self._active_calls:
            raise self._record_failure("it has not responded to the latest requests")

    def _describe(self, error: Exception, timeout_s: float) -> str:
        if isinstance(error, TimeoutError):
            return f"no response within {timeout_s:g} s"
        if isinstance(error, BackendUnavailableError):
            return str(error)
        # The messages of other errors can contain a user name or a secret.
        return error.name if isinstance(error, MailraftError) else type(error).__name__

    def _record_failure(self, reason: str) -> BackendUnavailableError:
        message = f"the login back end {self.backend.name} is unavailable: {reason}"
        self._metrics.login_backend_requests.labels(*self._labels, "unavailable").inc()
        if time.monotonic() >= self._next_log_s:
            self._next_log_s = time.monotonic() + LOG_INTERVAL_S
            log.warning("%s", message)
        return BackendUnavailableError(message)
