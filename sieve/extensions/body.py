"""The `body` test (RFC 5173)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Tag
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.message_body import CONTENT_MAX_BYTES, Part
from mailraft.sieve.runtime import CHARS_PER_STEP, Condition, SieveRuntime

# A test examines no further part once it has decoded this much.
TEST_MAX_BYTES: Final = 2 * CONTENT_MAX_BYTES

_TRANSFORM: Final = "body transform"
_TAGS: Final = (
    Tag(":raw", group=_TRANSFORM),
    Tag(":content", Kind.STRING_LIST, group=_TRANSFORM),
    Tag(":text", group=_TRANSFORM),
)


def _compile_body(call: Call) -> Condition:
    matcher = Matcher(call, sets_match_variables=False)  # Section 6 forbids setting them.
    if call.has(":raw"):
        return matcher.compile_cached_test(call, "body :raw", _load_raw, reads_body=True)
    if not call.has(":content"):
        return matcher.compile_cached_test(call, "body :text", _load_text, reads_body=True)
    types = call.strings(":content").map(lambda texts: frozenset(map(str.lower, texts)))

    def load_content(runtime: SieveRuntime) -> list[str]:
        wanted = types.get(runtime)

        def is_wanted(part: Part) -> bool:
            return not wanted.isdisjoint(("", part.content_type, part.content_type.split("/")[0]))

        return [text for part in _select_parts(runtime, is_wanted) for text in part.get_contents()]

    if types.constant is None:
        return lambda runtime: matcher.test(runtime, load_content(runtime))
    name = f"body :content {sorted(types.constant)}"
    return matcher.compile_cached_test(call, name, load_content, reads_body=True)


def _load_raw(runtime: SieveRuntime) -> list[str]:
    text = runtime.message.body.get_raw_text()
    return [] if text is None else [text]


def _load_text(runtime: SieveRuntime) -> list[str]:
    return [part.get_text() for part in _select_parts(runtime, lambda part: part.is_text)]


def _select_parts(runtime: SieveRuntime, is_wanted: Callable[[Part], bool]) -> Iterator[Part]:
    remaining_bytes = TEST_MAX_BYTES
    for part in runtime.message.body.get_root().walk():
        runtime.charge(1)
        if part.has_body and is_wanted(part):
            yield part
            # Charging after the part was decoded lets the CPU limit notice slow decoding at once.
            runtime.charge(part.content_size_bytes // CHARS_PER_STEP)
            remaining_bytes -= part.content_size_bytes
            if remaining_bytes <= 0:
                return


BODY: Final = Extension(
    "body", tests=(Definition("body", _compile_body, (KEYS,), MATCH_TAGS + _TAGS),)
)
