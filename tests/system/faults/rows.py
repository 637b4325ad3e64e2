"""Checks the history of a fault scenario and collects the rows of the summary table."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import pytest
from tests.system.faults.load import Load
from tests.system.ledger.validation import ViolationKind, assert_no_violations

from mailraft.cluster.local.cluster import LocalCluster

# A run with fewer operations than this is inconclusive.
ACKNOWLEDGED_MIN = 1_000
OVERLAPPING_MIN = 100
HEADER = ("fault", "operations", "acknowledged", "overlapping", "lost", "stale", "outage s", "")


@dataclass(frozen=True, slots=True)
class SummaryRow:
    fault: str
    operations: int
    acknowledged: int
    overlapping: int
    lost: int
    stale: int
    outage_s: float
    remark: str = ""

    def cells(self) -> tuple[str, ...]:
        counts = (self.operations, self.acknowledged, self.overlapping, self.lost, self.stale)
        return (self.fault, *map(str, counts), f"{self.outage_s:.2f}", self.remark)


ROWS: list[tuple[str, ...]] = []


def add_row(fault: str, remark: str) -> None:
    """Add a summary row for a scenario that is not checked through a history."""
    ROWS.append((fault, *("-",) * (len(HEADER) - 2), remark))


def format_table() -> list[str]:
    """Return the summary rows as aligned lines of text."""
    lines = [HEADER, *ROWS]
    widths = [max(len(line[column]) for line in lines) for column in range(len(HEADER))]
    return ["  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines]


def print_table(reporter: pytest.TerminalReporter) -> None:
    """Print the rows and forget them, because each suite of a combined run calls this."""
    if ROWS:
        reporter.section("scenarios")
        for line in format_table():
            reporter.line(line)
        ROWS.clear()


async def verify_run(
    fault: str, cluster: LocalCluster, load: Load, remark: str = "", *, require_minimum: bool = True
) -> SummaryRow:
    """Wait for the cluster to recover, stop the load, check its records and add a summary row.

    If `require_minimum` is set, a run with too few operations fails as inconclusive.
    """
    await cluster.wait_ready()
    await load.wait_for_more(50)
    await load.stop()
    history = load.history
    violations = await load.check()
    kinds = Counter(each.kind for each in violations)
    row = SummaryRow(
        fault,
        len(history.operations),
        len(history.acknowledged()),
        len(history.overlapping()),
        kinds[ViolationKind.LOST],
        kinds[ViolationKind.STALE],
        history.longest_outage_s(),
        remark,
    )
    ROWS.append(row.cells())
    assert_no_violations(violations)
    if require_minimum:
        assert row.acknowledged >= ACKNOWLEDGED_MIN, f"too few acknowledged operations: {row}"
        assert row.overlapping >= OVERLAPPING_MIN, f"too few operations during the fault: {row}"
    return row
