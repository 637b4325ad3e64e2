from __future__ import annotations

import pytest
from bench.compare import message_source, report
from bench.compare.results import ComparisonScale, Results, TimedRun
from bench.compare.rows import MAILRAFT, PEERS, ROWS, ComparisonRow, cpu_s_per_1000
from bench.harness import WorkloadResult

RATE = ComparisonRow("rate", "some work", "messages/s", "etcd")
LATENCY = ComparisonRow("wait", "some wait", "ms", "etcd", digits=2)
ABSOLUTE = ComparisonRow("restart", "a restart", "s", digits=1)
TAIL = ComparisonRow("tail", "a kill", "s", "etcd", share=0.95, digits=2)


def build_slice(units: int = 1_000, took_s: float = 2.0, cpu_s: float = 0.5) -> TimedRun:
    """Return a measurement slice with 4,000 bytes written per unit and 3 failed calls."""
    done = WorkloadResult(units, took_s, p50_ms=1.5, p99_ms=9.0, client_cpu_s=1.0, failed=3)
    return TimedRun(done, cpu_s, written_bytes=4_000 * units)


def test_ratios_are_paired_by_round() -> None:
    """A round in which the machine was slow for both systems does not affect their ratio."""
    assert RATE.ratio([200.0, 20.0, 240.0], [100.0, 10.0, 120.0]) == 2.0
    # The ratios of the three rounds are 2, 1.5 and 1, and their median counts.
    assert RATE.ratio([100.0, 300.0, 900.0], [50.0, 200.0, 900.0]) == 1.5
    assert RATE.ratio([100.0, 200.0], [50.0]) == 3.0, "unpaired samples compare their summaries"


def test_a_tail_is_compared_by_its_percentile() -> None:
    """The p95 of twenty failovers ignores one outlier, but reflects two."""
    fine, bad = 0.5, 9.0
    assert TAIL.summarize([fine] * 19 + [bad]) == fine
    assert TAIL.summarize([fine] * 18 + [bad] * 2) == bad
    assert TAIL.ratio([fine] * 20, [1.0] * 18 + [2.0] * 2) == 0.25


def test_every_row_is_measurable() -> None:
    """Every baseline is a peer of its row, and every row with a workload defines its figure."""
    assert len({row.name for row in ROWS}) == len(ROWS)
    for row in ROWS:
        assert bool(row.work) == (row.figure is not None), row.name
        assert not row.baseline or row.baseline in row.others, row.name
        assert {MAILRAFT, *row.others} <= report.NAMES.keys()


def test_report_shows_ratios() -> None:
    """The report has a ratio for each row whose baseline was measured."""
    samples = {
        "rate": {MAILRAFT: [3_000.0], "etcd": [2_000.0]},
        "wait": {MAILRAFT: [0.5], "etcd": [1.0]},
        "restart": {MAILRAFT: [4.2]},
    }
    assert report.ratios_table([RATE, LATENCY, ABSOLUTE, TAIL], samples)[2:] == [
        "| some work | etcd (opaque bytes) | 1.50 |",
        "| some wait | etcd (opaque bytes) | 0.50 |",
    ]


def test_report_is_complete() -> None:
    """The report lists the peers with their versions, the costs per unit and the failed calls."""
    results = Results(
        ComparisonScale(),
        peers={"etcd": "etcd, 3 members (etcd Version: 9)"},
        samples={"bulk": {MAILRAFT: [500.0], "etcd": [400.0]}},
        slices={"bulk": {MAILRAFT: [build_slice(), build_slice(took_s=4.0)]}},
        failed={"failover": "RuntimeError: no leader"},
    )
    text = report.markdown(ROWS, results)
    assert text.startswith("`make bench NAME=compare`, 20")
    assert "\nSystems: etcd, 3 members (etcd Version: 9).\n" in text
    assert "\nNot measured: failover: RuntimeError: no leader\n" in text
    costs = "| 375 (250 to 500) | 1.50 ms | 9.0 ms | 0.500 | 4,000 | 0.38 | 6 |"
    assert f"| bulk, mailraft {costs}" in text
    assert "{" not in text, "the report has an unfilled placeholder"


def test_the_page_shows_other_systems() -> None:
    """Each system has a column, and any other baseline of a row appears next to mailraft's
    figure.
    """
    routed = next(row for row in ROWS if row.name == "router")
    samples = {
        "rate": {MAILRAFT: [3_000.0], "etcd": [2_000.0]},
        "router": {MAILRAFT: [3.0], "direct": [6.5]},
    }
    lines = report.figures_table([RATE, routed], samples, (MAILRAFT, *PEERS)).splitlines()
    assert lines[0] == "|  | mailraft | etcd |"
    assert lines[2] == "| some work, messages/s | 3,000 | 2,000 |"
    assert lines[3].endswith(", ms | 3.00 (direct 6.50) | – |")


def test_page_shows_ratios_and_failures() -> None:
    """The page shows each ratio, marks peers that store opaque bytes, and lists
    failures.
    """
    samples = {"rate": {MAILRAFT: [3_000.0], "etcd": [2_000.0]}}
    lines = list(
        report.section([RATE], Results(ComparisonScale(), samples=samples, failed={"tls": "late"}))
    )
    assert "| some work | etcd (opaque bytes) | 1.50 |" in lines
    assert "Not measured: tls: late\n" in lines


def test_two_trees_are_compared_round_by_round() -> None:
    """Two trees are compared by the median and range of their ratios, if a second tree was
    measured.
    """
    samples = {"rate": {MAILRAFT: [100.0, 300.0, 900.0], "there": [50.0, 200.0, 900.0]}}
    [line] = report.ratios([RATE, LATENCY], samples)
    assert line == "some work, messages/s: 1.50 (1.00 to 2.00) times the other tree's"
    assert not list(report.ratios([RATE], {"rate": {MAILRAFT: [1.0], "etcd": [1.0]}}))


def test_costs_are_per_unit() -> None:
    """CPU time and written bytes are reported per unit of work, whatever the size of a slice."""
    assert cpu_s_per_1000(build_slice(units=500, cpu_s=1.0)) == 2.0
    assert build_slice(units=7).written_per_unit == 4_000
    assert TimedRun(build_slice().done, 1.0, None).written_per_unit is None


def test_failed_peer_does_not_hide_other_results() -> None:
    """A peer without results is omitted from the table, and the other results are still
    reported.
    """
    table = report.costs_table({"fanout": {MAILRAFT: [build_slice()], "dovecot": []}})
    assert "mailraft" in table
    assert "Dovecot" not in table


def test_generated_messages_are_distinct() -> None:
    """Repeated corpus messages get distinct first lines, and are spread evenly over the
    mailboxes.
    """
    given = message_source.MessageSource([b"a\r\n", b"b\r\n"], mailboxes=3)
    numbers, mailboxes, raws = zip(*(given.next() for _ in range(6)), strict=True)
    assert numbers == (0, 1, 2, 3, 4, 5)
    assert mailboxes == (0, 1, 2, 0, 1, 2)
    assert len(set(raws)) == 6
    assert all(raw.endswith((b"a\r\n", b"b\r\n")) for raw in raws)


@pytest.mark.slow
def test_messages_are_between_1_and_16_kib() -> None:
    """The benchmark's messages are between 1 and 16 KiB, as docs/figures.md states."""
    loaded = message_source.load()
    assert loaded
    assert all(1_024 <= len(raw) <= 16_384 for raw in loaded)
    assert 1_024 < message_source.mean_bytes() < 16_384
