"""Updates docs/figures.md, in which each benchmark owns one section.

A section lies between `<!-- NAME -->` and `<!-- end -->`. Text outside the markers is preserved.
"""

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
PAGE = ROOT / "docs" / "figures.md"
GIT_DEADLINE_S = 10.0


def write(name: str, lines: Iterable[str], page: Path = PAGE) -> None:
    """Replace the named section of the page, or raise ValueError if it does not exist."""
    before, mark, rest = page.read_text("utf-8").partition(f"<!-- {name} -->\n")
    _, end, after = rest.partition("<!-- end -->\n")
    if not end:
        raise ValueError(f"{page} has no section {name}")
    page.write_text("".join([before, mark, "\n".join(lines), "\n", end, after]), "utf-8")
    print(f"written to {page.name}, section {name}")


def save_report(name: str, text: str) -> None:
    """Write the results so far to build/NAME.md, where they survive a later failure."""
    (ROOT / "build").mkdir(exist_ok=True)
    (ROOT / "build" / f"{name}.md").write_text(text, "utf-8")


def format_provenance(command: str) -> str:
    """Return a section's provenance line: command, date, version, machine and Python version."""
    return (
        f"`{command}`, {dt.datetime.now(dt.UTC).date()}, mailraft {version('mailraft')} "
        f"({describe_commit()}), {os.cpu_count()} cores ({_processor()}), "
        f"Python {platform.python_version()}."
    )


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Format a Markdown table with a text column followed by right-aligned columns."""
    return [
        f"| {' | '.join(headings)} |",
        f"|---|{'--:|' * (len(headings) - 1)}",
        *(f"| {' | '.join(row)} |" for row in rows),
    ]


def describe_commit() -> str:
    """Return the abbreviated hash of the current commit, marked if the tree is dirty.

    The page is ignored, because an earlier benchmark of the same commit may have rewritten it.
    """
    commit = _run_git("describe", "--always", "--exclude=*") or "no commit"
    changes = _run_git("diff", "--name-only", "HEAD", "--", f":!{PAGE.relative_to(ROOT)}")
    return f"{commit}-dirty" if changes else commit


def _run_git(*arguments: str) -> str:
    process = subprocess.run(
        ["git", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=GIT_DEADLINE_S,
        check=False,
    )
    return process.stdout.strip()


def _processor() -> str:
    """Return the CPU model name from /proc/cpuinfo."""
    found = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text("utf-8"))
    return found[1] if found else platform.machine()
