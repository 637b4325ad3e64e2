"""The `set` command and the `string` test (RFC 5229). The module `scope` expands variables."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import quote_from_bytes

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime, Statement
from mailraft.sieve.text import from_octets, to_octets, truncate

VARIABLE_NAME: Final = Parameter("variable name", Kind.STRING)
# The modifiers are listed by falling precedence (section 4.1). Those of one precedence exclude each
# other.
MODIFIER_TAGS: Final = (
    Tag(":lower", group="case"),
    Tag(":upper", group="case"),
    Tag(":lowerfirst", group="case of the first character"),
    Tag(":upperfirst", group="case of the first character"),
    Tag(":quotewildcard", group="quoting"),
    Tag(":quoteregex", group="quoting", capability="regex"),
    Tag(":encodeurl", capability="enotify"),
    Tag(":length"),
)

_WILDCARD_SPECIALS: Final = re.compile(r"[*?\\]")
_REGEX_SPECIALS: Final = re.compile(r"[*?\\.\[\](){}+^$|]")
_CHARS_PER_STEP: Final = 32


def compile_assignment(call: Call) -> Callable[[SieveRuntime, str], None]:
    """Return a function that applies the MODIFIER_TAGS of a call and sets its VARIABLE_NAME."""
    variable = call.variable(VARIABLE_NAME.name)
    modifiers = [tag.name for tag in MODIFIER_TAGS if call.has(tag.name)]

    def assign(runtime: SieveRuntime, value: str) -> None:
        max_bytes = runtime.context.limits.max_variable_bytes
        for modifier in modifiers:
            value = truncate(value, max_bytes)
            runtime.charge(1 + len(value) // _CHARS_PER_STEP)
            value = _modify(modifier, value, max_bytes)
        variable.set(runtime, value)

    return assign


def _modify(modifier: str, value: str, max_bytes: int) -> str:
    if modifier == ":length":
        return str(len(value))
    if modifier == ":encodeurl":  # RFC 5435 section 6.
        encoded = quote_from_bytes(to_octets(value), safe="")
        if len(encoded) <= max_bytes:
            return encoded
        # Truncation must not divide the escapes of one character.
        return encoded[
            : next(end for end in range(max_bytes, -1, -1) if _is_boundary(encoded, end))
        ]
    if modifier in (":quotewildcard", ":quoteregex"):
        specials = _REGEX_SPECIALS if modifier == ":quoteregex" else _WILDCARD_SPECIALS
        quoted = truncate(specials.sub(r"\\\g<0>", value), max_bytes)
        # Truncation must not separate a backslash from the character that it quotes.
        return quoted[:-1] if (len(quoted) - len(quoted.rstrip("\\"))) % 2 else quoted
    # Only ASCII letters change their case (section 4.1.3).
    octets = to_octets(value)
    end = 1 if modifier.endswith("first") else len(octets)
    changed = octets[:end].lower() if modifier.startswith(":lower") else octets[:end].upper()
    return from_octets(changed + octets[end:])


def _is_boundary(encoded: str, index: int) -> bool:
    """Return whether a character of percent-encoded UTF-8 starts at an index."""
    is_continuation = encoded.startswith(("%8", "%9", "%A", "%B"), index)
    return not index or not (is_continuation or "%" in encoded[max(index - 2, 0) : index])


def _compile_set(call: Call) -> Statement:
    assign = compile_assignment(call)
    get_value = call.string("value").get
    return lambda runtime: assign(runtime, get_value(runtime))


def _compile_string(call: Call) -> Condition:
    sources = call.strings("source")
    matcher = Matcher(call)
    if matcher.is_count:
        # An empty string counts as 0 (section 5).
        sources = sources.map(lambda texts: tuple(filter(None, texts)))
    return lambda runtime: matcher.test(runtime, sources.get(runtime))


VARIABLES: Final = Extension(
    "variables",
    commands=(
        Definition(
            "set", _compile_set, (VARIABLE_NAME, Parameter("value", Kind.STRING)), MODIFIER_TAGS
        ),
    ),
    tests=(
        Definition(
            "string", _compile_string, (Parameter("source", Kind.STRING_LIST), KEYS), MATCH_TAGS
        ),
    ),
)
