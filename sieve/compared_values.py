"""The values of a test in canonical form, which similar tests share for one message."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from mailraft.sieve.literal_search import LITERAL_MAX_CHARS, find_literals, is_satisfied
from mailraft.sieve.match_types import Comparison
from mailraft.sieve.runtime import CHARS_PER_STEP, SieveRuntime

# This limit bounds the memory of each of the two caches of a run to about 16 million characters.
_CACHE_MAX_STEPS: Final = 32 * 1024
_CACHE_ENTRIES_MAX: Final = 256
_SEPARATOR: Final = "\0"

Loader = Callable[[SieveRuntime], Sequence[str]]


def weigh(comparison: Comparison, text: str) -> int:
    """Return the steps that it takes to fold a string."""
    cost = 1 if text.isascii() else comparison.comparator.non_ascii_cost
    return 1 + len(text) * cost // CHARS_PER_STEP


class ValueSource:
    """The origin of some values, with the constant keys that one script searches them for.

    It does not change once the script is compiled.
    """

    __slots__ = ("key_count", "key_lists", "load", "name", "reads_body")

    def __init__(self, name: str, load: Loader, reads_body: bool) -> None:
        self.name, self.load, self.reads_body = name, load, reads_body
        self.key_lists: dict[Comparison, list[Any]] = {}
        self.key_count = 0

    def add_keys(self, comparison: Comparison, keys: Sequence[Any]) -> None:
        """Record the prepared keys of a test."""
        self.key_lists.setdefault(comparison, []).extend(keys)
        self.key_count += len(keys)

    def get_values(self, runtime: SieveRuntime, comparison: Comparison) -> ComparedValues:
        """Return the values for the current message, which are cached."""
        cache = runtime.body_cache
        if not self.reads_body:
            cache = runtime.message_cache.setdefault(ValueSource, {})
        values = cache.get(self.name)
        if values is None:
            values = ComparedValues(runtime, comparison, self.load(runtime))
            steps = values.steps + sum(each.steps for each in cache.values())
            while cache and (steps > _CACHE_MAX_STEPS or len(cache) >= _CACHE_ENTRIES_MAX):
                steps -= cache.pop(next(iter(cache))).steps
            cache[self.name] = values
        return values


class ComparedValues:
    """Values and their canonical forms. `steps` is the cost of comparing one key with them all."""

    __slots__ = ("_folded_set", "_found", "_searched", "_sources", "folded", "steps", "values")

    def __init__(
        self, runtime: SieveRuntime, comparison: Comparison, values: Iterable[str]
    ) -> None:
        self.values: list[str] = []
        self.folded: list[str] = []
        steps = 0
        for value in values:
            runtime.charge(weigh(comparison, value))
            self.values.append(value)
            self.folded.append(comparison.fold(value))
            steps += 1 + len(value) // CHARS_PER_STEP
        self.steps = steps or 1
        self._folded_set: frozenset[str] | None = None
        self._sources: set[ValueSource] = set()
        self._searched: set[str] = set()
        self._found: set[str] = set()

    def has_any(self, runtime: SieveRuntime, folded_keys: frozenset[str]) -> bool:
        """Return whether a value equals a key."""
        if self._folded_set is None:
            self._folded_set = frozenset(self.folded)
        runtime.charge(1 + min(len(folded_keys), len(self.folded)) // 8)
        return not folded_keys.isdisjoint(self._folded_set)

    def select_keys(
        self,
        runtime: SieveRuntime,
        comparison: Comparison,
        keys: Sequence[Any],
        source: ValueSource | None,
    ) -> list[Any]:
        """Return the keys whose literals occur in the values. No other key can match.

        The same pass looks for the literals of all other tests of `source`.
        """
        key_lists: list[tuple[Comparison, Sequence[Any]]] = [(comparison, keys)]
        if source is not None and source not in self._sources:
            self._sources.add(source)
            key_lists += source.key_lists.items()
        literals: set[str] = set()
        for other, other_keys in key_lists:
            assert other.list_clauses is not None
            for key in other_keys:
                for clause in other.list_clauses(key):
                    runtime.charge(len(clause))
                    literals.update(clause)
        if literals := literals - self._searched:
            self._found |= find_literals(runtime, _SEPARATOR.join(self.folded), literals)
            self._searched |= literals
        assert comparison.list_clauses is not None
        return [key for key in keys if is_satisfied(comparison.list_clauses(key), self._found)]

    def is_known_substring(self, folded_key: str) -> bool:
        """Return whether `select_keys` has found a whole key within one value."""
        is_whole = len(folded_key) <= LITERAL_MAX_CHARS and _SEPARATOR not in folded_key
        return is_whole and folded_key in self._found
