"""Compiles the comparator, the match type and the keys of a test into a `Matcher`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from mailraft.sieve import match_types
from mailraft.sieve.call import Call
from mailraft.sieve.comparators import ASCII_CASEMAP, COMPARATORS, OCTET, Comparator
from mailraft.sieve.definitions import Kind, Parameter, Tag
from mailraft.sieve.errors import LimitExceededError, UnknownNameError, quote
from mailraft.sieve.limits import REGEX_INSTRUCTIONS_MAX, WILDCARDS_MAX
from mailraft.sieve.match_types import RELATIONS, Predicate
from mailraft.sieve.posix_regex import compile_regex
from mailraft.sieve.runtime import CHARS_PER_STEP, Condition, Runtime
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

# These two limits bound the memory of the canonical forms that are cached for one message.
_CACHE_ENTRIES_MAX: Final = 256
_CACHE_ENTRY_MAX_STEPS: Final = 128
# One substring search can take milliseconds, so the CPU limit is checked between batches of keys.
_KEYS_PER_BATCH: Final = 8

# The predicate for some consecutive keys, and the number of times that it scans each value.
_Batch = tuple[Predicate, int]


class Matcher:
    """Compares the values of a test with its keys, and charges the runtime for that work.

    `keys` defaults to the argument for the parameter KEYS. If `sets_match_variables` is false, a
    successful `:matches` or `:regex` leaves the match variables as they are.
    """

    def __init__(
        self,
        call: Call,
        keys: Value[tuple[str, ...]] | None = None,
        *,
        sets_match_variables: bool = True,
        default_comparator: Comparator = ASCII_CASEMAP,
    ) -> None:
        self._match_type = call.choice(MATCH_TYPE, ":is")
        self.is_count = self._match_type == ":count"
        self._comparator = _find_comparator(call, self._match_type, default_comparator)
        self._relation = _find_relation(call, self._match_type)
        self._captures = sets_match_variables and call.compiler.is_enabled("variables")
        self._fold = self._comparator.fold
        if self._match_type == ":matches" and self._comparator.characters is not None:
            self._fold = self._comparator.characters.fold
        elif self._match_type == ":regex":
            self._fold = str
        self._keys = call.strings(KEYS.name) if keys is None else keys
        constant = self._keys.constant
        if constant is not None and self._match_type == ":regex":
            _check_regexes(call, constant, self._comparator is ASCII_CASEMAP)
        if constant is not None and self._match_type == ":matches":
            call.compiler.wildcards = _count_wildcards(constant, call.compiler.wildcards)
        self._prepared = None if constant is None else self._prepare(constant)

    def test(self, runtime: Runtime, values: Iterable[str]) -> bool:
        """Return whether any value matches, or for `:count` whether the number of values does."""
        if self.is_count:
            count = sum(1 for _ in values)
            runtime.charge(count)
            values = (str(count),)
        batches = self._prepared or self._prepare_variable_keys(runtime)
        for value in values:
            runtime.charge(self._weigh(value))
            if _test_value(runtime, batches, value, self._fold(value)):
                return True
        return False

    def compile_cached_test(
        self, source: str, load: Callable[[Runtime], Sequence[str]]
    ) -> Condition:
        """Return a test that shares the canonical forms of its values with similar tests.

        `load` must depend only on the message and the context, and `source` must identify it.
        """
        if self._prepared is None or self.is_count:
            return lambda runtime: self.test(runtime, load(runtime))
        batches = self._prepared
        (predicate, passes), *later_batches = batches
        fold = self._fold
        cache_key = f"{fold.__name__} {source}"

        def test_cached(runtime: Runtime) -> bool:
            entry = runtime.message_cache.get(cache_key)
            if entry is None:
                values = load(runtime)
                steps = sum(map(self._weigh, values)) or 1
                if (
                    steps > _CACHE_ENTRY_MAX_STEPS
                    or len(runtime.message_cache) >= _CACHE_ENTRIES_MAX
                ):
                    runtime.charge(len(values))
                    return self.test(runtime, values)
                entry = runtime.message_cache[cache_key] = values, [*map(fold, values)], steps
            values, folded_values, steps = entry
            if later_batches:
                pairs = zip(values, folded_values, strict=True)
                return any(_test_value(runtime, batches, *pair) for pair in pairs)
            runtime.charge(steps * passes)
            return predicate(runtime, values, folded_values)

        return test_cached

    def _weigh(self, text: str) -> int:
        """Return the steps that it takes to fold a string."""
        cost = 1 if text.isascii() else self._comparator.non_ascii_cost
        return 1 + len(text) * cost // CHARS_PER_STEP

    def _prepare_variable_keys(self, runtime: Runtime) -> list[_Batch]:
        keys = self._keys.get(runtime)
        is_pattern = self._match_type in (":matches", ":regex")
        runtime.charge(sum(map(len if is_pattern else self._weigh, keys)))
        if self._match_type == ":matches":
            _count_wildcards(keys)
        return self._prepare(keys)

    def _prepare(self, keys: tuple[str, ...]) -> list[_Batch]:
        """Return at least one batch. `:is` looks up a value in a set, so it needs only one."""
        if self._match_type == ":is" or not keys:
            return [self._prepare_batch(keys)]
        starts = range(0, len(keys), _KEYS_PER_BATCH)
        return [self._prepare_batch(keys[start : start + _KEYS_PER_BATCH]) for start in starts]

    def _prepare_batch(self, keys: tuple[str, ...]) -> _Batch:
        folded_keys = [self._fold(key) for key in keys]
        characters = self._comparator.characters
        if self._match_type == ":is":
            return match_types.prepare_is(folded_keys), 1
        if self._match_type == ":contains":
            predicate = match_types.prepare_contains(folded_keys)
        elif self._match_type == ":matches" and characters is not None:
            predicate = match_types.prepare_matches(folded_keys, characters, self._captures)
        elif self._match_type == ":regex":
            ignores_case = self._comparator is ASCII_CASEMAP
            predicate = match_types.prepare_regex(keys, ignores_case, self._captures)
        else:
            predicate = match_types.prepare_relation(folded_keys, self._relation)
        return predicate, len(keys)


def _test_value(runtime: Runtime, batches: Sequence[_Batch], value: str, folded: str) -> bool:
    steps, values, folded_values = 1 + len(value) // CHARS_PER_STEP, (value,), (folded,)
    for predicate, passes in batches:
        runtime.charge(steps * passes)
        if predicate(runtime, values, folded_values):
            return True
    return False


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


def _check_regexes(call: Call, patterns: Sequence[str], ignores_case: bool) -> None:
    compiler = call.compiler
    for pattern in patterns:
        if compiler.regex_instructions <= REGEX_INSTRUCTIONS_MAX:
            compiler.regex_instructions += compile_regex(pattern, ignores_case).instructions
        if compiler.regex_instructions > REGEX_INSTRUCTIONS_MAX:
            raise LimitExceededError("the regular expressions of the script are too large in total")
