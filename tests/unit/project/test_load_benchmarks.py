"""Tests of the verdicts, reports and methods of the benchmarks load, mix, overload and others."""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from bench import figures
from bench.load import command, events, mix, overload, run
from bench.load.events import ClusterEvent
from bench.load.intervals import IntervalLoad, LoadInterval
from bench.load.overload import OverloadRound, OverloadSeries, OverloadStep, format_report
from bench.load.report import RECORDED_REQUESTS, LoadBenchmarkReport
from bench.load.resources import GENERATOR, ResourceSample
from bench.neighbours.run import choose_caller_core
from bench.neighbours.workloads import WORKLOADS
from bench.publish import pages
from bench.publish.tables import CONDITIONS_LABEL, RecordedResult

from mailraft.cluster.loadtest.plan import LoadPlan
from mailraft.cluster.loadtest.result import LoadTestResult
from mailraft.cluster.loadtest.statistics import RequestSample, SampleBatch
from mailraft.wire import errors
from mailraft.wire.fairness.fair_queue import OVERLOADED_S
from virtual_time import in_virtual_time


def build_result(successful: int, lost: int = 0) -> Any:
    """Return the result of a load test of 240 s with the given number of calls per second."""
    result = LoadTestResult(LoadPlan(), unchecked_processes=0)
    result.mail.lost = lost
    for second in range(1, 241):
        samples = [RequestSample("read", 900 if second == 1 else 10, 0, "")] * successful
        result.statistics.add(SampleBatch(samples))
        result.statistics.end_interval(second, 1, users=4)
    return result.to_json()


def build_report(
    event_end_s: float = 90, lost: int = 0, requests: int = 2400, time_limit_s: float = 600
) -> LoadBenchmarkReport:
    """Return the report of 2,400 requests, during which a node is added."""
    samples = [
        ResourceSample(1, 10, {GENERATOR: 80}, {GENERATOR: 1}, {GENERATOR: 7}),
        ResourceSample(120, 1200, {GENERATOR: 500}, {}, {GENERATOR: 500}),
        ResourceSample(240, 2400, {GENERATOR: 90, "n4": 200}, {"n4": 3}, {GENERATOR: 8, "n4": 40}),
        ResourceSample(250, 2400, {GENERATOR: 999}, {GENERATOR: 50}, {GENERATOR: 999}),
    ]
    event = ClusterEvent("node added", 60, event_end_s, 600, "done")
    return LoadBenchmarkReport(
        build_result(10, lost=lost), 4, [event], samples, requests, time_limit_s, 250
    )


def test_load_report_keeps_peaks_and_omits_the_final_check() -> None:
    """A merged row has the worst p99, and resources count only while the load runs."""
    lines = build_report().format_lines()
    assert "| the generator's share of CPU time | 25% |" in lines
    assert "| node added | 600 | 1.00 | 30 | yes | done |" in lines
    assert "| 0.03 | 10 | 455 | 900 | 80 | - |" in lines
    history_end = lines.index("| 4.00 | 10 | 10 | 10 | 90 | 200 |")
    assert lines[history_end + 1] == ""


def test_load_report_compares_the_first_tenth_with_the_last() -> None:
    """Neither the middle of the run nor the final check counts."""
    report = build_report()
    for interval in report.result["history"][24:]:
        interval["requests"] = 4 if interval["time_s"] > 216 else 1_000
    assert report.format_lines()[-5:] == [
        "| requests per second | 10 | 4 |",
        "| generator, highest memory, MiB | 80 | 90 |",
        "| n4, highest memory, MiB | - | 200 |",
        "| generator, most open files | 7 | 8 |",
        "| n4, most open files | - | 40 |",
    ]


def test_load_verdict() -> None:
    """A run fails with lost mail or too few requests, and a full one with a late event."""
    assert not build_report().list_problems()
    assert build_report(lost=1).list_problems() == ["lost messages: 1"]
    assert build_report(requests=2401).list_problems() == ["only 2,400 of 2,401 requests were made"]
    late = build_report(event_end_s=241, requests=RECORDED_REQUESTS)
    assert "only after the load" in late.list_problems()[-1]


def test_the_time_limit_is_no_failure() -> None:
    """A run that reaches its time limit says so, and still fails with lost mail or a late event."""
    limits = {"requests": RECORDED_REQUESTS, "time_limit_s": 240}
    report = build_report(**limits)
    assert not report.list_problems()
    sentence = "The run reached its time limit of 4 minutes before the planned 1,000,000 requests."
    assert sentence in report.format_lines()
    assert build_report(lost=1, **limits).list_problems() == ["lost messages: 1"]
    assert build_report(event_end_s=241, **limits).list_problems()


def test_writes_are_counted() -> None:
    """Deliveries, flag changes and sent mail are the writes."""
    report = build_report()
    requests = report.result["requests"]
    for name, count in {"receive": 100, "flag": 20, "send": 3, "list": 4000}.items():
        requests[name] = {**requests["read"], "count": count}
    assert "| writes | 123 |" in report.format_lines()


@pytest.mark.parametrize(("requests_per_s", "starts_s"), [(1, [15, 30, 45]), (50, [3, 6, 9])])
async def test_events_follow_the_limit_that_is_nearer(monkeypatch, requests_per_s, starts_s):
    """With limits of 100 s and 1,000 requests, a slow and a fast run both get all events."""
    clock_s = 0
    started_s = []

    async def advance_clock(_):
        nonlocal clock_s
        clock_s += 1

    async def record_event():
        started_s.append(clock_s)

    monkeypatch.setattr(events, "time", mock.Mock(monotonic=lambda: clock_s))
    monkeypatch.setattr(events, "asyncio", mock.Mock(sleep=advance_clock, timeout=asyncio.timeout))
    command = mock.Mock(count_requests=lambda: 1 + clock_s * requests_per_s)
    command.process.returncode = None
    schedule = events.EventSchedule(mock.Mock(), mock.Mock())
    for name in ("_kill_node", "_add_node", "_split_shard"):
        monkeypatch.setattr(schedule, name, record_event)
    monkeypatch.setattr(schedule, "_wait_for_replicas", mock.AsyncMock())
    await schedule.run(command, seconds=100, requests=1_000)
    assert started_s == starts_s


def build_step(successful: int, rejected: int = 0) -> OverloadStep:
    """Return one second that was to offer twice a capacity of 10 calls per second."""
    samples = [RequestSample("read", 10, 0, "")] * successful
    samples += [RequestSample("read", 1, 0, "OVERLOADED")] * rejected
    interval = LoadInterval(0, 1, len(samples), samples)
    return OverloadStep(2, [OverloadRound(20, 10, interval)])


def test_rejections_are_expected_under_overload() -> None:
    """A step passes with rejected calls, which have no part in its latencies."""
    step = build_step(8, rejected=12)
    assert not step.list_problems()
    assert step.format_row() == ["2 ×", "20", "8", "0.80 (0.80–0.80)", "12", "0", "10", "10", "10"]


@pytest.mark.parametrize(
    ("successful", "rejected", "expected"),
    [(5, 15, "collapsed to 0.50"), (10, 8, "offered only 18 of 20")],
)
def test_overload_verdict(successful: int, rejected: int, expected: str) -> None:
    """A step fails after a collapse, and with a slow generator."""
    [problem] = build_step(successful, rejected).list_problems()
    assert expected in problem


def build_series(workload: mock.Mock, read: Any) -> OverloadSeries:
    """Return a series whose only request is a call of `read`."""
    workload.plan = LoadPlan(mix={"read": 1})
    workload.requests = {"read": read}
    return OverloadSeries(IntervalLoad(workload), seconds=4, deadline_s=2)


@in_virtual_time
async def test_a_drifting_core_does_not_decide_the_share() -> None:
    """A server that refuses the excess at no cost keeps its whole capacity in each round."""
    workload = mock.Mock()
    free_s = 0.0

    async def read() -> int:
        """Serve 100 calls per second at first, and one less with each second."""
        nonlocal free_s
        now_s = time.monotonic()
        start_s = max(free_s, now_s)
        if start_s - now_s > workload.deadline_s / 2:
            raise errors.OverloadedError
        free_s = start_s + 1 / (100 - start_s)
        await asyncio.sleep(free_s - now_s)
        return 0

    [step] = await build_series(workload, read).measure([2], rounds=2)
    first, second = step.rounds
    assert second.capacity_per_s < 0.9 * first.capacity_per_s
    assert [first.share, second.share] == pytest.approx([1, 1], abs=0.03)
    assert not step.list_problems()


@in_virtual_time
async def test_the_capacity_is_measured_after_the_refusals_have_ended() -> None:
    """For some time after an overload, a server also refuses a load that it could serve."""
    workload = mock.Mock()
    refuses_until_s = 0.0

    async def read() -> int:
        nonlocal refuses_until_s
        await asyncio.sleep(1)
        if workload.deadline_s == 2:  # This is the offered load, and not that of the capacity.
            refuses_until_s = time.monotonic() + OVERLOADED_S
        if time.monotonic() < refuses_until_s:
            raise errors.OverloadedError
        return 0

    [step] = await build_series(workload, read).measure([2], rounds=1)
    assert step.rounds[0].capacity_per_s == overload.CAPACITY_USERS


@in_virtual_time
async def test_no_pause_follows_a_load_without_failures() -> None:
    """The speed of a core drifts, so the intervals stay as close together as they can."""
    workload = mock.Mock(plan=LoadPlan(mix={"read": 1}))
    load = IntervalLoad(workload)
    with mock.patch.object(asyncio, "sleep", mock.AsyncMock()) as sleep:
        await load.wait_for_recovery()
    sleep.assert_awaited_once_with(0)


@pytest.mark.parametrize(
    ("cores", "shared", "separate"), [([4], 4, 4), ([4, 5], 5, 4), ([4, 5, 6, 7], 5, 6)]
)
def test_the_expiring_caller_leaves_the_core_of_the_router(
    cores: list[int], shared: int, separate: int
) -> None:
    """It gets a core of its own if there is one, and the other busy users stay where they were."""
    chosen = {name: choose_caller_core(name, cores) for name in WORKLOADS}
    assert chosen.pop("grpc-expiring") == separate
    assert set(chosen.values()) == {shared}


@in_virtual_time
async def test_a_capacity_with_failed_calls_is_rejected() -> None:
    """It would be too low, and every share too high."""

    async def read() -> int:
        await asyncio.sleep(2)
        raise errors.OverloadedError

    with pytest.raises(command.LoadBenchmarkError, match="OVERLOADED"):
        await build_series(mock.Mock(), read).measure([2], rounds=1)


def build_mix_report() -> list[str]:
    """Return the report of two loads with one round each."""
    samples = [RequestSample("read", 7, 0, ""), RequestSample("read", 89, 0, "")]
    interval = mix.MixInterval(LoadInterval(0, 1, samples=samples), 87, 40, 10)
    return mix.format_report({each: [mix.MixRound(interval, 2 / each)] for each in (0.25, 0.5)})


@pytest.mark.slow
def test_reports_can_be_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The page and the plots find their cells, so that publishing cannot fail after a long run."""
    from bench.publish import plots  # noqa: PLC0415 - matplotlib takes long to import

    shutil.copytree(figures.RESULTS, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    reports = {
        "load": build_report().format_lines(),
        "overload": format_report([build_step(8, rejected=12)], 2),
        "mix": build_mix_report(),
    }
    for name, lines in reports.items():
        heading = [figures.format_provenance(name), f"{CONDITIONS_LABEL}: 0.", ""]
        (tmp_path / f"{name}.md").write_text("\n".join([*heading, *lines, ""]), "utf-8")
    assert "node added" in plots.draw(RecordedResult("load"))
    assert "8 of 20" in plots.draw(RecordedResult("overload"))
    page = pages.render_pages()[figures.ROOT / "docs/figures.md"]
    assert "| requests | 2,400 |" in page
    assert "| 0.5 × | 2 (2–2) | 0.50 | 87 (87–87) | 40 (40–40) | 10 (10–10) |" in page
    assert "| read | 7 / 89 | 7 / 89 |" in page
    assert "0 of its 2,400 requests were writes.\nThe run ended within its time limit" in page
    assert "| 2 × | 20 | 8 |" in page


async def test_a_failed_event_fails_the_run(monkeypatch, tmp_path):
    """A run without its split must not be published as a success."""
    for name in ("command", "AdminClient", "EventSchedule", "ResourceMonitor"):
        monkeypatch.setattr(run, name, mock.MagicMock())
    run.command.LoadBenchmarkError = RuntimeError
    run.command.start_cluster().__aenter__.return_value = mock.Mock()
    load_test = run.command.start_load_test().__aenter__.return_value
    load_test.wait_for_result.return_value = build_result(10)
    run.ResourceMonitor().run = mock.AsyncMock()
    run.EventSchedule.return_value = mock.AsyncMock(completed=[], problems=["no split"])
    options = mock.Mock(requests=2_400, accounts=None, workers=1, users=4, seconds=600)
    with pytest.raises(RuntimeError, match="no split"):
        await run._measure(options, tmp_path, tmp_path)
