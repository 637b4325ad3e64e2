"""Admission control for a whole server, and rate limits for each caller.

Each caller has token buckets for calls, recipients and bytes per second, and a limit on concurrent
calls. A caller that exceeds a limit is rejected with a retry delay, while other callers are still
served. A caller is identified by the role and name in its certificate. Nodes and routers are
exempt, because they forward requests that were already counted where they entered the cluster.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from mailraft.wire import errors
from mailraft.wire.server.access import Principal, Role

# A bucket holds this many seconds of its rate, so that bursts pass but sustained load is limited.
BURST_S = 2.0
# These limit the bytes of the requests in progress, for all callers and for one caller. Data that
# is buffered in gRPC is bounded by its flow control windows and by the limit on concurrent
# receives.
HELD_BYTES_MAX = 512 * 1024 * 1024
HELD_BYTES_OF_ONE_MAX = HELD_BYTES_MAX // 2
RECEIVED_AT_ONCE_MAX = 16  # gRPC briefly holds each request twice, which makes 128 MiB.
CALLERS_KEPT = 1_024
# The retry delay grows with the rejection rate. If n callers respect it, there are about 10 *
# sqrt(n) rejections per second, so rejections stay cheap for any number of callers.
RETRY_AFTER_MIN_MS, RETRY_AFTER_MAX_MS = 100, 5_000
_MS_PER_REFUSAL_A_SECOND = 10
_RATE_OVER_S = 2.0


class Admission:
    """Limits the number of concurrent API calls and open streams of a server.

    A server that accepts every call completes none in time, because it works on calls whose callers
    have already timed out. Rejecting a call is much cheaper than serving it. `now` is a monotonic
    clock in seconds.
    """

    def __init__(
        self, calls_max: int, streams_max: int, *, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.calls = self.streams = self.refused = 0
        self._calls_max, self._streams_max = calls_max, streams_max
        self._now = now
        self._lately = 0.0  # This is an exponentially decaying count of rejections.
        self._refused_s = float("-inf")

    def enter(self, *, streaming: bool) -> None:
        """Count a call or stream as open until `leave()`. Raise OverloadedError at the limit."""
        full = self.streams >= self._streams_max if streaming else self.calls >= self._calls_max
        if full:
            raise errors.OverloadedError(
                f"the server is overloaded: {self.calls} calls and {self.streams} streams are open",
                retry_after_ms=self.retry_after_ms(),
            )
        self.streams += streaming
        self.calls += not streaming

    def leave(self, *, streaming: bool) -> None:
        self.streams -= streaming
        self.calls -= not streaming

    def retry_after_ms(self) -> int:
        """Record a rejection, and return a retry delay that grows with the rejection rate.

        The delay has random jitter, so that rejected callers do not all retry at the same time.
        """
        now_s = self._now()
        self._lately = 1.0 + self._lately * math.exp((self._refused_s - now_s) / _RATE_OVER_S)
        self._refused_s = now_s
        self.refused += 1
        after_ms = _MS_PER_REFUSAL_A_SECOND * self._lately / _RATE_OVER_S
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
class Bucket:
    """A token bucket whose level may become negative, which lengthens the next wait."""

    per_s: float
    level: float = field(init=False)
    _at_s: float = float("-inf")

    def __post_init__(self) -> None:
        self.level = self.per_s * BURST_S

    def wait_s(self, now_s: float) -> float:
        """Refill the bucket, and return the seconds until it has tokens, or 0 if it has some
        now.
        """
        gained = (now_s - self._at_s) * self.per_s
        self.level, self._at_s = min(self.per_s * BURST_S, self.level + gained), now_s
        return 0.0 if self.level > 0 else (1.0 - self.level) / self.per_s


class Share:
    """The open calls, buffered bytes and token buckets of one caller."""

    def __init__(self, limits: CallerLimits) -> None:
        self.calls = self.streams = self.held_bytes = 0
        self.receiving = asyncio.Semaphore(RECEIVED_AT_ONCE_MAX)
        self.rates = {
            "calls": Bucket(limits.calls_per_s),
            "recipients": Bucket(limits.recipients_per_s),
            "bytes": Bucket(limits.bytes_per_s),
        }

    @property
    def idle(self) -> bool:
        return not self.calls and not self.streams


class Open:
    """Accounts for one open call and the memory that its request occupies."""

    __slots__ = ("_admission", "_callers", "_held_bytes", "_share", "_streaming")

    def __init__(
        self, callers: Callers, share: Share | None, admission: Admission | None, streaming: bool
    ) -> None:
        self._callers, self._share, self._admission = callers, share, admission
        self._streaming = streaming
        self._held_bytes = 0

    def hold(self, size_bytes: int) -> None:
        """Reserve memory for a request until `close()`. Raise OverloadedError at the limit."""
        callers, share = self._callers, self._share
        own_bytes = 0 if share is None else share.held_bytes
        full = callers.held_bytes + size_bytes > HELD_BYTES_MAX
        if full or own_bytes + size_bytes > HELD_BYTES_OF_ONE_MAX:
            raise errors.OverloadedError(
                f"the server is overloaded: {callers.held_bytes} request bytes are in progress",
                retry_after_ms=_later_ms(0),
            )
        self._held_bytes += size_bytes
        callers.held_bytes += size_bytes
        if share is not None:
            share.held_bytes += size_bytes

    def close(self) -> None:
        """Release the call's concurrency slot and its reserved memory. Call this exactly once."""
        if self._admission is not None:
            self._admission.leave(streaming=self._streaming)
        self._callers.held_bytes -= self._held_bytes
        if self._share is not None:
            self._share.held_bytes -= self._held_bytes
            self._share.streams -= self._streaming
            self._share.calls -= not self._streaming


class Callers:
    """Enforces the per-caller limits of a process. `now` is a monotonic clock in seconds."""

    def __init__(self, limits: CallerLimits, *, now: Callable[[], float] = time.monotonic) -> None:
        self._limits, self._now = limits, now
        self._shares: dict[str, Share] = {}
        self.held_bytes = 0

    def share(self, caller: Principal | None) -> Share | None:
        """Return the usage record of a caller, or None if it is exempt from limits.

        Nodes, routers and callers on plaintext connections are exempt.
        """
        if caller is None or caller.role in (Role.NODE, Role.ROUTER):
            return None
        name = str(caller)
        found = self._shares.get(name)
        if found is None:
            if len(self._shares) >= CALLERS_KEPT:
                self._shares = {key: each for key, each in self._shares.items() if not each.idle}
            found = self._shares[name] = Share(self._limits)
        return found

    def open(
        self, share: Share | None, admission: Admission | None = None, *, streaming: bool
    ) -> Open:
        """Admit a call, and return the object to close when the call ends.

        Raises OverloadedError at a concurrency limit, and RateLimitedError at the call rate limit.
        """
        if share is not None:
            count, most = (
                (share.streams, self._limits.streams_max)
                if streaming
                else (share.calls, self._limits.calls_max)
            )
            if count >= most:
                what = "streams" if streaming else "calls"
                raise errors.OverloadedError(
                    f"concurrency limit reached: this caller has {count} {what} open",
                    retry_after_ms=_later_ms(0),
                )
            self.take(share, "calls", 1)
        if admission is not None:
            admission.enter(streaming=streaming)
        if share is not None:
            share.streams += streaming
            share.calls += not streaming
        return Open(self, share, admission, streaming)

    def take(self, share: Share | None, what: str, amount: int) -> None:
        """Take tokens from one of a caller's buckets. Raise RateLimitedError if it is empty."""
        if share is None or not amount:
            return
        bucket = share.rates[what]
        wait_s = bucket.wait_s(self._now())
        if wait_s > 0:
            raise errors.RateLimitedError(
                f"rate limit exceeded: this caller may send {bucket.per_s:.0f} {what} per second",
                metadata={"limit": f"caller_{what}_per_s"},
                retry_after_ms=_later_ms(wait_s),
            )
        bucket.level -= amount

    def pause_s(self, share: Share | None, size_bytes: int) -> float:
        """Charge a stream's bytes to its caller, and return how long to pause before the next read.

        A stream that exceeds the byte rate is slowed down instead of being rejected.
        """
        if share is None:
            return 0.0
        bucket = share.rates["bytes"]
        bucket.wait_s(self._now())
        bucket.level -= size_bytes
        return max(0.0, -bucket.level / bucket.per_s)


def _later_ms(wait_s: float) -> int:
    """Return a retry delay for a given wait, with jitter so that callers do not retry together."""
    least_ms = min(max(wait_s * 1000, RETRY_AFTER_MIN_MS), RETRY_AFTER_MAX_MS)
    return round(least_ms * random.uniform(1.0, 2.0))
