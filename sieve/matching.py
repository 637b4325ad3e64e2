"""Compiles the comparator, the match type and the keys of a test into a `Matcher`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from mailraft.sieve.call import Call
from mailraft.sieve.comparators import ASCII_CASEMAP, COMPARATORS, OCTET, Comparator
from mailraft.sieve.compared_values import ComparedValues, Loader, ValueSource, weigh
from mailraft.sieve.definitions import Kind, Parameter, Tag
from mailraft.sieve.errors import LimitExceededError, UnknownNameError, quote
from mailraft.sieve.limits import REGEX_INSTRUCTIONS_MAX, WILDCARDS_MAX
from mailraft.sieve.match_types import RELATIONS, get_comparison
from mailraft.sieve.posix_regex import compile_regex
from mailraft.sieve.runtime import CHARS_PER_STEP, Condition, SieveRuntime
from mailraft.sieve.values import Value

MATCH_TYPE: Final = "match type"
MATCH_TAGS: Final = (
    Tag(":comparator", Kind.STRING),
    Tag(":is", group=MATCH_TYPE),
    Tag(":contains", group=MATCH_TYPE),
    Tag(":matches", group=MATCH_TYPE),
    Tag(":regex", group=MATCH_TYPE, capability="regex"),
    Tag(":value", Kind.STRING, group=MATCH_TYPE, capability="relational"),
    Tag(":count", Kind.STRING, group=MATCH_TYPE, capability="relational"),
)
KEYS: Final = Parameter("keys", Kind.STRING_LIST)

# One substring search can take milliseconds, so the CPU limit is checked between batches of keys.
_KEYS_PER_BATCH: Final = 8
# Adding a key to an automaton costs about as much as comparing it with values of this many steps.
_SHORT_VALUES_MAX_STEPS: Final = 32
# Up to this cost, the keys of all tests of some values are compared with them one after another.
_DIRECT_SEARCH_MAX_STEPS: Final = 20_000


class Matcher:
    """Compares the values of a test with its keys, and charges the runtime for that work.

    `keys` defaults to the argument for the parameter KEYS. If `sets_match_variables` is false, a
    successful `:matches` or `:regex` leaves the match variables as they are.
    """

    # A script can have tens of thousands of tests, and every object that one of them retains
    # lengthens the pauses of the garbage collector.
    __slots__ = ("_comparison", "_constant_keys", "_source", "_variable_keys", "is_count")

    def __init__(
        self,
        call: Call,
        keys: Value[tuple[str, ...]] | None = None,
        *,
        sets_match_variables: bool = True,
        default_comparator: Comparator = ASCII_CASEMAP,
    ) -> None:
        match_type = call.choice(MATCH_TYPE, ":is")
        self.is_count = match_type == ":count"
        self._comparison = get_comparison(
            match_type,
            _find_comparator(call, match_type, default_comparator),
            _find_relation(call, match_type),
            sets_match_variables and call.compiler.is_enabled("variables"),
        )
        keys = call.strings(KEYS.name) if keys is None else keys
        self._source: ValueSource | None = None
        self._variable_keys = keys if keys.constant is None else None
        # These are a frozenset for `:is`, and otherwise a tuple of what the comparison prepares.
        self._constant_keys: Any = self._compile_keys(call, keys.constant or ())

    def test(self, runtime: SieveRuntime, values: Iterable[str]) -> bool:
        """Return whether any value matches, or for `:count` whether the number of values does."""
        if self.is_count:
            count = sum(1 for _ in values)
            runtime.charge(count)
            values = (str(count),)
        return self._compare(runtime, ComparedValues(runtime, self._comparison, values))

    def compile_cached_test(
        self, call: Call, source_name: str, load: Loader, *, reads_body: bool = False
    ) -> Condition:
        """Return a test that shares its values, and the search for its keys, with similar tests.

        `load` must depend only on the message and the context, and `source_name` must identify it.
        With `reads_body`, it must not depend on the header.
        """
        if self.is_count:
            return lambda runtime: self.test(runtime, load(runtime))
        name = f"{self._comparison.fold.__name__} {source_name}"
        sources = call.compiler.value_sources
        self._source = source = sources.setdefault(name, ValueSource(name, load, reads_body))
        if self._comparison.list_clauses is not None:
            source.add_keys(self._comparison, self._constant_keys)
        return self._test_cached

    def _test_cached(self, runtime: SieveRuntime) -> bool:
        assert self._source is not None
        return self._compare(runtime, self._source.get_values(runtime, self._comparison))

    def _compare(self, runtime: SieveRuntime, values: ComparedValues) -> bool:
        comparison, keys = self._comparison, self._constant_keys
        if self._variable_keys is not None:
            keys = self._expand_keys(runtime, self._variable_keys.get(runtime))
        if comparison.match_type == ":is":
            return values.has_any(runtime, keys)
        if values.steps <= _SHORT_VALUES_MAX_STEPS:
            if len(keys) <= _KEYS_PER_BATCH:
                runtime.charge(values.steps * len(keys))
                return comparison.predicate(runtime, keys, values.values, values.folded)
        elif self._is_search_expensive(values, keys):
            keys = values.select_keys(runtime, comparison, keys, self._source)
            if comparison.match_type == ":contains" and any(map(values.is_known_substring, keys)):
                return True
        # The first value that matches sets the match variables, whichever key it matches.
        for value, folded in zip(values.values, values.folded, strict=True) if keys else ():
            steps = 1 + len(value) // CHARS_PER_STEP
            for start in range(0, len(keys), _KEYS_PER_BATCH):
                batch = keys[start : start + _KEYS_PER_BATCH]
                runtime.charge(steps * len(batch))
                if comparison.predicate(runtime, batch, (value,), (folded,)):
                    return True
        return False

    def _is_search_expensive(self, values: ComparedValues, keys: Sequence[Any]) -> bool:
        if self._comparison.list_clauses is None:
            return False
        count = max(len(keys), self._source.key_count if self._source else 0)
        # A single regular expression can be a long list of alternatives.
        is_regex = self._comparison.match_type == ":regex"
        return is_regex or values.steps * count > _DIRECT_SEARCH_MAX_STEPS

    def _compile_keys(self, call: Call, keys: tuple[str, ...]) -> Any:
        if self._comparison.match_type == ":matches":
            call.compiler.wildcards = _count_wildcards(keys, call.compiler.wildcards)
        prepared = []
        for key in keys:
            call.compiler.pause()
            if self._comparison.match_type == ":regex":
                _check_regex(call, key, self._comparison.comparator is ASCII_CASEMAP)
            prepared.append(self._comparison.prepare(key))
        return frozenset(prepared) if self._comparison.match_type == ":is" else tuple(prepared)

    def _expand_keys(self, runtime: SieveRuntime, keys: tuple[str, ...]) -> Any:
        comparison = self._comparison
        is_pattern = comparison.match_type in (":matches", ":regex")
        runtime.charge(sum(len(key) if is_pattern else weigh(comparison, key) for key in keys))
        if comparison.match_type == ":matches":
            _count_wildcards(keys)
        if comparison.match_type == ":regex":
            # An expression is compiled only if it is reached, so its literals are not known yet.
            return tuple((key, ()) for key in keys)
        prepared = map(comparison.prepare, keys)
        return frozenset(prepared) if comparison.match_type == ":is" else tuple(prepared)


def _find_comparator(call: Call, match_type: str, default: Comparator) -> Comparator:
    name = call.literal(":comparator", default.name)
    comparator = COMPARATORS.get(name.lower())
    if comparator is None:
        raise UnknownNameError(f"unknown comparator {quote(name)}")
    call.compiler.check_enabled(comparator.capability, f"the comparator {name}", call.position)
    if (match_type in (":contains", ":matches") and comparator.characters is None) or (
        match_type == ":regex" and comparator not in (OCTET, ASCII_CASEMAP)
    ):
        raise call.error(f"the comparator {name} does not support {match_type}", ":comparator")
    return comparator


def _find_relation(call: Call, match_type: str) -> str:
    if match_type not in (":value", ":count"):
        return ""
    relation = call.literal(match_type).lower()
    if relation not in RELATIONS:
        raise call.error(
            f"unknown relation {quote(relation)}; expected one of {', '.join(RELATIONS)}",
            match_type,
        )
    return relation


def _count_wildcards(patterns: Sequence[str], earlier_count: int = 0) -> int:
    """Return the total number of wildcards, or raise an error if it exceeds the limit."""
    count = earlier_count + sum(pattern.count("*") + pattern.count("?") for pattern in patterns)
    if count > WILDCARDS_MAX:
        raise LimitExceededError(f"the limit of {WILDCARDS_MAX} wildcards is exceeded")
    return count


def _check_regex(call: Call, pattern: str, ignores_case: bool) -> None:
    compiler = call.compiler
    if compiler.regex_instructions <= REGEX_INSTRUCTIONS_MAX:
        compiler.regex_instructions += compile_regex(pattern, ignores_case).instructions
    if compiler.regex_instructions > REGEX_INSTRUCTIONS_MAX:
        raise LimitExceededError("the regular expressions of the script are too large in total")
