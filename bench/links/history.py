"""Derives latency, staleness, outages and lost writes from the calls of all callers.

All hosts share one monotonic clock, so the times of different callers can be compared exactly.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass
from itertools import accumulate, pairwise


@dataclass(slots=True)
class CallRecord:
    """One call with all its retries, as its caller saw it."""

    level: str
    account: str
    caller: int  # This is the number of the node beside the caller.
    start_s: float
    end_s: float = 0.0
    error: str = ""
    version: int = 0  # This is the UID or revision that a write got, or the highest that was read.
    digest: bytes = b""  # Only writes have a digest.

    @property
    def latency_ms(self) -> float:
        return 1000 * (self.end_s - self.start_s)


class WriteHistory:
    """The acknowledged writes, against which the results of reads are checked."""

    def __init__(self, calls: Iterable[CallRecord]) -> None:
        self._writes: dict[str, list[CallRecord]] = defaultdict(list)
        for write in sorted(list_acknowledged(calls), key=lambda each: each.end_s):
            self._writes[write.account].append(write)
        # Concurrent writes can be acknowledged in another order than that of their versions.
        self._highest = {
            account: list(accumulate((each.version for each in writes), max))
            for account, writes in self._writes.items()
        }

    def measure_staleness_s(self, read: CallRecord) -> float:
        """Return how long before a read began the first write that it missed was acknowledged."""
        highest = self._highest.get(read.account, [])
        missed = bisect_right(highest, read.version)
        if missed == len(highest):
            return 0.0
        return max(0.0, read.start_s - self._writes[read.account][missed].end_s)


def list_successes(calls: Iterable[CallRecord]) -> list[CallRecord]:
    return [each for each in calls if not each.error]


def list_acknowledged(calls: Iterable[CallRecord]) -> list[CallRecord]:
    return [each for each in list_successes(calls) if each.digest]


def list_lost(calls: Iterable[CallRecord], stored: Container[bytes]) -> list[CallRecord]:
    return [each for each in list_acknowledged(calls) if each.digest not in stored]


def measure_outage_s(calls: Iterable[CallRecord], start_s: float, end_s: float) -> float:
    """Return the longest part of a period in which no call succeeded."""
    times_s = sorted(each.end_s for each in list_successes(calls) if start_s < each.end_s < end_s)
    return max(after - before for before, after in pairwise([start_s, *times_s, end_s]))
