"""Tests of the meter that shows how close a process is to its capacity."""

import asyncio
import time
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from mailraft.common.saturation import FULL_BACKLOG_S, WINDOW_S, SaturationMeter
from virtual_time import in_virtual_time, pass_virtual_time


class SimulatedProcess:
    """A process whose work advances both the virtual time and the CPU time of its thread."""

    def __init__(self):
        self.meter = SaturationMeter()
        self.cpu_s = 0.0

    def get_cpu_s(self):
        return self.cpu_s

    async def work(self, seconds, *, batch_s, core_share=1.0):
        """Keep the event loop busy with one batch in each of its iterations."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + seconds
        while loop.time() < end_s:
            self.cpu_s += batch_s
            loop.advance(batch_s / core_share)
            await asyncio.sleep(0)


@asynccontextmanager
async def run_process():
    """Yield a process whose meter is running."""
    process = SimulatedProcess()
    with mock.patch.object(time, "thread_time", process.get_cpu_s):
        async with process.meter.run():
            yield process


@pytest.mark.parametrize(("batch", "percent"), [(0.25, 25), (0.75, 75), (1, 100), (50, 100)])
@in_virtual_time
async def test_the_saturation_follows_the_backlog_at_full_cpu_usage(batch, percent):
    """A process that is always busy has capacity left while its batches are small."""
    async with run_process() as process:
        await process.work(2, batch_s=batch * FULL_BACKLOG_S)
        assert process.meter.percent == percent
        assert process.meter.ratio == pytest.approx(percent / 100)


@in_virtual_time
async def test_waiting_for_a_shared_core_is_no_backlog():
    """Only the work that accumulates meanwhile counts."""
    async with run_process() as process:
        await process.work(2, batch_s=FULL_BACKLOG_S / 4, core_share=0.25)
        assert process.meter.percent == 25


@in_virtual_time
async def test_the_saturation_is_a_mean_over_the_time_of_the_window():
    """The rare probes of an idle process have the weight of their time, and old ones expire."""
    async with run_process() as process:
        await process.work(WINDOW_S, batch_s=5 * FULL_BACKLOG_S)
        await pass_virtual_time(WINDOW_S / 2)
        assert 45 <= process.meter.percent <= 60
        await pass_virtual_time(WINDOW_S)
        assert process.meter.percent == 0


@in_virtual_time
async def test_only_a_busy_process_is_probed_often():
    """Wake-ups are the main cost of an idle process, but a busy one needs enough samples."""
    async with run_process() as process:
        with mock.patch.object(process.meter, "_record") as record:
            await pass_virtual_time(WINDOW_S)
            assert 10 < record.call_count < 45
            record.reset_mock()
            await process.work(WINDOW_S, batch_s=FULL_BACKLOG_S)
            assert record.call_count > 100


@in_virtual_time
async def test_nothing_is_reported_before_the_first_probe():
    """Zero would claim that the process is idle."""
    async with run_process() as process:
        assert process.meter.percent is None
    await pass_virtual_time(WINDOW_S)
    assert process.meter.percent is None
