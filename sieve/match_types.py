"""The match types (RFC 5228 section 2.7.1, RFC 5231 and draft-ietf-sieve-regex).

A `Comparison` has no keys of its own, so all tests with the same tags share one.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from mailraft.sieve.comparators import ASCII_CASEMAP, Characters, Comparator
from mailraft.sieve.limits import MATCH_VARIABLE_MAX_INDEX
from mailraft.sieve.literal_search import LITERAL_MAX_CHARS, Clauses, is_satisfied
from mailraft.sieve.posix_regex import compile_regex
from mailraft.sieve.runtime import SieveRuntime
from mailraft.sieve.wildcards import WildcardPattern

# A predicate receives prepared keys, the values and their canonical forms, and returns whether any
# value matches a key. The loops are written out, because a generator would double their cost.
Predicate = Callable[[SieveRuntime, Sequence[Any], Sequence[str], Sequence[str]], bool]

RELATIONS: Final[Mapping[str, Callable[[str, str], bool]]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "eq": operator.eq,
    "ne": operator.ne,
}
# On a short text, it is faster to look for this many literals than to start RE2.
_SCREENED_LITERALS_MAX: Final = 4


class Comparison(NamedTuple):
    """A match type with its comparator.

    `fold` returns the canonical form of a value, and `prepare` converts a key for `predicate`.
    `list_clauses` returns the literals that a prepared key needs in the canonical form of a value,
    and is None for a match type that does not search.
    """

    match_type: str
    comparator: Comparator
    fold: Callable[[str], str]
    prepare: Callable[[str], Any]
    predicate: Predicate
    list_clauses: Callable[[Any], Clauses] | None = None


@functools.cache
def get_comparison(
    match_type: str, comparator: Comparator, relation: str, captures: bool
) -> Comparison:
    """Return a comparison, which sets the match variables if `captures` is true."""
    fold = comparator.fold
    if match_type == ":contains":
        return Comparison(match_type, comparator, fold, fold, _contains, _list_substring_clauses)
    if match_type == ":matches" and comparator.characters is not None:
        return _define_matches(comparator, comparator.characters, captures)
    if match_type == ":regex":
        return _define_regex(comparator, captures)
    compare = RELATIONS[relation or "eq"]

    def relates(
        _runtime: SieveRuntime, keys: Sequence[str], _values: Sequence[str], folded: Sequence[str]
    ) -> bool:
        return any(compare(value, key) for value in folded for key in keys)

    return Comparison(match_type, comparator, fold, fold, relates)


def _contains(
    _runtime: SieveRuntime, keys: Sequence[str], _values: Sequence[str], folded: Sequence[str]
) -> bool:
    for value in folded:
        for key in keys:
            if key in value:
                return True
    return False


def _list_substring_clauses(key: str) -> Clauses:
    return ((key[:LITERAL_MAX_CHARS],),) if key else ()


def _define_matches(comparator: Comparator, characters: Characters, captures: bool) -> Comparison:
    def matches(
        runtime: SieveRuntime,
        patterns: Sequence[WildcardPattern],
        values: Sequence[str],
        folded_values: Sequence[str],
    ) -> bool:
        charge = runtime.charge
        for index, folded in enumerate(folded_values):
            for pattern in patterns:
                charge(pattern.steps)
                starts = pattern.match(folded, charge)
                if starts is None:
                    continue
                if captures:
                    text = characters.split(values[index])
                    spans = pattern.locate_wildcards(starts)[:MATCH_VARIABLE_MAX_INDEX]
                    groups = [characters.join(text[start:end]) for start, end in spans]
                    runtime.match_values = [values[index], *groups]
                return True
        return False

    def list_clauses(pattern: WildcardPattern) -> Clauses:
        return tuple((literal[:LITERAL_MAX_CHARS],) for literal in pattern.list_literals())

    def prepare(key: str) -> WildcardPattern:
        return WildcardPattern(characters.fold(key))

    return Comparison(":matches", comparator, characters.fold, prepare, matches, list_clauses)


def _define_regex(comparator: Comparator, captures: bool) -> Comparison:
    """Define `:regex`. A prepared key is only the pattern and its clauses, to save memory."""
    ignores_case = comparator is ASCII_CASEMAP

    def search(
        runtime: SieveRuntime,
        keys: Sequence[tuple[str, Clauses]],
        values: Sequence[str],
        folded_values: Sequence[str],
    ) -> bool:
        for value, folded in zip(values, folded_values, strict=True):
            for pattern, clauses in keys:
                # This also avoids compiling an expression that the cache has evicted.
                if clauses and len(clauses[0]) <= _SCREENED_LITERALS_MAX:  # noqa: SIM102
                    if not is_satisfied(clauses[:1], folded):
                        continue
                regex = compile_regex(pattern, ignores_case, runtime)
                if not captures:
                    if regex.is_found(value, runtime):
                        return True
                elif (groups := regex.search(value, runtime)) is not None:
                    runtime.match_values = groups
                    return True
        return False

    def prepare(key: str) -> tuple[str, Clauses]:
        return key, compile_regex(key, ignores_case).clauses

    fold = ASCII_CASEMAP.fold
    return Comparison(":regex", comparator, fold, prepare, search, operator.itemgetter(1))
