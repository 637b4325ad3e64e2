"""The match types (RFC 5228 section 2.7.1, RFC 5231 and draft-ietf-sieve-regex).

Each function prepares a list of keys once, and returns a predicate for values.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from mailraft.sieve.comparators import Characters
from mailraft.sieve.limits import MATCH_VARIABLE_MAX_INDEX
from mailraft.sieve.posix_regex import compile_regex
from mailraft.sieve.runtime import Runtime
from mailraft.sieve.wildcards import WildcardPattern

# A predicate receives the values and their canonical forms, and returns whether any matches a key.
# The loops are written out, because a generator would double the cost of a typical test.
Predicate = Callable[[Runtime, Sequence[str], Sequence[str]], bool]

RELATIONS: Final[Mapping[str, Callable[[str, str], bool]]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "eq": operator.eq,
    "ne": operator.ne,
}


def prepare_is(folded_keys: Sequence[str]) -> Predicate:
    """Return the predicate of `:is`."""
    is_disjoint = frozenset(folded_keys).isdisjoint
    return lambda _runtime, _values, folded_values: not is_disjoint(folded_values)


def prepare_contains(folded_keys: Sequence[str]) -> Predicate:
    """Return the predicate of `:contains`."""

    def contains(_runtime: Runtime, _values: Sequence[str], folded_values: Sequence[str]) -> bool:
        for value in folded_values:
            for key in folded_keys:
                if key in value:
                    return True
        return False

    return contains


def prepare_relation(folded_keys: Sequence[str], relation: str) -> Predicate:
    """Return the predicate of `:value` and `:count`."""
    compare = RELATIONS[relation]
    return lambda _runtime, _values, folded_values: any(
        compare(value, key) for value in folded_values for key in folded_keys
    )


def prepare_matches(
    folded_keys: Sequence[str], characters: Characters, captures: bool
) -> Predicate:
    """Return the predicate of `:matches`, which sets the match variables if `captures` is true."""
    patterns = [WildcardPattern(key) for key in folded_keys]
    steps = sum(pattern.steps for pattern in patterns)

    def matches(runtime: Runtime, values: Sequence[str], folded_values: Sequence[str]) -> bool:
        charge = runtime.charge
        for index, folded in enumerate(folded_values):
            charge(steps)
            for pattern in patterns:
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

    return matches


def prepare_regex(keys: Sequence[str], ignores_case: bool, captures: bool) -> Predicate:
    """Return the predicate of `:regex`, which sets the match variables if `captures` is true."""

    def search(runtime: Runtime, values: Sequence[str], _folded_values: Sequence[str]) -> bool:
        for value in values:
            for key in keys:
                regex = compile_regex(key, ignores_case, runtime.context.before_slow_operation)
                groups = regex.search(value, runtime)
                if groups is not None:
                    if captures:
                        runtime.match_values = groups
                    return True
        return False

    return search
