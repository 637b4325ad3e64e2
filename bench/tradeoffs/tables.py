"""Formats the result of one topology as two tables: before and after its zone has failed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from bench import figures
from bench.harness import percentile
from bench.levels import ConsistencyChoice
from bench.links.etcd import ETCD_PUT
from bench.links.history import (
    CallRecord,
    WriteHistory,
    list_lost,
    list_successes,
    measure_outage_s,
)
from bench.tradeoffs.zone_failure import BURST_S, FAR, NEAR, ZoneFailureResult

ABSENT = "-"
HEALTHY_HEADINGS = (
    "level",
    "near, ms",
    "far, ms",
    "near p95, ms",
    "far p95, ms",
    "stale, near",
    "stale, far",
    "failed calls",
)
FAILURE_HEADINGS = (
    "level",
    "cut, near",
    "cut, far",
    "stalest in the cut",
    "lost at once",
    "lost after the cut",
)


def report(result: ZoneFailureResult) -> Iterator[str]:
    history = WriteHistory(result.calls)
    round_trips = ", ".join(f"{each.round_trip_ms:g}" for each in result.topology.links)
    yield f"## {result.topology.name.capitalize()}: {round_trips} ms"
    yield ""
    rows = [list(_format_healthy(result, level, history)) for level in result.levels]
    yield from figures.table(HEALTHY_HEADINGS, rows)
    yield ""
    rows = [list(_format_failure(result, level, history)) for level in result.levels]
    yield from figures.table(FAILURE_HEADINGS, rows)
    if ETCD_PUT not in result.levels:
        yield "\netcd was not measured, because it is not installed."


def _format_healthy(
    result: ZoneFailureResult, level: ConsistencyChoice, history: WriteHistory
) -> Iterator[str]:
    # The burst and the cut would delay the calls that start just before them.
    until_s = result.cut_at_s - 2 * BURST_S
    calls = [each for each in result.calls if each.level == level.name and each.start_s < until_s]
    sides = _split_by_caller(list_successes(calls))
    yield level.name
    for share in (0.5, 0.95):
        for side in sides:
            yield f"{percentile([each.latency_ms for each in side], share):.1f}" if side else ABSENT
    for side in sides:
        yield _format_staleness(side, history) if side and not level.is_write else ABSENT
    yield str(len(calls) - len(list_successes(calls)))


def _format_staleness(reads: Sequence[CallRecord], history: WriteHistory) -> str:
    stale_s = list(filter(None, map(history.measure_staleness_s, reads)))
    if not stale_s:
        return "none"
    return f"{len(stale_s) / len(reads):.0%}, {1000 * max(stale_s):,.0f} ms"


def _format_failure(
    result: ZoneFailureResult, level: ConsistencyChoice, history: WriteHistory
) -> Iterator[str]:
    calls = [each for each in result.calls if each.level == level.name]
    during_cut = [each for each in calls if each.start_s >= result.cut_at_s]
    yield level.name
    for side in _split_by_caller(during_cut):
        outage_s = measure_outage_s(side, result.cut_at_s, result.end_s)
        yield f"{len(list_successes(side)) / len(side):.0%}, {outage_s:.1f} s"
    if level.is_write:
        lost = list_lost(calls, result.stored)
        yield ABSENT
        yield str(sum(each.end_s < result.cut_at_s for each in lost))
        yield str(len(lost))
    else:
        stalest_s = max(map(history.measure_staleness_s, list_successes(during_cut)), default=0)
        yield f"{stalest_s:.2f} s" if stalest_s else "none"
        yield from (ABSENT, ABSENT)


def _split_by_caller(calls: Sequence[CallRecord]) -> list[list[CallRecord]]:
    return [[each for each in calls if each.caller == caller] for caller in (NEAR, FAR)]
