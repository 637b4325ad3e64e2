"""Reads the files in bench/results, which are the only source of the published figures."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from bench import figures
from bench.publish.catalog import PUBLISHED

CONDITIONS_LABEL = "Digest of the product code, the machine and the corpus directory"
DURATION_LABEL = "Duration of the benchmark"


class RecordedResult:
    """One benchmark's result: a line of provenance, followed by Markdown tables and text."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.text = (figures.RESULTS / f"{name}.md").read_text("utf-8")
        # This is the version, the commit and the machine, which follow the command and the date.
        self.origin = self.find(r", mailraft (.+)\.")
        self.tables = [
            [
                [cell.strip() for cell in line[1:-1].split("|")]
                for line in block.splitlines()
                if not line.startswith("|---")
            ]
            for block in re.findall(r"(?m)(?:^\|.*\n)+", self.text)
        ]

    def find(self, pattern: str) -> str:
        """Return the first group of a regular expression that the text must match."""
        if not (found := re.search(pattern, self.text)):
            raise ValueError(f"the result of {self.name} does not match {pattern!r}")
        return found[1]

    def find_optional(self, pattern: str) -> str:
        """Return the first group of a regular expression, or nothing if the text does not match."""
        found = re.search(pattern, self.text)
        return found[1] if found else ""

    def list_rows(self, prefix: str = "", table: int = 0) -> list[str]:
        """Return the names of the rows that begin with a prefix."""
        return [cells[0] for cells in self.tables[table][1:] if cells[0].startswith(prefix)]

    def get(self, row: str, column: str | int = 1, table: int = 0) -> str:
        """Return a cell as it was recorded. A column is given by its heading or its position."""
        headings, *rows = self.tables[table]
        for cells in rows:
            if cells[0] == row:
                return cells[headings.index(column) if isinstance(column, str) else column]
        raise ValueError(f"the result of {self.name} has no row {row!r}")

    def select(self, *rows: str, table: int = 0) -> str:
        """Format the given rows of a table, or all of them."""
        headings, *chosen = self.tables[table]
        if rows:
            chosen = [[self.get(row, n, table) for n in range(len(headings))] for row in rows]
        return "\n".join(figures.table(headings, chosen))

    def join(self, *columns: str, tables: Sequence[int], omit: Collection[str] = ()) -> str:
        """Format the given columns of several tables that have the same rows."""
        sources = {heading: table for table in tables for heading in self.tables[table][0]}
        names = [cells[0] for cells in self.tables[tables[0]][1:] if cells[0] not in omit]
        rows = [[self.get(name, each, sources[each]) for each in columns] for name in names]
        return "\n".join(figures.table(columns, rows))

    @property
    def version_and_machine(self) -> str:
        """The origin without its commit, which changes whenever a partial set is committed."""
        return re.sub(r" \([^)]+\)", "", self.origin, count=1)

    @property
    def remark(self) -> str:
        """A sentence on unusual conditions that was added by hand, which a new run removes."""
        return self.find_optional(r"(?m)^Remark: (.+)$")

    @property
    def duration_s(self) -> int | None:
        """The time that the whole benchmark took, if it was recorded."""
        found = self.find_optional(rf"{DURATION_LABEL}: (\d+) s")
        return int(found) if found else None

    @property
    def conditions(self) -> str:
        """A digest that comparable results share, even if their commits differ."""
        return self.find(rf"{CONDITIONS_LABEL}: (\w+)")


def list_measured() -> list[str]:
    """Return the benchmarks of the catalog that have a published result."""
    return [name for name in sorted(PUBLISHED) if (figures.RESULTS / f"{name}.md").exists()]


def parse_number(cell: str) -> float:
    """Return the number with which a cell begins."""
    return float(cell.split(maxsplit=1)[0].replace(",", ""))
