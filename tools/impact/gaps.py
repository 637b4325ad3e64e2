"""Describes what a run of the chosen tests has not checked."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath

from tools.impact import probes
from tools.impact.changes import ChangedFile
from tools.impact.inventory import get_file
from tools.impact.selection import Change, Selection

SHOWN_MAX = 10
NOTES = Path("build/test-changed.txt")
OTHER_TESTS = ("tests/system/", "tests/compat/")

# A note is a heading and its items.
Note = tuple[str, Sequence[str]]


def print_notes(notes: Iterable[Note]) -> None:
    """Print the start of each list that is not empty, and write all of it to a file."""
    relevant = [(heading, items) for heading, items in notes if items]
    NOTES.parent.mkdir(exist_ok=True)
    NOTES.write_text("".join(_format_notes(relevant, None)), "utf-8")
    print("".join(_format_notes(relevant, SHOWN_MAX)), end="")


def is_observable(file: ChangedFile) -> bool:
    """Return whether the execution of a file's blocks is of interest."""
    return file.path.endswith(".py") and not file.path.startswith("tests/")


def describe_limits(
    found: Sequence[Change], selection: Selection, unstarted: Collection[str]
) -> Iterator[Note]:
    chosen = set(selection.tests).difference(unstarted)
    omitted = {*selection.omitted, *unstarted}
    shortfalls = []
    for change in found:
        known = change.candidates.known
        if missing := len(omitted.intersection(known)) + change.candidates.unlisted:
            ran = len(chosen.intersection(known))
            shortfalls.append((ran, f"{change.name}: {ran} of at least {ran + missing} tests"))
    yield (
        "Only the best tests of these changes were chosen. `make test SUITE=commit` runs the rest",
        [text for _, text in sorted(shortfalls)],
    )
    yield ("A higher LIMIT would add these tests", sorted(omitted))


def describe_unknown(found: Sequence[Change], executed: Collection[str]) -> Iterator[Note]:
    functions = {each.rpartition(":")[0] for each in executed}
    untested = [
        each.name
        for each in found
        if not (each.candidates.known or each.is_removal or each.name in functions)
    ]
    elsewhere = {get_file(each) for each in untested if each.startswith(OTHER_TESTS)}
    yield (
        "These files belong to suites of real processes, which `make advice` names",
        sorted(elsewhere),
    )
    yield (
        "No known test executes or reads these changes",
        [
            each
            for each in untested
            if get_file(each) not in elsewhere and PurePosixPath(each).suffix != ".md"
        ],
    )


def describe_unexecuted(files: Iterable[ChangedFile], executed: Collection[str]) -> Iterator[Note]:
    lines = [line for file in files for line in _list_unexecuted_blocks(file, executed)]
    yield ("The chosen tests did not execute these changed lines", lines)


def _list_unexecuted_blocks(file: ChangedFile, executed: Collection[str]) -> Iterator[str]:
    changed = file.list_lines()
    for name, function in probes.iter_functions(ast.parse(file.text, file.path)):
        # A line belongs to its innermost block, which is listed last.
        starts = {}
        for statements, index in probes.list_blocks(function):
            start = statements[index].lineno
            for each in statements[index:]:
                starts |= dict.fromkeys(range(each.lineno, each.end_lineno + 1), start)
        missed = {}
        for line in sorted(changed & starts.keys()):
            if probes.name_block(file.path, name, starts[line]) not in executed:
                missed.setdefault(starts[line], line)
        if missed:
            yield f"{file.path}:{','.join(map(str, missed.values()))} in {name}"


def _format_notes(notes: Sequence[Note], shown_max: int | None) -> Iterator[str]:
    for heading, items in notes:
        shown = items[:shown_max]
        yield f"\n{heading}:\n"
        yield from (f"    {each}\n" for each in shown)
        if len(items) > len(shown):
            yield f"    and {len(items) - len(shown)} more, which {NOTES} lists\n"
