"""The statistics of a whole run. Locust's own can be reset on its web page."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

_PERCENTILES: Final = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1}


class RequestSample(NamedTuple):
    name: str
    latency_ms: float
    size_bytes: int
    failure_reason: str


class SampleBatch(NamedTuple):
    """What a process has measured since its previous report."""

    samples: Sequence[RequestSample] = ()
    retries: Mapping[str, int] = {}
    dropped: int = 0
    backlog: int = 0
    unmet_levels: int = 0


class RequestTally:
    """Counts requests, and keeps a histogram of the latencies of the successful ones."""

    def __init__(self) -> None:
        self.count = 0
        self.failed = 0
        self._latencies: Counter[float] = Counter()

    def add(self, latency_ms: float | None) -> None:
        """Count a request. None stands for a failure, whose speed would flatter the result."""
        self.count += 1
        if latency_ms is None:
            self.failed += 1
        else:
            self._latencies[latency_ms] += 1

    def compute_percentiles(self) -> dict[str, float]:
        """Return the nearest-rank percentiles, which are 0 if no request has succeeded."""
        percentiles = dict.fromkeys(_PERCENTILES, 0.0)
        faster = 0
        for latency_ms, count in sorted(self._latencies.items()):
            for name, share in _PERCENTILES.items():
                if faster < share * (self.count - self.failed):
                    percentiles[name] = latency_ms
            faster += count
        return percentiles

    def to_json(self) -> dict[str, Any]:
        return {
            "count": self.count,
            "failed": self.failed,
            **self.compute_percentiles(),
            "latency_counts": {f"{ms:g}": count for ms, count in sorted(self._latencies.items())},
        }


class RunStatistics:
    """Sums up the batches of all processes, in total and for each interval."""

    def __init__(self) -> None:
        self.total = RequestTally()
        self.requests: defaultdict[str, RequestTally] = defaultdict(RequestTally)
        self.retries: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self.dropped = 0
        self.backlog = 0
        self.unmet_levels = 0
        self.history: list[dict[str, float]] = []
        self._interval = RequestTally()
        self._interval_dropped = 0

    @property
    def duration_s(self) -> float:
        return sum(each["interval_s"] for each in self.history)

    def add(self, batch: SampleBatch) -> None:
        for name, latency_ms, _, reason in batch.samples:
            rounded_ms = None if reason else _round_latency(latency_ms)
            self.total.add(rounded_ms)
            self.requests[name].add(rounded_ms)
            self._interval.add(rounded_ms)
            if reason:
                self.failures[reason] += 1
        self.retries.update(batch.retries)
        self.dropped += batch.dropped
        self._interval_dropped += batch.dropped
        self.backlog += batch.backlog
        self.unmet_levels += batch.unmet_levels

    def end_interval(self, time_s: float, interval_s: float, users: int) -> bool:
        """Add an interval to the history, or return False if the test was idle during it."""
        if not users and not self._interval.count:
            return False
        entry = {
            "time_s": time_s,
            "interval_s": interval_s,
            "users": users,
            "requests": self._interval.count,
            "failures": self._interval.failed,
            "dropped": self._interval_dropped,
        }
        self.history.append(entry | self._interval.compute_percentiles())
        self._interval = RequestTally()
        self._interval_dropped = 0
        return True


def _round_latency(latency_ms: float) -> float:
    """Keep at most three significant digits, which bounds the size of a histogram."""
    return round(latency_ms, 1) if latency_ms < 100 else float(f"{latency_ms:.3g}")
