"""Chooses the tests for a change, within a limit of time.

Each changed definition gets its best test before any gets its second. A function that every test
executes therefore cannot displace the only test of another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from tools.impact import changes
from tools.impact.candidates import BEST_TESTS, CandidateFinder, Candidates, interleave
from tools.impact.changes import ChangedFile
from tools.impact.definitions import MODULE
from tools.impact.execution_map import MAP

# No run has time for more tests of one change.
CANDIDATES_MAX = 400


@dataclass(frozen=True, slots=True)
class Change:
    """A changed definition or file, and its tests."""

    name: str
    candidates: Candidates
    is_removal: bool = False
    # A change with twice the weight gets twice as many tests.
    weight: float = 1.0

    def list_tests(self) -> list[str]:
        known = self.candidates.known
        rest = interleave([known[BEST_TESTS:], self.candidates.guessed[:CANDIDATES_MAX]])
        return [*known[:BEST_TESTS], *rest]


@dataclass(frozen=True, slots=True)
class Selection:
    """The tests that fit into the limit, and the known tests of the changes that do not."""

    tests: Sequence[str]
    duration_s: float
    omitted: Sequence[str]


def find_changes(finder: CandidateFinder, files: Iterable[ChangedFile]) -> Iterator[Change]:
    """Yield the changes of some files. Raises SyntaxError."""
    for file in files:
        if file.path.endswith(".py"):
            definitions = finder.index.read_definitions(file.path)
            for name in file.list_definitions():
                key = f"{file.path}::{name}"
                is_removal = not file.text or name not in (MODULE, *definitions)
                yield Change(key, finder.find_for_definition(key), is_removal)
        elif file.path.endswith(".proto"):
            for name in file.list_proto_names():
                yield Change(f"{file.path}::{name}", finder.find_for_proto(file.path, name))
        else:
            yield Change(file.path, finder.find_for_data_file(file.path), not file.text)


def select_tests(
    found: Sequence[Change],
    estimate_duration_s: Callable[[str], float],
    limit_s: float,
    is_eligible: Callable[[str], bool] = bool,
) -> Selection:
    ranks: dict[str, float] = {}
    for change in found:
        for position, test in enumerate(filter(is_eligible, change.list_tests()), 1):
            # An edited test comes before those of the other changes.
            rank = (0.5 if test == change.name else position) / change.weight
            ranks[test] = min(rank, ranks.get(test, rank))
    durations_s = {test: estimate_duration_s(test) for test in ranks}
    chosen = {}
    total_s = 0.0
    for test in sorted(ranks, key=lambda each: (ranks[each], durations_s[each], each)):
        # The first test runs whatever it takes, so that a run is never empty.
        if not chosen or total_s + durations_s[test] <= limit_s:
            chosen[test] = None
            total_s += durations_s[test]
    known = {test for change in found for test in change.candidates.known if test in ranks}
    return Selection(list(chosen), total_s, sorted(known - chosen.keys()))


def list_edited_tests(finder: CandidateFinder) -> list[str]:
    """Return the tests that have changed since the map was last committed."""
    edited = changes.read_changes(changes.find_last_commit(MAP), ["tests"])
    files = [each for each in edited if each.path.endswith(".py")]
    keys = [f"{file.path}::{name}" for file in files for name in file.list_definitions()]
    return list(filter(finder.is_test, keys))
