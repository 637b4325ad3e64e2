"""Formats and records the result of a benchmark, as one Markdown file."""

from __future__ import annotations

import datetime as dt
import os
import platform
import re
import subprocess
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "bench" / "results"
# `make figures` collects the results in the directory that this environment variable names.
DIRECTORY_VARIABLE = "BENCH_RESULTS_DIR"
GIT_DEADLINE_S = 10.0
CPUINFO = Path("/proc/cpuinfo")


def write(name: str, lines: Iterable[str]) -> None:
    """Record a result. Only `make figures` writes to bench/results, so that it stays one set."""
    default = ROOT / "build" / "results"
    path = Path(os.environ.get(DIRECTORY_VARIABLE) or default, f"{name}.md")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n", "utf-8")
    print(f"written to {path}")


def save_report(name: str, text: str) -> None:
    """Write the results so far to build/NAME.md, where they survive a later failure."""
    (ROOT / "build").mkdir(exist_ok=True)
    (ROOT / "build" / f"{name}.md").write_text(text, "utf-8")


def format_provenance(command: str) -> str:
    """Return a result's provenance line: command, date, version, machine and Python version."""
    return (
        f"`{command}`, {dt.datetime.now(dt.UTC).date()}, mailraft {version('mailraft')} "
        f"({describe_commit()}), {describe_machine()}."
    )


def describe_machine() -> str:
    return f"{os.cpu_count()} cores ({_describe_processor()}), Python {platform.python_version()}"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Format a Markdown table with a text column followed by right-aligned columns."""
    return [
        f"| {' | '.join(headings)} |",
        f"|---|{'--:|' * (len(headings) - 1)}",
        *(f"| {' | '.join(row)} |" for row in rows),
    ]


def describe_commit() -> str:
    """Return the abbreviated hash of the current commit, marked if the tree is dirty."""
    commit = run_git("describe", "--always", "--exclude=*") or "no commit"
    return f"{commit}-dirty" if list_changes() else commit


def list_changes() -> str:
    """Return the modified and untracked files, except for results and documentation."""
    return run_git("status", "--porcelain", "--", ":!bench/results", ":!docs", ":!*.md")


def run_git(*arguments: str) -> str:
    process = subprocess.run(
        ["git", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=GIT_DEADLINE_S,
        check=False,
    )
    return process.stdout.strip()


def _describe_processor() -> str:
    """Return the name of the processor, with its family and model where Linux reports them."""
    text = CPUINFO.read_text("utf-8")
    fields = dict(re.findall(r"(?m)^(.+?)\t*: (.+)$", text))
    name = fields.get("model name", platform.machine())
    if not {"cpu family", "model"} <= fields.keys():
        return name
    # A hypervisor gives the same name to generations whose speed differs by a factor of two.
    return f"{name}, family {fields['cpu family']}, model {fields['model']}"
