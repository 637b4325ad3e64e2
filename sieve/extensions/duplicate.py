"""The `duplicate` test (RFC 7352)."""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.sieve.actions import MarkDuplicate
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Tag
from mailraft.sieve.runtime import CHARS_PER_STEP, Condition, SieveRuntime
from mailraft.sieve.text import to_octets

_TAGS: Final = (
    Tag(":handle", Kind.STRING),
    Tag(":header", Kind.STRING, group="unique ID"),
    Tag(":uniqueid", Kind.STRING, group="unique ID"),
    Tag(":seconds", Kind.NUMBER),
    Tag(":last"),
)


def _compile_duplicate(call: Call) -> Condition:
    handle = call.string(":handle") if call.has(":handle") else None
    explicit_id = call.string(":uniqueid") if call.has(":uniqueid") else None
    field_name = call.string(":header", "message-id")
    period_s = call.number(":seconds") if call.has(":seconds") else None
    is_renewed = call.has(":last")

    def find_unique_id(runtime: SieveRuntime) -> str | None:
        if explicit_id is not None:
            return explicit_id.get(runtime)
        values = runtime.message.header.get_values(field_name.get(runtime))
        # An empty field identifies nothing, and a false duplicate is usually discarded.
        return values[0] if values and values[0] else None

    def duplicate(runtime: SieveRuntime) -> bool:
        settings = runtime.context.settings
        lifetime_s = settings.duplicate_default_period_s if period_s is None else period_s
        lifetime_s = min(lifetime_s, settings.duplicate_max_period_s)
        unique_id = find_unique_id(runtime)
        if unique_id is None or lifetime_s == 0:
            return False
        runtime.charge(1 + len(unique_id) // CHARS_PER_STEP)
        key = _derive_key(None if handle is None else handle.get(runtime), unique_id)
        is_duplicate = runtime.context.is_duplicate(key)
        if is_renewed or not is_duplicate:
            runtime.actions.add(MarkDuplicate(key, lifetime_s))
        return is_duplicate

    return duplicate


def _derive_key(handle: str | None, unique_id: str) -> str:
    """Return the key of a unique ID. Keys are stored, so this derivation must not change."""
    prefix = b"-"
    if handle is not None:
        octets = to_octets(handle)
        prefix = b"%d:%s" % (len(octets), octets)
    return hashlib.sha256(prefix + to_octets(unique_id)).hexdigest()


DUPLICATE: Final = Extension(
    "duplicate", tests=(Definition("duplicate", _compile_duplicate, tags=_TAGS),)
)
