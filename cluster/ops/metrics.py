"""Scrapes the /metrics endpoints of processes, and computes rates and latencies between scrapes."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from prometheus_client.parser import text_string_to_metric_families

from mailraft.cluster.control.topology.addresses import split_address

DEADLINE_S = 2.0
PAGE_BYTES_MAX = 16 * 1024 * 1024

Labels = frozenset[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Scrape:
    """The samples of one /metrics scrape and its event loop time.

    It is empty if the scrape failed.
    """

    at_s: float = 0.0
    samples: Mapping[str, Mapping[Labels, float]] = field(default_factory=dict)

    def total(self, name: str, **labels: str) -> float:
        """Return the sum of all series of the metric that have the given labels."""
        required_labels = labels.items()
        series = self.samples.get(name, {})
        return sum(
            value for series_labels, value in series.items() if required_labels <= series_labels
        )

    def sum_by(self, name: str, label: str) -> dict[str, float]:
        """Return the sums of a metric's series, grouped by the values of one label."""
        sums: dict[str, float] = defaultdict(float)
        for labels, value in self.samples.get(name, {}).items():
            sums[dict(labels)[label]] += value
        return sums


@dataclass(frozen=True, slots=True)
class ScrapeInterval:
    """Two scrapes of the same process, from which rates and quantiles are computed."""

    before: Scrape
    after: Scrape

    @property
    def is_complete(self) -> bool:
        return bool(self.before.samples and self.after.samples)

    def rate(self, name: str, **labels: str) -> float:
        """Return a counter's increase per second, or 0 after a restart or if a scrape failed."""
        elapsed_s = self.after.at_s - self.before.at_s
        if not self.is_complete or elapsed_s <= 0:
            return 0.0
        increase = self.after.total(name, **labels) - self.before.total(name, **labels)
        return max(0.0, increase) / elapsed_s

    def quantile_s(self, name: str, share: float) -> float:
        """Estimate a histogram's quantile as the upper bound of the bucket that it falls into."""
        before, after = (each.sum_by(f"{name}_bucket", "le") for each in (self.before, self.after))
        counts = sorted((float(le), after[le] - before.get(le, 0.0)) for le in after)
        if not counts or counts[-1][1] <= 0:
            return 0.0
        rank, finite = share * counts[-1][1], [le for le, _ in counts if le != float("inf")]
        return next((le for le, count in counts if count >= rank and le in finite), finite[-1])


def combine_intervals(intervals: Iterable[ScrapeInterval]) -> ScrapeInterval | None:
    """Add up the processes that have responded twice, or return None if there are none."""
    complete = [each for each in intervals if each.is_complete]
    if not complete:
        return None
    before = _add_scrapes([each.before for each in complete])
    after = _add_scrapes([each.after for each in complete])
    return ScrapeInterval(before, after)


def _add_scrapes(scrapes: Sequence[Scrape]) -> Scrape:
    sums: dict[str, dict[Labels, float]] = defaultdict(lambda: defaultdict(float))
    for each in scrapes:
        for name, series in each.samples.items():
            for labels, value in series.items():
                sums[name][labels] += value
    return Scrape(scrapes[0].at_s, sums)


async def scrape_all(addresses: Iterable[str]) -> dict[str, Scrape]:
    """Scrape all addresses concurrently and return the results by address."""
    targets = list(addresses)
    return dict(zip(targets, await asyncio.gather(*map(scrape, targets)), strict=True))


async def scrape(address: str) -> Scrape:
    """Scrape the /metrics endpoint at HOST:PORT. The result is empty if the request fails."""
    page = await fetch_page(address)
    if page is None:
        return Scrape()
    return Scrape(asyncio.get_running_loop().time(), parse(page))


async def fetch_page(address: str, path: str = "/metrics") -> str | None:
    """Fetch a page of a process's monitoring endpoint, or return None if the request fails."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(DEADLINE_S):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                page = await _read_page(reader)
            finally:
                writer.close()
    except OSError, TimeoutError:
        return None
    return page.partition(b"\r\n\r\n")[2].decode(errors="replace")


def parse(page: str) -> dict[str, dict[Labels, float]]:
    """Parse a Prometheus text page into a mapping from metric name to labels to value."""
    samples: dict[str, dict[Labels, float]] = defaultdict(dict)
    for family in text_string_to_metric_families(page):
        for each in family.samples:
            samples[each.name][frozenset(each.labels.items())] = each.value
    return samples


async def _read_page(reader: asyncio.StreamReader) -> bytes:
    page = b""
    while chunk := await reader.read(64 * 1024):
        page += chunk
        if len(page) > PAGE_BYTES_MAX:
            raise OSError("the metrics page is too large")
    return page
