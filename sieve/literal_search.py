"""Finds out which of many strings occur in a long text, without one pass for each string.

The strings are compiled into RE2 automata for one search, so a cached script does not retain them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

import re2

from mailraft.sieve.runtime import CHARS_PER_STEP, SieveRuntime

# A key can match only if the text contains at least one literal of each of its clauses.
Clauses = tuple[tuple[str, ...], ...]

LITERAL_MAX_CHARS: Final = 64
# An automaton has at most one state for each character of its literals, and all must fit in memory.
_AUTOMATON_MAX_CHARS: Final = 16 * 1024
_AUTOMATON_MAX_BYTES: Final = 48 * 1024 * 1024
_WINDOW_CHARS: Final = 64 * 1024  # The CPU limit is checked between two windows.
_STEPS_PER_LITERAL: Final = 4


def find_literals(runtime: SieveRuntime, text: str, literals: Iterable[str]) -> set[str]:
    """Return the literals that occur in a text. None may be longer than LITERAL_MAX_CHARS."""
    runtime.context.before_slow_operation()
    found: set[str] = set()
    group: list[str] = []
    size = 0
    # Literals with a common prefix share states if they are in one automaton.
    for literal in sorted(literals):
        group.append(literal)
        size += len(literal)
        if size >= _AUTOMATON_MAX_CHARS:
            found |= _find_group(runtime, text, group)
            group, size = [], 0
    return found | _find_group(runtime, text, group) if group else found


def is_satisfied(clauses: Clauses, haystack: str | Collection[str]) -> bool:
    """Return whether a text, or the set of the literals in it, satisfies all clauses."""
    for clause in clauses:
        for literal in clause:
            if literal in haystack:
                break
        else:
            return False
    return True


def _find_group(runtime: SieveRuntime, text: str, literals: list[str]) -> set[str]:
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.max_mem = _AUTOMATON_MAX_BYTES
    options.log_errors = False
    automaton = re2.Set.SearchSet(options)
    for literal in literals:
        runtime.charge(_STEPS_PER_LITERAL)
        automaton.Add(re2.escape(_encode(literal)))
    automaton.Compile()
    indexes: set[int] = set()
    for start in range(0, len(text), _WINDOW_CHARS):
        window = text[start : start + _WINDOW_CHARS + LITERAL_MAX_CHARS]
        runtime.charge(1 + len(window) // CHARS_PER_STEP)
        indexes.update(automaton.Match(_encode(window)) or ())
    return {literals[index] for index in indexes}


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
