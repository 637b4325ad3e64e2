"""Background work keeps to its rate limit, and slows down while the event loop lags."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from mailraft.node.common.throttle import (
    BYTES_PER_S,
    LAG_TOLERATED_MS,
    SHARE_MIN,
    BackgroundBudget,
    Throttle,
)

MIB = 1 << 20


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return the list of sleep durations, on a fake clock that only sleeping advances."""
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    # Only the module's clock is replaced; the event loop keeps the real one.
    monkeypatch.setattr(
        "mailraft.node.common.throttle.time", SimpleNamespace(monotonic=lambda: sum(slept))
    )
    return slept


@pytest.mark.parametrize(
    ("late_ms", "times"),
    [
        (0.0, 1.0),
        (LAG_TOLERATED_MS, 1.0),
        (2 * LAG_TOLERATED_MS, 2.0),
        (10 * LAG_TOLERATED_MS, 10.0),
        (10_000 * LAG_TOLERATED_MS, 1 / SHARE_MIN),
    ],
)
async def test_more_lag_lowers_the_rate_down_to_a_floor(
    clock: list[float], late_ms: float, times: float
) -> None:
    """Event loop lag reduces the rate of background work, but never below a minimum."""
    throttle = Throttle(BackgroundBudget(lambda: late_ms), MIB)
    for _ in range(4):
        await throttle.pace(MIB // 4)
    assert sum(clock) == pytest.approx(times)


async def test_the_full_rate_returns_when_the_lag_ends(clock: list[float]) -> None:
    """Each step uses the current lag, so the full rate returns as soon as the lag is gone."""
    lag_ms = itertools.chain([LAG_TOLERATED_MS * 4], itertools.repeat(0.0))
    throttle = Throttle(BackgroundBudget(lambda: next(lag_ms)), MIB)
    for _ in range(3):
        await throttle.pace(MIB)
    assert clock == pytest.approx([4.0, 1.0, 1.0])


@pytest.mark.parametrize("requested_rate", [0, 10 * BYTES_PER_S])
async def test_a_requested_rate_cannot_exceed_the_node_limit(
    clock: list[float], requested_rate: int
) -> None:
    """A caller can request a lower rate than the node's limit, but not a higher one."""
    await Throttle(BackgroundBudget(lambda: 0.0), requested_rate).pace(BYTES_PER_S)
    assert sum(clock) == pytest.approx(1.0)


async def test_many_small_rows_are_paced_by_their_number(clock: list[float]) -> None:
    """Work on many small rows is limited by their number as well as by their size."""
    await Throttle(BackgroundBudget(lambda: 0.0)).pace(size_bytes=10, rows=500, rows_per_s=1_000)
    assert sum(clock) == pytest.approx(0.5)
