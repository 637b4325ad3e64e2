"""Describes the suites, and chooses those that a change calls for."""

from __future__ import annotations

import subprocess
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath

from tools.suites.catalog import LEVELS, Catalog, Target

WIDTH = 100
NAME_WIDTH = 24
LEVEL_HEADINGS = {
    "commit": "commit: CI runs these for each commit, but only a selection from slow-units.",
    "nightly": "nightly: these take hours together, and slices of them take turns in CI.",
    "release": "release: these, and both other levels at smaller sizes, resumably.",
}


def format_suites(catalog: Catalog) -> Iterator[str]:
    yield "usage: make test SUITE=name, with the name of a level, a suite or a variant"
    yield "`make advice` names the suites that your changes call for."
    for level in LEVELS:
        yield ""
        yield LEVEL_HEADINGS[level]
        for suite in catalog.suites:
            if suite.level != level:
                continue
            if not suite.has_variants:
                yield _format_entry(f"  {suite.name}", _describe(suite.targets[0]))
                continue
            yield _format_entry(f"  {suite.name}", f"{suite.description}:")
            yield from (
                _format_entry(f"    {each.name}", _describe(each)) for each in suite.targets
            )


def format_advice(catalog: Catalog, paths: Sequence[str], scope: str = "") -> Iterator[str]:
    yield "make lint test"
    yield f"make test-changed {scope}".strip()
    yield "    # the unit and contract tests that execute the changed code"
    if any(each.endswith(".py") or Path(each).is_dir() for each in paths):
        yield f"make mutate {scope}".strip()
        yield "    # lists the faults in that code that those tests would not notice"
    for target in catalog.targets:
        if is_concerned(target, paths):
            yield f"make test SUITE={target.name} {target.variables}".strip()
            yield textwrap.fill(
                _describe(target), WIDTH, initial_indent="    # ", subsequent_indent="    # "
            )
    for variables, after in catalog.benchmarks.items():
        if _contains_any(after, paths):
            yield f"make bench {variables}"


def is_concerned(target: Target, paths: Sequence[str]) -> bool:
    """Return whether a change affects the code of a suite, or the tests that its recipe names."""
    tests = [each for line in target.run for each in line.split() if each.startswith("tests/")]
    return _contains_any([*target.after, *tests], paths)


def find_merge_base(since: str | None) -> str:
    """Return the last common ancestor with a revision, by default main.

    Raises ValueError if Git does not know the revision.
    """
    candidates = [since] if since else ["main", "origin/main"]
    since = next(filter(_is_revision, candidates), None)
    if since is None:
        raise ValueError(
            f"Git knows no revision {candidates[0]} here; set SINCE=revision or PATHS=directory"
        )
    return subprocess.check_output(["git", "merge-base", since, "HEAD"], text=True).strip()


def list_changed_paths(since: str | None) -> list[str]:
    """Return the files that differ from the last common ancestor with a revision."""
    changed = ["git", "diff", "-z", "--name-only", "--no-renames", find_merge_base(since), "--"]
    untracked = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    output = "".join(subprocess.check_output(each, text=True) for each in (changed, untracked))
    return output.split("\0")[:-1]


def _is_revision(name: str) -> bool:
    command = ["git", "rev-parse", "--verify", f"{name}^{{commit}}"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _contains_any(places: Iterable[str], paths: Sequence[str]) -> bool:
    """Return whether one of the paths is in one of the places, or is a directory above it."""
    return any(
        PurePosixPath(path).is_relative_to(place) or PurePosixPath(place).is_relative_to(path)
        for place in places
        for path in paths
    )


def _describe(target: Target) -> str:
    needs = ", ".join(filter(None, [target.needs, *target.packages.split()]))
    remarks = [f"needs {needs}"] if needs else []
    remarks += [f"set {target.options}"] if target.options else []
    return f"{target.description} ({'; '.join(remarks)})" if remarks else target.description


def _format_entry(name: str, text: str) -> str:
    indent = " " * NAME_WIDTH
    return textwrap.fill(
        text, WIDTH, initial_indent=name.ljust(NAME_WIDTH), subsequent_indent=indent
    )
