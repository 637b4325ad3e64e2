from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from bench.compare import message_source, report, run
from bench.compare.deferred import DeferredWork
from bench.compare.dovecot import DovecotClient
from bench.compare.interface import Fill
from bench.compare.mail_protocols import ProtocolClient
from bench.compare.mailraft_peer import MailraftClient
from bench.compare.mailraft_server import MailraftServer
from bench.compare.other_tree import OTHER_TREE
from bench.compare.results import ComparisonScale, Results, TimedRun
from bench.compare.rotation import Phase
from bench.compare.rows import (
    GROUPS,
    MAILRAFT,
    PEERS,
    ROWS,
    ComparisonRow,
    cpu_s_per_1000,
    p50_ms,
    per_s,
)
from bench.compare.words import choose_words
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


def test_dovecot_is_compared_over_its_own_protocols(monkeypatch: pytest.MonkeyPatch) -> None:
    """Dovecot is the baseline of exactly those workloads that use LMTP or IMAP on both sides."""
    monkeypatch.setattr(message_source, "load", lambda: [b"a"])
    compared = {row.work for row in ROWS if row.baseline == "dovecot"}
    assert compared == DovecotClient().workloads.keys() == ProtocolClient().workloads.keys()
    assert compared.isdisjoint(MailraftClient().workloads)


def test_deferred_work_is_measured_for_every_row_that_includes_it() -> None:
    """A row that needs deferred work shares its wait with no other workload."""
    planned = list(run.plan_rotation(ROWS))
    assert [row for _, rows in planned for row in rows] == list(GROUPS["rotation"])
    for phase, rows in planned:
        if any(row.figure not in {None, per_s, p50_ms} for row in rows):
            assert (phase, len({row.work for row in rows})) == (Phase.CHARGED, 1)


def test_report_shows_ratios() -> None:
    """The report has a ratio for each row whose baseline was measured."""
    samples = {
        "rate": {MAILRAFT: [3_000.0], "etcd": [2_000.0]},
        "wait": {MAILRAFT: [0.5], "etcd": [1.0]},
        "restart": {MAILRAFT: [4.2]},
    }
    assert report.ratios_table([RATE, LATENCY, ABSOLUTE, TAIL], samples)[2:] == [
        "| some work | etcd (opaque bytes) | 1.50 (1.50 to 1.50) |",
        "| some wait | etcd (opaque bytes) | 0.50 (0.50 to 0.50) |",
    ]


def test_a_section_names_only_the_systems_that_its_rows_measured() -> None:
    """A system that ran only for other rows is left out."""
    results = Results(
        ComparisonScale(),
        peers={MAILRAFT: "mailraft 1", "etcd": "etcd 2", "nats": "NATS 3"},
        samples={"rate": {MAILRAFT: [3.0], "etcd": [2.0]}, "wait": {"nats": [1.0]}},
    )
    assert "Systems: mailraft 1; etcd 2." in report.section([RATE], results, "make bench")


def test_report_is_complete() -> None:
    """The report lists the peers with their versions, the costs per unit and the failed calls."""
    results = Results(
        ComparisonScale(),
        peers={"etcd": "etcd, 3 members (etcd Version: 9)"},
        samples={"bulk": {MAILRAFT: [500.0], "etcd": [400.0]}},
        slices={"bulk": {MAILRAFT: [build_slice(), build_slice(took_s=4.0)]}},
        failed={"failover": "RuntimeError: no leader"},
        unfinished={"etcd"},
    )
    text = report.markdown(ROWS, results)
    assert text.startswith("`make bench NAME=compare`, 20")
    assert "\nSystems: etcd, 3 members (etcd Version: 9).\n" in text
    assert "\nNot measured: failover: RuntimeError: no leader\n" in text
    assert "The deferred work of etcd did not finish" in text
    costs = (
        "| 375 (250 to 500) | 1.50 ms | 9.0 ms | 0.500 | 0.000 | 0.0 | 4,000 | 0.38 | 0.00 | 6 |"
    )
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
    samples = {"rate": {MAILRAFT: [3_000.0, 2_000.0], "etcd": [2_000.0, 2_000.0]}}
    results = Results(ComparisonScale(), samples=samples, failed={"wait": "late", "tail": "no"})
    lines = list(report.section([RATE, LATENCY], results, "make"))
    assert "| some work | etcd (opaque bytes) | 1.25 (1.00 to 1.50) |" in lines
    assert [line for line in lines if "Not measured" in line] == ["Not measured: wait: late\n"]


def test_two_trees_are_compared_round_by_round() -> None:
    """Two trees are compared by the median and range of their ratios, and a row that the other
    tree cannot run is shown as absent.
    """
    samples = {
        "rate": {MAILRAFT: [100.0, 300.0, 900.0], OTHER_TREE: [50.0, 200.0, 900.0]},
        "wait": {MAILRAFT: [1.0], "etcd": [1.0]},
    }
    assert report.other_tree_table([RATE, LATENCY, TAIL], samples)[2:] == [
        "| some work, messages/s | 1.50 (1.00 to 2.00) |",
        "| some wait, ms | absent |",
    ]


def test_the_other_tree_is_not_published() -> None:
    """The other tree appears in the complete report, but nowhere in the section of the page."""
    results = Results(
        ComparisonScale(),
        peers={MAILRAFT: "mailraft", OTHER_TREE: "mailraft of elsewhere"},
        samples={"rate": {MAILRAFT: [3_000.0], OTHER_TREE: [1_777.0], "etcd": [2_000.0]}},
    )
    complete, page = report.markdown([RATE], results), report.section([RATE], results, "make")
    published = "\n".join(page)
    for text in ("elsewhere", "1,777", "other tree"):
        assert text in complete
        assert text not in published


@pytest.mark.parametrize(
    ("options", "servers", "groups"),
    [
        ("", 5, ["rotation", "standalone", "failovers"]),
        ("--rows rotation --rounds 2", 5, ["rotation"]),
        ("--rows rotation,router --against tree --only all", 6, ["rotation"]),
        ("--against tree", 2, []),
        ("--against tree --only etcd", 3, []),
        ("--rows get,page", 5, []),
        ("--quick", 5, []),
        ("--no-index", 5, []),
    ],
)
def test_only_complete_groups_are_published(options: str, servers: int, groups: list[str]) -> None:
    """A section is rewritten only by a run of all its rows on all systems, as users get them."""
    parsed = run.parse_arguments(options.split())
    assert len(run.create_servers(parsed)) == servers
    assert run.list_complete_groups(parsed) == groups
    assert report.SECTIONS.keys() == GROUPS.keys()


@pytest.mark.parametrize("options", ["--rows gte", "--only redis", "--rounds 0", "--slice 0"])
def test_invalid_options_are_rejected(options: str, capsys: pytest.CaptureFixture[str]) -> None:
    """An invalid option ends the run before anything starts, with an error that names it."""
    with pytest.raises(SystemExit):
        run.parse_arguments(options.split())
    error = capsys.readouterr().err.splitlines()[-1]
    assert any(word in error for word in options.split())


def test_only_needed_data_is_stored() -> None:
    """A client stores the corpus or the large mailbox only for workloads that read them."""
    assert Fill.for_workloads(["single", "idle"], 100) == Fill()
    assert Fill.for_workloads(["lease"], 100) == Fill(corpus=True)
    assert Fill.for_workloads(["bulk", "search"], 100) == Fill(large_mailbox=100)


def test_deferred_work_is_charged_to_its_slice() -> None:
    """Work that a system defers counts in its CPU time and in its rate of completed work."""
    measured = TimedRun(build_slice().done, 1.0, None, DeferredWork(took_s=3.0, cpu_s=2.0))
    assert (measured.done.per_s, measured.completed_per_s) == (500.0, 200.0)
    assert cpu_s_per_1000(measured) == 3.0


def test_rare_words_occur_in_one_body() -> None:
    """A rare word is neither repeated in another body nor part of a longer word there."""
    bodies = (b"a meeting about lanterns and bicycles .", b"a meeting with Bicyclesmiths .")
    words = choose_words([b"Subject: a headline only\r\n\r\n" + body for body in bodies])
    assert words.rare == ["lanterns"]
    assert words.common[0] == "meeting"


@pytest.mark.slow
async def test_measured_nodes_do_not_scrub(tmp_path: Path) -> None:
    """A measured node starts with the scrub disabled and with the settings of the benchmark."""
    server = MailraftServer(nodes=1, settings={"native_core": False})
    try:
        await server.start(tmp_path)
    finally:
        await server.stop()
    settings = tomllib.loads((tmp_path / "n1" / "node.toml").read_text("utf-8"))
    assert (settings["scrub_bytes_per_s"], settings["native_core"]) == (0, False)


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
