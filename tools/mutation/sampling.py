"""Chooses the mutants of a run: those of the changed lines, or those of whole files."""

from __future__ import annotations

import random
import re
from collections.abc import Iterable, Iterator, Sequence

from tools.impact import changes
from tools.impact.changes import ChangedFile
from tools.mutation.operators import IsRequired, Mutant, list_mutants

# Unit tests do not execute the benchmarks and examples, and the blocking client is generated.
UNMUTATED_DIRECTORIES = ("tests/", "bench/", "examples/", "client/sync/")


def iter_changed_mutants(files: Iterable[ChangedFile], is_required: IsRequired) -> Iterator[Mutant]:
    for file in files:
        if file.path.endswith(".py") and not file.path.startswith(UNMUTATED_DIRECTORIES):
            lines = file.list_lines()
            mutants = list_mutants(file.path, file.text, is_required)
            yield from (each for each in mutants if not lines.isdisjoint(each.lines))


def iter_mutants_in(places: Sequence[str], is_required: IsRequired) -> Iterator[Mutant]:
    """Yield the mutants of directories, files, `file:line` or `file:first-last`, each once."""
    lines_by_path: dict[str, set[int]] = {}
    for place in places:
        match = re.fullmatch(r"(.+?)(?::(\d+)(?:-(\d+))?)?", place)
        for file in changes.read_whole_files([match[1]]):
            lines = range(int(match[2]), int(match[3] or match[2]) + 1) if match[2] else None
            lines_by_path.setdefault(file.path, set()).update(lines or file.list_lines())
    for path, lines in sorted(lines_by_path.items()):
        if path.endswith(".py"):
            mutants = list_mutants(path, changes.read_text(path), is_required)
            yield from (each for each in mutants if not lines.isdisjoint(each.lines))


def draw_sample(mutants: Sequence[Mutant], size: int, seed: int) -> list[Mutant]:
    """Return some mutants in a random order, so that an interrupted run is a sample too."""
    return random.Random(seed).sample(mutants, min(size, len(mutants)))
