"""The summary of `make quorum`, which counts the reads served per consistency level and fault."""

from __future__ import annotations

from tests.system.faults.history import OperationKind
from tests.system.quorum.level_load import LEVELS, Verdict

HEADER = ("under load", "writes", *(level.name for level in LEVELS), "violations")
ROWS: list[tuple[str, ...]] = []
_totals = dict.fromkeys(LEVELS, 0)


def add_row(fault: str, verdict: Verdict) -> None:
    """Add a summary row with the served and rejected reads of each consistency level."""
    writes = sum(
        each.acknowledged
        for each in verdict.history.operations
        if each.kind is OperationKind.DELIVER
    )
    counts = (f"{verdict.served[level]} (-{verdict.rejected[level]})" for level in LEVELS)
    ROWS.append((fault, str(writes), *counts, str(len(verdict.violations))))
    for level in LEVELS:
        _totals[level] += verdict.served[level]


def format_table() -> list[str]:
    """Return the summary rows and the totals of served reads as aligned lines of text."""
    totals = ("all", "", *(str(_totals[level]) for level in LEVELS), "")
    lines = [HEADER, *ROWS, totals]
    widths = [max(len(line[column]) for line in lines) for column in range(len(HEADER))]
    return ["  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines]
