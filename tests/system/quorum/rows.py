"""The summary of `make quorum`, which counts the reads served per consistency level and fault."""

from __future__ import annotations

from tests.system.faults.history import Kind
from tests.system.quorum.level_load import LEVELS, Verdict

HEADER = ("under load", "writes", *(level.name for level in LEVELS), "violations")
ROWS: list[tuple[str, ...]] = []
_totals = dict.fromkeys(LEVELS, 0)


def note(fault: str, verdict: Verdict) -> None:
    """Add a summary row with the served and rejected reads of each consistency level."""
    writes = sum(
        each.acknowledged for each in verdict.history.operations if each.kind is Kind.DELIVER
    )
    counts = (f"{verdict.answered[level]} (-{verdict.refused[level]})" for level in LEVELS)
    ROWS.append((fault, str(writes), *counts, str(len(verdict.violations))))
    for level in LEVELS:
        _totals[level] += verdict.answered[level]


def table() -> list[str]:
    """Return the summary rows and the totals of served reads as aligned lines of text."""
    totals = ("all", "", *(str(_totals[level]) for level in LEVELS), "")
    lines = [HEADER, *ROWS, totals]
    widths = [max(len(line[column]) for line in lines) for column in range(len(HEADER))]
    return ["  ".join(map(str.ljust, line, widths)).rstrip() for line in lines]
