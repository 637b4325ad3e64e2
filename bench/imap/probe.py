"""Runs `mailraft gateway` with a probe that reports its CPU time, memory and event loop stalls.

The probe measures stalls in CPU time of the event loop's thread, so they do not depend on the load
of the machine. It needs Linux and glibc. Each line on standard input requests one report on
standard output, and starts the next measurement.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from mailraft.cluster import cli
from mailraft.cluster.process.gateway import GatewayProcess

TICK_S = 0.005


class Usage(NamedTuple):
    """What the gateway used during one measurement. The memory is the growth of its peak RSS."""

    cpu_s: float
    memory_mib: float
    stall_s: float


class ProbedGateway:
    """The parent's handle of a gateway process with a probe."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def usage(self) -> Usage:
        """Return the usage since the previous call. The first call waits for the start."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(file=self._process.stdin, flush=True)
        report = self._process.stdout.readline()
        if not report:
            raise RuntimeError("the gateway process has exited")
        return Usage(*map(float, report.split()))


@contextmanager
def probed_gateway(config: Path, log_path: Path) -> Iterator[ProbedGateway]:
    """Start a gateway, wait until it listens, and kill it afterwards."""
    command = [sys.executable, "-P", __file__, "gateway", "--config", str(config)]
    pipe = subprocess.PIPE
    with (
        log_path.open("ab") as log,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, text=True) as process,
    ):
        try:
            gateway = ProbedGateway(process)
            gateway.usage()
            yield gateway
        finally:
            process.kill()


class _Probe:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reset()
        self._tick()
        self._loop.add_reader(sys.stdin.fileno(), self._report)

    def _reset(self) -> None:
        ctypes.CDLL(None).malloc_trim(0)  # Memory that was freed would hide the next growth.
        Path("/proc/self/clear_refs").write_text("5")  # This resets the peak RSS.
        self._start_mib, self._stall_s = _peak_rss_mib(), 0.0
        self._start_cpu_s, self._last_tick_s = time.process_time(), time.thread_time()

    def _record_stall(self) -> None:
        now_s = time.thread_time()
        self._stall_s, self._last_tick_s = max(self._stall_s, now_s - self._last_tick_s), now_s

    def _tick(self) -> None:
        self._record_stall()
        self._loop.call_later(TICK_S, self._tick)

    def _report(self) -> None:
        if not os.read(sys.stdin.fileno(), 1):  # The parent has exited.
            os.kill(os.getpid(), signal.SIGKILL)
        self._record_stall()
        cpu_s = time.process_time() - self._start_cpu_s
        usage = Usage(cpu_s, max(_peak_rss_mib() - self._start_mib, 0), self._stall_s)
        self._reset()
        print(*usage, flush=True)


def _peak_rss_mib() -> float:
    [kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kib) / 1024


def _run_gateway() -> None:
    start = GatewayProcess.start

    async def start_with_probe(process: GatewayProcess) -> str:
        addresses = await start(process)
        _Probe()
        return addresses

    with mock.patch.object(GatewayProcess, "start", start_with_probe):
        cli.main()


if __name__ == "__main__":
    _run_gateway()
