"""The tests `spamtest` and `virustest` (RFC 5235). The module `scanners` reads the results."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.matching import MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime
from mailraft.sieve.scanners import SPAMTEST_MAX, VIRUSTEST_MAX, rate_message

_VALUE: Final = Parameter("value", Kind.STRING)
_STEPS_PER_RATING: Final = 500
# This keeps a product such as 0.29 * 100 from being truncated to 28.
_ROUNDING_MARGIN: Final = 0.001


def _compile_scanner_test(call: Call) -> Condition:
    name = call.name
    highest = VIRUSTEST_MAX if name == "virustest" else SPAMTEST_MAX
    low, high = (0, 100) if call.has(":percent") else (1, highest)
    matcher = Matcher(call, call.strings(_VALUE.name))

    def compare(runtime: SieveRuntime) -> bool:
        if name not in runtime.message_cache:
            settings = runtime.context.settings
            scanners = settings.virus_scanners if name == "virustest" else settings.spam_scanners
            runtime.message_cache[name] = rate_message(runtime.message.header, scanners, highest)
            runtime.charge(_STEPS_PER_RATING)
        rating: float | None = runtime.message_cache[name]
        if rating is None:
            # A message that was not scanned has the result 0 and the count 0 (section 3.1).
            return matcher.test(runtime, () if matcher.is_count else ("0",))
        return matcher.test(runtime, (str(int(low + rating * (high - low) + _ROUNDING_MARGIN)),))

    return compare


_SPAMTEST_TAGS: Final = (*MATCH_TAGS, Tag(":percent", capability="spamtestplus"))

SPAMTEST: Final = Extension(
    "spamtest", tests=(Definition("spamtest", _compile_scanner_test, (_VALUE,), _SPAMTEST_TAGS),)
)
SPAMTEST_PLUS: Final = Extension("spamtestplus", implies=("spamtest",))
VIRUSTEST: Final = Extension(
    "virustest", tests=(Definition("virustest", _compile_scanner_test, (_VALUE,), MATCH_TAGS),)
)
