"""Background work keeps to its rate limit, and slows down while the event loop lags."""

import asyncio
import itertools
from functools import partial
from types import SimpleNamespace

import pytest
from tests.sim.virtual_time import open_virtual_runner

from mailraft.node.common import throttle as throttling
from mailraft.node.common.throttle import (
    BYTES_PER_S,
    LAG_TOLERATED_MS,
    SHARE_MIN,
    BackgroundBudget,
    Throttle,
)
from virtual_time import pass_virtual_time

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


def count_steps(budget, steps, request_interval_s=0.01):
    """Repeat each step concurrently for ten simulated seconds, and return how often each ran."""
    counts = [0] * len(steps)

    async def serve():
        while True:
            budget.note_activity()
            await pass_virtual_time(request_interval_s)

    async def repeat(number):
        while True:
            await steps[number]()
            counts[number] += 1

    async def run():
        work = [serve(), *map(repeat, range(len(steps)))]
        await asyncio.wait([asyncio.create_task(each) for each in work], timeout=10)

    with open_virtual_runner() as runner:
        runner.run(run())
    return counts


@pytest.mark.parametrize(
    ("limits", "rates"), [([64, 64, 64, 64], [32, 32, 32, 32]), ([8, 64], [8, 64])]
)
def test_all_work_shares_one_throughput(limits, rates):
    """The total is limited, and a low limit of one kind of work slows only that work."""
    budget = BackgroundBudget()
    steps = [partial(Throttle(budget, each * MIB).pace, MIB) for each in limits]
    assert [each / 10 for each in count_steps(budget, steps)] == pytest.approx(rates, rel=0.05)


@pytest.mark.parametrize(
    ("tasks", "is_new", "request_interval_s", "share"),
    [
        (1, True, 60, 1.0),
        (1, True, 1, 0.75),
        (1, True, 0.01, throttling.CPU_SHARE_MIN),
        (1, False, 0.01, throttling.CPU_SHARE_NORMAL),
        (2, False, 0.01, throttling.CPU_SHARE_NORMAL),
    ],
)
def test_the_cpu_share_depends_on_the_load_and_the_age_of_the_backlog(
    tasks, is_new, request_interval_s, share
):
    """Under constant load, the share starts small and has a limit for all tasks together."""
    budget = BackgroundBudget()
    step_s = 0.004

    async def step(throttle):
        if is_new:
            throttle.begin_backlog()
        await pass_virtual_time(step_s)
        await throttle.pace_cpu(step_s)

    steps = [partial(step, Throttle(budget)) for _ in range(tasks)]
    total = sum(count_steps(budget, steps, request_interval_s))
    assert total * step_s / 10 == pytest.approx(share, rel=0.05)


@pytest.mark.parametrize(("request_interval_s", "share"), [(0.01, throttling.STALL_SHARE), (60, 1)])
def test_reads_may_stall_a_busy_node_only_briefly(request_interval_s, share):
    """Reads that hold the GIL get a small share of the time, unless no request would wait."""
    stalls = []
    budget = BackgroundBudget(stalled_s=lambda: sum(stalls))
    throttle = Throttle(budget)

    async def step():
        await pass_virtual_time(0.01)
        stalls.append(0.01)
        await throttle.pace(0)

    count_steps(budget, [step], request_interval_s)
    assert sum(stalls) / 10 == pytest.approx(share, rel=0.05)


UNIT_S = 0.005  # The duration of the smallest step in the following tests.
UNIT_BYTES = 128 * 1024


def create_step(throttle, wait_s, durations_s):
    """Return a step that waits for the event loop, works, and adds its duration to a list."""

    async def step():
        await pass_virtual_time(wait_s)
        scale = throttle.sizer.scale
        with throttle.sizer.measure():
            await pass_virtual_time(scale * UNIT_S)
        durations_s.append(scale * UNIT_S)
        await throttle.pace(int(scale * UNIT_BYTES))

    return step


@pytest.mark.parametrize("wait_s", [0, 0.03, 0.09])
@pytest.mark.parametrize(
    ("tasks", "share"), [(1, throttling.GUARANTEED_SHARE), (2, throttling.GUARANTEED_SHARE_TOTAL)]
)
def test_measured_work_keeps_its_share_on_a_saturated_node(wait_s, tasks, share):
    """Neither the lag nor the waits of each step reduce the share, and all work has one limit."""
    budget = BackgroundBudget(lambda: 10_000.0)
    durations_s = []
    count_steps(budget, [create_step(Throttle(budget), wait_s, durations_s) for _ in range(tasks)])
    assert sum(durations_s) / 10 == pytest.approx(share, rel=0.05)


def test_the_guarantee_does_not_exceed_a_configured_rate():
    """The steps stay small too, because larger ones would only cause bursts."""
    budget = BackgroundBudget(lambda: 10_000.0)
    durations_s = []
    [steps] = count_steps(budget, [create_step(Throttle(budget, MIB // 4), 0.1, durations_s)])
    assert max(durations_s) == UNIT_S
    assert 0 < steps * UNIT_BYTES / 10 <= MIB // 4


@pytest.mark.parametrize(("wait_s", "request_interval_s"), [(0.001, 0.01), (0.3, 60)])
def test_steps_grow_only_if_requests_delay_them(wait_s, request_interval_s):
    """A lightly loaded node keeps its latency, and a slow receiver alone changes nothing."""
    budget = BackgroundBudget()
    durations_s = []
    count_steps(budget, [create_step(Throttle(budget), wait_s, durations_s)], request_interval_s)
    assert set(durations_s) == {UNIT_S}


@pytest.mark.parametrize("unit_s", [0.0001, 0.04])
def test_a_step_is_bounded_and_shrinks_when_the_waits_end(unit_s):
    """Cheap work is limited by the size of a step, and expensive work by its duration."""
    sizer = throttling.StepSizer()
    for _ in range(10):
        sizer.work_s = sizer.scale * unit_s
        sizer.finish_step(60, throttling.GUARANTEED_SHARE)
    expected = min(throttling.STEP_SCALE_MAX, throttling.STEP_MAX_S / unit_s)
    assert sizer.scale == pytest.approx(expected)
    sizer.work_s = sizer.scale * unit_s
    sizer.finish_step(0, throttling.GUARANTEED_SHARE)
    assert sizer.scale == 1


@pytest.mark.parametrize(
    ("urgent_s", "share"), [(60, throttling.GUARANTEED_SHARE), (0, throttling.CPU_SHARE_MIN)]
)
def test_a_new_backlog_gets_the_guaranteed_share_while_it_is_urgent(monkeypatch, urgent_s, share):
    """It returns to the smallest share once no request waits for it."""
    monkeypatch.setattr(throttling, "URGENT_S", urgent_s)
    budget = BackgroundBudget()
    throttle = Throttle(budget)

    async def step():
        throttle.begin_backlog()
        throttle.note_urgency()
        await pass_virtual_time(UNIT_S)
        await throttle.pace_cpu(UNIT_S)

    [count] = count_steps(budget, [step])
    assert count * UNIT_S / 10 == pytest.approx(share, rel=0.05)


def test_an_old_backlog_gets_the_guaranteed_share_despite_waits(monkeypatch):
    """An index therefore catches up even if the node is saturated by writes."""
    monkeypatch.setattr(throttling, "RAMP_S", 0.01)
    budget = BackgroundBudget()
    throttle = Throttle(budget)
    durations_s = []

    async def step():
        if not durations_s:
            throttle.begin_backlog()
        durations_s.append(throttle.sizer.scale * UNIT_S)
        await pass_virtual_time(0.05 + durations_s[-1])
        await throttle.pace_cpu(durations_s[-1])

    count_steps(budget, [step])
    assert sum(durations_s) / 10 == pytest.approx(throttling.GUARANTEED_SHARE, rel=0.05)
