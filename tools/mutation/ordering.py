"""Orders the tests of each mutant, so that the likeliest to catch it run first."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence

from tools.impact import selection
from tools.impact.candidates import CandidateFinder, Candidates, interleave
from tools.impact.definitions import Definition
from tools.impact.inventory import get_file
from tools.mutation.operators import Mutant

# Only so many guesses are collected for each mutant, because few of them get to run.
GUESSES_MAX = 120
# A name that more tests mention does not point to any of them.
MENTIONS_MAX = 10
# A test takes about this much longer in a new fork, whose caches are empty.
FORK_S = 0.2
# A guess counts as if it came after this many known tests.
GUESS_POSITION = 10


def find_candidates(
    finder: CandidateFinder, mutants: Sequence[Mutant], named_tests: Sequence[str]
) -> list[Candidates]:
    """Return the tests of each mutant. If tests are named, no others are used."""
    found = {key: finder.find_for_definition(key) for key in {each.key for each in mutants}}
    if named_tests:
        return [_order_named(finder, found[each.key], named_tests) for each in mutants]
    edited_tests = selection.list_edited_tests(finder)
    return [_add_hints(finder, each, found[each.key], edited_tests) for each in mutants]


def order_tests(
    candidates: Candidates, estimate_duration_s: Callable[[str], float]
) -> dict[str, float]:
    """Return the cost of each test in seconds, in the order in which the tests are tried.

    One long test must not use up the time in which dozens of quick ones could run.
    """
    positions = {test: n for n, test in enumerate(candidates.guessed, GUESS_POSITION + 1)}
    positions |= {test: n for n, test in enumerate(dict.fromkeys(candidates.known), 1)}
    costs_s = {test: FORK_S + estimate_duration_s(test) for test in positions}
    ordered = sorted(positions, key=lambda each: costs_s[each] * math.sqrt(positions[each]))
    return {test: costs_s[test] for test in ordered}


def _order_named(finder: CandidateFinder, found: Candidates, tests: Sequence[str]) -> Candidates:
    likeliest = [each for each in [*found.known, *found.guessed] if each in tests]
    return Candidates([*likeliest, *sorted(tests, key=finder.estimate_duration_s)])


def _add_hints(
    finder: CandidateFinder, mutant: Mutant, found: Candidates, edited_tests: Sequence[str]
) -> Candidates:
    """Add the related tests that were edited, or that mention a name in the mutated code.

    The map may lack them: it does not know what an edited test executes now, and it prefers quick
    tests to the slow one that checks a particular field or limit.
    """
    files = set(map(get_file, [*found.known, *found.guessed]))
    files |= finder.index.list_importers(mutant.path)
    words = Definition([mutant.edit.omitted or mutant.edit.node]).list_words()
    compound_words = sorted(each for each in words if re.fullmatch(r"\w+_\w+", each))
    mentions = [finder.find_mentioning(each, files) for each in compound_words]
    mentioning = interleave(each for each in mentions if len(each) <= MENTIONS_MAX)
    edited = [each for each in edited_tests if get_file(each) in files]
    known = interleave([found.known, edited, mentioning])
    return Candidates(known, interleave([found.guessed, edited_tests])[:GUESSES_MAX])
