"""One timer serves the Raft steps, the periodic tasks and the measurement of event loop lag."""

import asyncio
import math
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from mailraft.node.common import throttle
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.timer import NodeTimer, end_sleep
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.runtime import loop as runtime_loop

PERIOD_S = 0.1


class FakeTime:
    """Drives a NodeTimer with a fake clock, in place of the event loop's timers."""

    def __init__(self):
        self.now, self.starts, self.expiries, self.deadlines = 0.0, 0, 0, []
        self.pending = None
        self.timer = NodeTimer(PERIOD_S, lambda: self.now, self.on_deadline)

    def on_deadline(self):
        self.deadlines.append(self.now)
        self.timer.set_deadline(self.now + PERIOD_S)

    def call_later(self, delay_s, callback):
        assert self.pending is None, "only one timer runs at a time"
        self.starts += 1
        self.pending = self.now + delay_s, callback
        return SimpleNamespace(cancel=lambda: setattr(self, "pending", None))

    def run_until(self, end_s):
        while self.pending is not None and self.pending[0] <= end_s:
            (at_s, callback), self.pending = self.pending, None
            self.now = max(self.now, at_s)
            self.expiries += 1
            callback()
        self.now = end_s


@pytest.fixture
async def fake(monkeypatch):
    """Return a started timer on a fake clock."""
    fake = FakeTime()
    loop = SimpleNamespace(
        call_later=fake.call_later, create_future=asyncio.get_running_loop().create_future
    )
    monkeypatch.setattr(
        "mailraft.node.common.timer.asyncio", SimpleNamespace(get_running_loop=lambda: loop)
    )
    monkeypatch.setattr(throttle, "time", SimpleNamespace(monotonic=lambda: fake.now))
    fake.timer.set_deadline(PERIOD_S)
    return fake


async def test_sleeping_tasks_add_no_wake_ups(fake):
    """Tasks wake at the expiry that is nearest to the end of their sleep."""
    sleeps = [fake.timer.sleep(seconds) for seconds in (0.33, 0.57, 1.0, 2.0)]
    fake.run_until(0.55)
    assert [each.done() for each in sleeps] == [True, False, False, False]
    fake.run_until(1.05)
    assert [each.done() for each in sleeps] == [True, True, True, False]
    assert fake.expiries == len(fake.deadlines) == 10


async def test_a_sleep_can_be_ended_or_cancelled(fake):
    """A sleep that has already ended does not disturb the other ones."""
    ended, cancelled, other = (fake.timer.sleep(0.2) for _ in range(3))
    end_sleep(ended)
    cancelled.cancel()
    assert ended.done()
    fake.run_until(0.3)
    assert other.done()


async def test_only_an_earlier_deadline_restarts_the_timer(fake):
    """A postponed deadline costs no timer, and is still not reported early."""
    fake.timer.set_deadline(0.02)
    for deadline_s in (0.03, 0.04, 0.05):
        fake.timer.set_deadline(deadline_s)
    assert fake.starts == 2
    fake.run_until(0.06)
    assert fake.deadlines == [pytest.approx(0.05, abs=0.003)]


async def test_tasks_run_without_a_deadline_until_the_timer_is_closed(fake):
    """Periodic tasks do not depend on Raft steps, and a closed timer cannot be started again."""
    fake.timer.set_deadline(math.inf)
    sleeping = fake.timer.sleep(1.0)
    fake.run_until(1.1)
    assert sleeping.done()
    assert not fake.deadlines
    fake.timer.close()
    fake.timer.set_deadline(1.1)
    assert fake.pending is None


async def test_a_late_expiry_is_loop_lag(fake):
    """A stall is reported while it lasts and for five seconds afterwards."""
    fake.run_until(1.0)
    assert fake.timer.lag.worst_ms == 0
    fake.now = fake.pending[0] + 0.7
    assert fake.timer.lag.recent_lag_ms() == pytest.approx(700)
    fake.run_until(6.0)
    assert fake.timer.lag.worst_ms == pytest.approx(700, abs=1)
    fake.run_until(8.0)
    assert fake.timer.lag.worst_ms == 0


async def test_only_a_late_step_counts_as_a_stall(fake, monkeypatch):
    """A watermark that is long overdue causes a step, but does not extend the election timeouts.

    This happens if a flush outside the Raft steps, such as that of a snapshot, ends a long silence.
    """
    fake.timer.close()
    fake.pending = None
    monkeypatch.setattr(runtime_loop, "now_s", lambda: fake.now)
    stalls_s = []
    host = SimpleNamespace(
        node=1, remove_group=None, on_stall=lambda _, missed_s: stalls_s.append(missed_s)
    )
    store = SimpleNamespace(watermark_pending=True)
    runtime = runtime_loop.Runtime(store, host, RaftSettings(), NodeMetrics(CollectorRegistry()))
    try:
        fake.now = 3_600.0
        runtime._schedule_step(fake.now + PERIOD_S)
        assert runtime.timer.deadline_s <= fake.now
        runtime._detect_stall()
        assert stalls_s == []
        fake.now += 2.0
        runtime._detect_stall()
        assert stalls_s == [2.0]
    finally:
        runtime.close()
