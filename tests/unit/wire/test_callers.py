"""Tests of the per-caller rate and concurrency limits, with a fake clock."""

from __future__ import annotations

import pytest

from mailraft.wire import errors
from mailraft.wire.server import rate_limits
from mailraft.wire.server.access import Principal, Role
from mailraft.wire.server.rate_limits import CallerLimiter, CallerLimits

LIMITS = CallerLimits(
    calls_per_s=10, recipients_per_s=100, bytes_per_s=1_000, calls_max=3, streams_max=2
)
ADA, BOB = Principal(Role.SERVICE, "ada"), Principal(Role.OPERATOR, "bob")


class ManualClock:
    """A fake monotonic clock that the test advances manually."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> ManualClock:
    """Return a fake clock that starts at an arbitrary time."""
    return ManualClock()


@pytest.fixture
def limiter(clock: ManualClock) -> CallerLimiter:
    """Return a per-caller limiter with low limits and the fake clock."""
    return CallerLimiter(LIMITS, now=clock)


@pytest.mark.parametrize(("kind", "per_s"), [("calls", 10), ("recipients", 100), ("bytes", 1_000)])
def test_rate_limit_allows_bursts_and_bounds_sustained_load(
    limiter: CallerLimiter, clock: ManualClock, kind: str, per_s: int
) -> None:
    """A caller gets a burst of two seconds and then the configured rate, without affecting
    others.
    """
    ada = limiter.get_usage(ADA)
    taken, delays_ms = 0, []
    for _ in range(6_000):
        try:
            limiter.take(ada, kind, per_s // 10)
        except errors.RateLimitedError as rejection:
            delays_ms.append(rejection.retry_after_ms or 0)
        else:
            taken += per_s // 10
        clock.now_s += 0.01
    assert min(delays_ms) >= rate_limits.RETRY_AFTER_MIN_MS
    assert max(delays_ms) <= 2 * rate_limits.RETRY_AFTER_MAX_MS
    assert 60 * per_s <= taken <= 62 * per_s + per_s // 10
    limiter.take(limiter.get_usage(BOB), kind, per_s)


def test_oversized_request_delays_the_next(limiter: CallerLimiter, clock: ManualClock) -> None:
    """A request larger than the token bucket is allowed, and later requests wait for the
    deficit.
    """
    ada = limiter.get_usage(ADA)
    limiter.take(ada, "bytes", 12_000)
    with pytest.raises(errors.RateLimitedError):
        limiter.take(ada, "bytes", 1)
    clock.now_s += 9.9
    with pytest.raises(errors.RateLimitedError):
        limiter.take(ada, "bytes", 1)
    clock.now_s += 0.2
    limiter.take(ada, "bytes", 1)


def test_concurrency_is_limited_per_caller(limiter: CallerLimiter) -> None:
    """Each caller has separate limits for open calls and streams, and closing one frees its
    slot.
    """
    ada, bob = limiter.get_usage(ADA), limiter.get_usage(BOB)
    for streaming, limit in ((False, 3), (True, 2)):
        open_calls = [limiter.open(ada, streaming=streaming) for _ in range(limit)]
        with pytest.raises(errors.OverloadedError) as rejection:
            limiter.open(ada, streaming=streaming)
        assert rejection.value.retry_after_ms
        limiter.open(bob, streaming=streaming).close()
        for each in open_calls:
            each.close()
        limiter.open(ada, streaming=streaming).close()


def test_request_memory_is_limited_overall_and_per_caller(
    limiter: CallerLimiter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Request bytes in memory are limited per caller and in total, and are released on close."""
    monkeypatch.setattr(rate_limits, "HELD_BYTES_MAX", 100)
    monkeypatch.setattr(rate_limits, "HELD_BYTES_PER_CALLER_MAX", 60)
    ada, bob = limiter.get_usage(ADA), limiter.get_usage(BOB)
    calls = {share: limiter.open(share, streaming=False) for share in (ada, bob, None)}
    calls[ada].hold(50)
    with pytest.raises(errors.OverloadedError):
        calls[ada].hold(20)
    calls[bob].hold(50)
    for each in calls.values():
        with pytest.raises(errors.OverloadedError):
            each.hold(1)
    for each in calls.values():
        each.close()
    assert limiter.held_bytes == ada.held_bytes == bob.held_bytes == 0  # type: ignore[union-attr]


def test_nodes_and_routers_are_exempt(limiter: CallerLimiter) -> None:
    """Nodes, routers and callers without a certificate are exempt from the per-caller limits."""
    for caller in (Principal(Role.NODE, "node-1"), Principal(Role.ROUTER, "router"), None):
        assert limiter.get_usage(caller) is None
    limiter.take(None, "calls", 1_000_000)
    assert limiter.throttle_stream(None, 1_000_000) == 0.0


def test_idle_callers_are_evicted(limiter: CallerLimiter, monkeypatch: pytest.MonkeyPatch) -> None:
    """The table of callers evicts idle callers, but keeps those that have open calls."""
    monkeypatch.setattr(rate_limits, "TRACKED_CALLERS_MAX", 10)
    ada = limiter.get_usage(ADA)
    limiter.open(ada, streaming=False)
    for number in range(100):
        limiter.get_usage(Principal(Role.SERVICE, str(number)))
        assert len(limiter._usage_by_caller) <= 11
    assert limiter.get_usage(ADA) is ada


def test_stream_is_throttled_instead_of_rejected(limiter: CallerLimiter) -> None:
    """A stream above the byte rate pauses until the token bucket has recovered."""
    ada = limiter.get_usage(ADA)
    assert limiter.throttle_stream(ada, 2_000) == 0.0
    assert limiter.throttle_stream(ada, 3_000) == pytest.approx(3.0)
