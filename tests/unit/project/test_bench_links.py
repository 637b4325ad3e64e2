"""Tests of the conclusions that the benchmarks on emulated links draw from their calls."""

from collections import Counter
from pathlib import Path

import pytest
from bench.levels import LOCAL, QUORUM
from bench.links.history import CallRecord, WriteHistory
from bench.links.network import create_network
from bench.links.topology import TWO_SITES
from bench.tradeoffs import tables
from bench.tradeoffs.zone_failure import FAR, NEAR, ZoneFailureResult
from tests.system.long_links.run import check_history


def write(uid: int, end_s: float, caller: int = NEAR, error: str = "") -> CallRecord:
    """Return a write of 10 ms, whose digest is its UID."""
    return CallRecord("QUORUM", "alice", caller, end_s - 0.01, end_s, error, uid, bytes([uid]))


def read(uid: int, start_s: float, caller: int = NEAR, level: str = "LOCAL") -> CallRecord:
    """Return a read of 2 ms, which saw the messages up to a UID."""
    return CallRecord(level, "alice", caller, start_s, start_s + 0.002, version=uid)


@pytest.mark.parametrize(
    ("uid", "start_s", "staleness_s"), [(0, 0.999, 0), (0, 9, 8), (1, 9, 7), (2, 9, 7), (3, 9, 0)]
)
def test_staleness_counts_from_the_first_missed_write(uid, start_s, staleness_s) -> None:
    """Concurrent and failed writes make no read stale, and acknowledgements can be reordered."""
    history = WriteHistory([write(1, 1), write(2, 3), write(3, 2), write(4, 4, error="timeout")])
    assert history.measure_staleness_s(read(uid, start_s)) == staleness_s


def test_the_suite_reports_each_violation() -> None:
    """A stale LEASE read, a lost mail, a duplicate and a blind check each fail the suite."""
    calls = [write(1, 1), read(1, 2, level="LEASE"), read(0, 2)]
    stored = Counter([b"\x01"])
    assert not list(check_history(calls, stored))
    assert "LEASE read was stale" in next(
        check_history([*calls, read(0, 2, level="LEASE")], stored)
    )
    assert "was lost" in next(check_history(calls, Counter()))
    assert "stored twice" in next(check_history(calls, stored + stored))
    assert "proves nothing" in next(check_history(calls[:2], stored))


def test_the_tables_separate_the_sides_and_the_phases() -> None:
    """Each call counts for its own caller, and either before or during the cut."""
    calls = [write(1, 1), write(2, 2, FAR), write(3, 9.9), write(4, 14), write(5, 15, FAR, "cut")]
    calls += [read(2, 3), read(1, 2.5, FAR), read(4, 15), read(2, 18, FAR)]
    result = ZoneFailureResult(TWO_SITES, [QUORUM, LOCAL], calls, 10, 20, {b"\x01", b"\x02"})
    assert [line for line in tables.report(result) if line.startswith(("| QUORUM", "| LOCAL"))] == [
        "| QUORUM | 10.0 | 10.0 | 10.0 | 10.0 | - | - | 0 |",
        "| LOCAL | 2.0 | 2.0 | 2.0 | 2.0 | none | 100%, 500 ms | 0 |",
        "| QUORUM | 100%, 6.0 s | 0%, 10.0 s | - | 1 | 2 |",
        "| LOCAL | 100%, 5.0 s | 100%, 8.0 s | 8.10 s | - | - |",
    ]


def test_no_link_is_created_in_the_network_of_the_machine(tmp_path: Path) -> None:
    """A process that has not moved to its own namespace is refused before anything is built."""
    with pytest.raises(RuntimeError, match="isolate_process"), create_network(tmp_path / "no", 2):
        pass
