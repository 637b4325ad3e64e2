"""Samples the resources of each process, and prints the progress of a load test."""

from __future__ import annotations

import asyncio
import json
import time
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple

import psutil  # type: ignore[import-untyped]

from bench import harness
from bench.load.command import LoadCommand
from mailraft.cluster.local.cluster import LocalCluster

GENERATOR = "generator"
SAMPLE_INTERVAL_S = 3.0
SAMPLES_PER_PROGRESS_LINE = 10


class ResourceSample(NamedTuple):
    """Each process's resident memory, CPU time since the previous sample, and open files."""

    time_s: float
    requests: int
    memory_mib: dict[str, float]
    cpu_s: dict[str, float]
    open_files: dict[str, int]


class ResourceMonitor:
    """Collects samples, and appends each to samples.jsonl, where it survives a failure."""

    def __init__(self, cluster: LocalCluster, command: LoadCommand) -> None:
        self._cluster = cluster
        self._command = command
        self._cpu_s_by_pid: dict[int, float] = {}  # A restarted node counts from 0 again.
        self.samples: list[ResourceSample] = []

    async def run(self) -> None:
        """Take samples until the task is cancelled."""
        while True:
            sample = self._take_sample()
            self.samples.append(sample)
            with (self._command.directory / "samples.jsonl").open("a") as file:
                print(json.dumps(sample._asdict()), file=file)
            if len(self.samples) % SAMPLES_PER_PROGRESS_LINE == 0:
                _print_progress(self.samples[-SAMPLES_PER_PROGRESS_LINE], sample)
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def _take_sample(self) -> ResourceSample:
        roots = {each.name: each.pid for each in self._cluster.children() if each.running}
        if self._command.process.returncode is None:
            roots[GENERATOR] = self._command.process.pid
        memory_mib: defaultdict[str, float] = defaultdict(float)
        cpu_s: defaultdict[str, float] = defaultdict(float)
        open_files: defaultdict[str, int] = defaultdict(int)
        for name, root in roots.items():
            for pid in harness.list_descendants([root]):
                # Only root can list the open files of a process that is exiting.
                with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                    memory_mib[name] += harness.memory_mib(pid)
                    process = psutil.Process(pid)
                    times = process.cpu_times()
                    total_s = times.user + times.system
                    cpu_s[name] += total_s - self._cpu_s_by_pid.get(pid, 0.0)
                    self._cpu_s_by_pid[pid] = total_s
                    open_files[name] += process.num_fds()
        requests = self._command.count_requests()
        return ResourceSample(
            time.time(), requests, dict(memory_mib), dict(cpu_s), dict(open_files)
        )


def _print_progress(earlier: ResourceSample, sample: ResourceSample) -> None:
    rate = (sample.requests - earlier.requests) / (sample.time_s - earlier.time_s)
    memory = ", ".join(f"{name} {mib:,.0f}" for name, mib in sample.memory_mib.items())
    line = f"{time.strftime('%X')} {sample.requests:,} requests, {rate:,.0f}/s; MiB: {memory}"
    print(line, flush=True)
