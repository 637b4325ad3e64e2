"""The `environment` test (RFC 5183)."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime

# The items of the context take precedence over these.
_DEFAULT_ITEMS: Final = {"name": "mailraft", "location": "MDA", "phase": "during"}


def _compile_environment(call: Call) -> Condition:
    get_name = call.string("name").map(str.lower).get
    matcher = Matcher(call)

    def test(runtime: SieveRuntime) -> bool:
        name = get_name(runtime)
        value = runtime.context.environment.get(name, _DEFAULT_ITEMS.get(name))
        if value is None:
            return False
        # An empty item counts as 0 (RFC 5183 section 4).
        return matcher.test(runtime, (value,) if value or not matcher.is_count else ())

    return test


ENVIRONMENT: Final = Extension(
    "environment",
    tests=(
        Definition(
            "environment", _compile_environment, (Parameter("name", Kind.STRING), KEYS), MATCH_TAGS
        ),
    ),
)
