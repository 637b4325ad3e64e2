"""Formats the result of the load benchmark, and decides whether it has passed."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench import figures
from bench.load.command import format_counts
from bench.load.events import ClusterEvent
from bench.load.resources import GENERATOR, SAMPLE_INTERVAL_S, ResourceSample

RECORDED_REQUESTS = 1_000_000  # A shorter run is a trial, which may end before its events do.
HISTORY_ROWS_MAX = 120
WRITES = ("receive", "flag", "send")
# The history omits a last interval in which no request has completed.
TIME_LIMIT_TOLERANCE_S = 5.0
LATENCIES = {"p50": "p50_ms", "p95": "p95_ms", "p99": "p99_ms", "p99.9": "p999_ms", "max": "max_ms"}


@dataclass(frozen=True, slots=True)
class LoadBenchmarkReport:
    """The result.json of `mailraft load-test`, with what the benchmark has observed meanwhile."""

    result: Mapping[str, Any]
    users: int
    events: Sequence[ClusterEvent]
    samples: Sequence[ResourceSample]
    requests: int
    time_limit_s: float
    check_end_time_s: float

    @property
    def _end_time_s(self) -> float:
        return float(self.result["history"][-1]["time_s"])

    @property
    def _has_run_out_of_time(self) -> bool:
        elapsed_s = self._end_time_s - float(self.result["start_time_s"])
        is_short = int(self.result["total"]["count"]) < self.requests
        return is_short and elapsed_s >= self.time_limit_s - TIME_LIMIT_TOLERANCE_S

    def list_problems(self) -> list[str]:
        """Return the reasons why the run has failed. Reaching the time limit is not one of them."""
        problems = list(self.result["problems"])
        count = self.result["total"]["count"]
        if count < self.requests and not self._has_run_out_of_time:
            problems.append(f"only {count:,} of {self.requests:,} requests were made")
        if self.requests >= RECORDED_REQUESTS:
            late = [each.name for each in self.events if each.end_time_s > self._end_time_s]
            problems += [f"the event '{name}' has completed only after the load" for name in late]
        return problems

    def format_lines(self) -> list[str]:
        return [
            *self._format_summary(),
            "",
            self._describe_end(),
            "",
            *self._format_latencies(),
            "",
            f"Retries: {format_counts(self.result['retries'])}.",
            "",
            *self._format_events(),
            "",
            "Each row covers several of Locust's intervals. It has the median of their p50, the",
            "highest of their p99, and the highest resident memory of each process.",
            "",
            *self._format_history(),
            "",
            *self._format_tenths(),
        ]

    def _describe_end(self) -> str:
        limit = f"its time limit of {self.time_limit_s / 60:g} minutes"
        if self._has_run_out_of_time:
            return f"The run reached {limit} before the planned {self.requests:,} requests."
        return f"The run ended within {limit}."

    def _format_summary(self) -> list[str]:
        result = self.result
        samples = self._select_samples(result["start_time_s"], self._end_time_s)
        generator_s = sum(each.cpu_s.get(GENERATOR, 0) for each in samples)
        total_s = sum(sum(each.cpu_s.values()) for each in samples)
        writes = sum(each["count"] for name, each in result["requests"].items() if name in WRITES)
        rows = {
            "requests": f"{result['total']['count']:,}",
            "writes": f"{writes:,}",
            "users": f"{self.users:,}",
            "duration, minutes": f"{result['duration_s'] / 60:.1f}",
            "requests per second": f"{result['total']['count'] / result['duration_s']:,.0f}",
            "failed after all retries": f"{result['total']['failed']:,}",
            "retries": f"{sum(result['retries'].values()):,}",
            "acknowledged messages": f"{result['mail']['acknowledged']:,}",
            "lost": f"{result['mail']['lost']:,}",
            "duplicated": f"{result['mail']['duplicated']:,}",
            "final check of the mail, s": f"{self.check_end_time_s - self._end_time_s:,.0f}",
            "the generator's share of CPU time": f"{generator_s / total_s:.0%}" if total_s else "-",
        }
        return figures.table(["load test", "result"], rows.items())

    def _format_latencies(self) -> list[str]:
        kinds = sorted(self.result["requests"].items(), key=lambda each: -each[1]["count"])
        rows = [
            [name, f"{each['count']:,}", *(f"{each[key]:,.0f}" for key in LATENCIES.values())]
            for name, each in (*kinds, ("all", self.result["total"]))
        ]
        return figures.table(["request", "count", *(f"{each}, ms" for each in LATENCIES)], rows)

    def _format_events(self) -> list[str]:
        rows = [
            [
                each.name,
                f"{each.requests_before:,}",
                self._format_minute(each.start_time_s),
                f"{each.end_time_s - each.start_time_s:,.0f}",
                "yes" if each.end_time_s <= self._end_time_s else "no",
                each.outcome,
            ]
            for each in self.events
        ]
        headings = ["event", "after requests", "minute", "duration, s", "under load", "outcome"]
        return figures.table(headings, rows)

    def _format_history(self) -> list[str]:
        history = self.result["history"]
        names = self._list_processes()
        size = math.ceil(len(history) / HISTORY_ROWS_MAX)
        rows = [
            self._format_period(history[first : first + size], names)
            for first in range(0, len(history), size)
        ]
        memory = [f"{name}, MiB" for name in names]
        return figures.table(["minute", "requests/s", "p50, ms", "p99, ms", *memory], rows)

    def _format_period(self, intervals: Sequence[Any], names: Sequence[str]) -> list[str]:
        end_time_s = intervals[-1]["time_s"]
        duration_s = sum(each["interval_s"] for each in intervals)
        # A short period could fall between two samples.
        window_s = max(duration_s, 2 * SAMPLE_INTERVAL_S)
        samples = self._select_samples(end_time_s - window_s, end_time_s)
        cells = [
            self._format_minute(end_time_s),
            f"{sum(each['requests'] for each in intervals) / duration_s:,.0f}",
            f"{statistics.median(each['p50_ms'] for each in intervals):,.0f}",
            f"{max(each['p99_ms'] for each in intervals):,.0f}",
        ]
        sizes = [each.memory_mib for each in samples]
        return [*cells, *(_format_peak(sizes, name) for name in names)]

    def _format_tenths(self) -> list[str]:
        """Compare the start of the load with its end, which reveals a slowdown or a leak."""
        start_time_s = self.result["start_time_s"]
        tenth_s = (self._end_time_s - start_time_s) / 10
        first = self._describe_period(start_time_s, start_time_s + tenth_s)
        last = self._describe_period(self._end_time_s - tenth_s, self._end_time_s)
        rows = [[name, first[name], last[name]] for name in first]
        return figures.table(["part of the duration", "first tenth", "last tenth"], rows)

    def _describe_period(self, start_time_s: float, end_time_s: float) -> dict[str, str]:
        history = self.result["history"]
        intervals = [each for each in history if start_time_s < each["time_s"] <= end_time_s]
        requests = sum(each["requests"] for each in intervals)
        duration_s = sum(each["interval_s"] for each in intervals)
        cells = {"requests per second": f"{requests / duration_s:,.0f}" if duration_s else "-"}
        samples = self._select_samples(start_time_s, end_time_s)
        resources: dict[str, Sequence[Mapping[str, float]]] = {
            "highest memory, MiB": [each.memory_mib for each in samples],
            "most open files": [each.open_files for each in samples],
        }
        for resource, readings in resources.items():
            for name in self._list_processes():
                cells[f"{name}, {resource}"] = _format_peak(readings, name)
        return cells

    def _list_processes(self) -> list[str]:
        return sorted({name for each in self.samples for name in each.memory_mib})

    def _select_samples(self, start_time_s: float, end_time_s: float) -> list[ResourceSample]:
        return [each for each in self.samples if start_time_s < each.time_s <= end_time_s]

    def _format_minute(self, time_s: float) -> str:
        return f"{(time_s - self.result['start_time_s']) / 60:.2f}"


def _format_peak(readings: Sequence[Mapping[str, float]], process: str) -> str:
    values = [each[process] for each in readings if process in each]
    return f"{max(values):,.0f}" if values else "-"
