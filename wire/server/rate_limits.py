"""Admission control for a whole server, and rate limits for each caller.

Each caller has token buckets for calls, recipients and bytes per second, and a limit on concurrent
calls. A caller that exceeds a limit is rejected with a retry delay, while other callers are still
served. A caller is identified by the role and name in its certificate. Nodes and routers are
exempt, because they forward requests that were already counted where they entered the cluster.

Each server counts by itself, because coordinating the limits across the cluster would cost more
than the resources that they protect.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from mailraft.wire import errors
from mailraft.wire.fairness.fair_queue import (
    RETRY_AFTER_MAX_MS,
    RETRY_AFTER_MIN_MS,
    Seat,
    compute_retry_delay_ms,
)
from mailraft.wire.fairness.slots import FairSlots
from mailraft.wire.memory import MemoryPool, process_budget
from mailraft.wire.server.access import Principal, Role

# A bucket holds this many seconds of its rate, so that bursts pass but sustained load is limited.
BURST_S = 2.0
# These limit the bytes of the requests in progress, for all callers and for one caller. Data that
# is buffered in gRPC is bounded by its flow control windows and by the limit on concurrent
# receives.
HELD_BYTES_MAX = 512 * 1024 * 1024
HELD_BYTES_PER_CALLER_MAX = HELD_BYTES_MAX // 2
LARGE_REQUESTS_MAX = 3  # The server works on this many requests above the usual size limit.
BUDGET_PER_LARGE_REQUEST_BYTES = 384 * 1024 * 1024  # A small memory budget allows fewer of them.
TRACKED_CALLERS_MAX = 1_024
# The limits on concurrent calls are higher by this number for the calls that deal with an overload:
# those of operators, health checks, and requests for the cluster map.
RESERVED_CALLS = 64
# The retry delay grows with the rejection rate. If n callers respect it, there are about 10 *
# sqrt(n) rejections per second, so rejections stay cheap for any number of callers.
_DELAY_MS_PER_REJECTION_RATE = 10
_RATE_WINDOW_S = 2.0


class AdmissionControl:
    """Limits the number of concurrent API calls and open streams of a server.

    A server that accepts every call completes none in time, because it works on calls whose callers
    have already timed out. Rejecting a call is much cheaper than serving it. `now` is a monotonic
    clock in seconds.
    """

    def __init__(
        self, calls_max: int, streams_max: int, *, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.calls = self.streams = self.rejected = 0
        self._calls_max, self._streams_max = calls_max, streams_max
        self._now = now
        self._recent_rejections = 0.0  # This is an exponentially decaying count of rejections.
        self._last_rejection_s = float("-inf")

    def enter(self, *, streaming: bool, extra_calls: int = 0) -> None:
        """Count a call or stream as open until `leave()`. Raise OverloadedError at the limit.

        The limit on unary calls is raised by `extra_calls` for this call.
        """
        calls_max = self._calls_max + extra_calls
        full = self.streams >= self._streams_max if streaming else self.calls >= calls_max
        if full:
            raise errors.OverloadedError(
                f"the server is overloaded: {self.calls} calls and {self.streams} streams are open",
                retry_after_ms=self.record_rejection(),
            )
        self.streams += streaming
        self.calls += not streaming

    def is_full(self, share: float) -> bool:
        """Return whether this share of the unary calls that the server allows is open."""
        return self.calls >= share * self._calls_max

    def leave(self, *, streaming: bool) -> None:
        self.streams -= streaming
        self.calls -= not streaming

    def record_rejection(self) -> int:
        """Record a rejection, and return a retry delay that grows with the rejection rate.

        The delay has random jitter, so that rejected callers do not all retry at the same time.
        """
        now_s = self._now()
        self._recent_rejections = 1.0 + self._recent_rejections * math.exp(
            (self._last_rejection_s - now_s) / _RATE_WINDOW_S
        )
        self._last_rejection_s = now_s
        self.rejected += 1
        after_ms = _DELAY_MS_PER_REJECTION_RATE * self._recent_rejections / _RATE_WINDOW_S
        after_ms = min(max(after_ms, RETRY_AFTER_MIN_MS), RETRY_AFTER_MAX_MS)
        return round(after_ms * random.uniform(0.5, 1.5))


@dataclass(frozen=True, slots=True)
class CallerLimits:
    """The rate and concurrency limits that a process applies to each caller; see
    ProcessSettings.
    """

    calls_per_s: int = 20_000
    recipients_per_s: int = 100_000
    bytes_per_s: int = 256 * 1024 * 1024
    calls_max: int = 3_072
    streams_max: int = 3_072


@dataclass(slots=True)
class TokenBucket:
    """A token bucket whose level may become negative, which lengthens the next wait."""

    per_s: float
    level: float = field(init=False)
    _refilled_s: float = float("-inf")

    def __post_init__(self) -> None:
        self.level = self.per_s * BURST_S

    def refill(self, now_s: float) -> float:
        """Refill the bucket, and return the seconds until it has tokens, or 0 if it has some
        now.
        """
        gained = (now_s - self._refilled_s) * self.per_s
        self.level, self._refilled_s = min(self.per_s * BURST_S, self.level + gained), now_s
        return 0.0 if self.level > 0 else (1.0 - self.level) / self.per_s


class CallerUsage:
    """The open calls, buffered bytes and token buckets of one caller."""

    def __init__(self, limits: CallerLimits) -> None:
        self.calls = self.streams = self.held_bytes = 0
        self.rates = {
            "calls": TokenBucket(limits.calls_per_s),
            "recipients": TokenBucket(limits.recipients_per_s),
            "bytes": TokenBucket(limits.bytes_per_s),
        }

    @property
    def is_idle(self) -> bool:
        return not self.calls and not self.streams


class OpenCall:
    """Everything that one open call holds: its place in the limits, its seat and its memory."""

    __slots__ = (
        "_admission",
        "_callers",
        "_held_bytes",
        "_is_large",
        "_reservations",
        "_streaming",
        "_usage",
        "account",
        "caller",
        "is_from_server",
        "is_relayed",
        "is_routed",
        "needs_seat",
        "request_bytes",
        "seat",
    )

    def __init__(
        self,
        callers: CallerLimiter,
        usage: CallerUsage | None,
        admission: AdmissionControl | None,
        streaming: bool,
    ) -> None:
        self._callers, self._usage, self._admission = callers, usage, admission
        self._streaming = streaming
        self._held_bytes = self.request_bytes = 0
        self._is_large = False
        self._reservations: list[tuple[MemoryPool, int]] = []
        self.caller = ""
        self.account = ""
        self.is_from_server = False
        self.is_relayed = False
        self.is_routed = False
        self.needs_seat = False
        self.seat: Seat | None = None

    @property
    def usage(self) -> CallerUsage | None:
        return self._usage

    def release_seat(self, *, succeeded: bool = True) -> None:
        """Let another call have the seat, for example while a stream waits for its client."""
        if self.seat is not None:
            self.seat.release(succeeded=succeeded)
            self.seat = None

    async def hold_large(self) -> None:
        """Wait for one of the places for a large request, and keep it until `close()`."""
        await self._callers.large_requests.acquire(self.caller)
        self._is_large = True

    def hold(self, size_bytes: int) -> None:
        """Reserve memory for a request until `close()`. Raise OverloadedError at the limit."""
        callers, usage = self._callers, self._usage
        own_bytes = 0 if usage is None else usage.held_bytes
        full = callers.held_bytes + size_bytes > HELD_BYTES_MAX
        if full or own_bytes + size_bytes > HELD_BYTES_PER_CALLER_MAX:
            raise errors.OverloadedError(
                f"the server is overloaded: {callers.held_bytes} request bytes are in progress",
                retry_after_ms=compute_retry_delay_ms(0),
            )
        self._held_bytes += size_bytes
        callers.held_bytes += size_bytes
        if usage is not None:
            usage.held_bytes += size_bytes

    def adopt(self, pool: MemoryPool, size_bytes: int) -> None:
        """Take over a reservation in the memory budget, which `close()` then releases."""
        self._reservations.append((pool, size_bytes))

    def close(self) -> None:
        """Release everything that the call holds. Call this exactly once."""
        self.release_seat(succeeded=False)
        if self._admission is not None:
            self._admission.leave(streaming=self._streaming)
        if self._is_large:
            self._callers.large_requests.release(self.caller)
        for pool, size_bytes in self._reservations:
            pool.release(size_bytes)
        self._callers.held_bytes -= self._held_bytes
        if self._usage is not None:
            self._usage.held_bytes -= self._held_bytes
            self._usage.streams -= self._streaming
            self._usage.calls -= not self._streaming


class CallerLimiter:
    """Enforces the per-caller limits of a process. `now` is a monotonic clock in seconds."""

    def __init__(self, limits: CallerLimits, *, now: Callable[[], float] = time.monotonic) -> None:
        self._limits, self._now = limits, now
        self._usage_by_caller: dict[str, CallerUsage] = {}
        self.held_bytes = 0
        large_max = _choose_large_requests_max()
        self.large_requests = FairSlots(large_max, large_max)

    def get_usage(self, caller: Principal | None) -> CallerUsage | None:
        """Return the usage record of a caller, or None if it is exempt from limits.

        Nodes, routers and callers on plaintext connections are exempt.
        """
        if caller is None or caller.role in (Role.NODE, Role.ROUTER):
            return None
        name = caller.label
        usage = self._usage_by_caller.get(name)
        if usage is None:
            if len(self._usage_by_caller) >= TRACKED_CALLERS_MAX:
                self._usage_by_caller = {
                    key: each for key, each in self._usage_by_caller.items() if not each.is_idle
                }
            usage = self._usage_by_caller[name] = CallerUsage(self._limits)
        return usage

    def open(
        self,
        get_usage: CallerUsage | None,
        admission: AdmissionControl | None = None,
        *,
        streaming: bool,
        extra_calls: int = 0,
    ) -> OpenCall:
        """Admit a call, and return the object to close when the call ends.

        The limits on concurrent unary calls are raised by `extra_calls` for this call.
        Raises OverloadedError at a concurrency limit, and RateLimitedError at the call rate limit.
        """
        if get_usage is not None:
            count, limit = (
                (get_usage.streams, self._limits.streams_max)
                if streaming
                else (get_usage.calls, self._limits.calls_max + extra_calls)
            )
            if count >= limit:
                resource = "streams" if streaming else "calls"
                raise errors.OverloadedError(
                    f"concurrency limit reached: this caller has {count} {resource} open",
                    retry_after_ms=compute_retry_delay_ms(0),
                )
            self.take(get_usage, "calls", 1)
        if admission is not None:
            admission.enter(streaming=streaming, extra_calls=extra_calls)
        if get_usage is not None:
            get_usage.streams += streaming
            get_usage.calls += not streaming
        return OpenCall(self, get_usage, admission, streaming)

    def take(self, get_usage: CallerUsage | None, resource: str, amount: int) -> None:
        """Take tokens from one of a caller's buckets. Raise RateLimitedError if it is empty."""
        if get_usage is None or not amount:
            return
        bucket = get_usage.rates[resource]
        wait_s = bucket.refill(self._now())
        if wait_s > 0:
            raise errors.RateLimitedError(
                f"rate limit exceeded: this caller may send {bucket.per_s:.0f} {resource} "
                "per second",
                metadata={"limit": f"caller_{resource}_per_s"},
                retry_after_ms=compute_retry_delay_ms(wait_s),
            )
        bucket.level -= amount

    def throttle_stream(self, get_usage: CallerUsage | None, size_bytes: int) -> float:
        """Charge a stream's bytes to its caller, and return how long to pause before the next read.

        A stream that exceeds the byte rate is slowed down instead of being rejected.
        """
        if get_usage is None:
            return 0.0
        bucket = get_usage.rates["bytes"]
        bucket.refill(self._now())
        bucket.level -= size_bytes
        return max(0.0, -bucket.level / bucket.per_s)


def _choose_large_requests_max() -> int:
    if process_budget.limit_bytes is None:
        return LARGE_REQUESTS_MAX
    count = process_budget.limit_bytes // BUDGET_PER_LARGE_REQUEST_BYTES
    return max(1, min(count, LARGE_REQUESTS_MAX))
