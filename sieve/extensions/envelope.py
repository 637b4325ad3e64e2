"""The `envelope` test (RFC 5228 section 5.4)."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.address_parts import (
    ADDRESS_PART_TAGS,
    choose_address_part,
    extract_address_parts,
)
from mailraft.sieve.addresses import parse_envelope_address
from mailraft.sieve.call import Call
from mailraft.sieve.context import Envelope
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter
from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.message_header import Address
from mailraft.sieve.runtime import Condition, SieveRuntime

_PARTS: Final = Parameter("envelope parts", Kind.STRING_LIST)


def _compile_envelope(call: Call) -> Condition:
    parts = call.strings(_PARTS.name).map(_check_parts)
    address_part = choose_address_part(call)
    matcher = Matcher(call)

    def load(runtime: SieveRuntime) -> list[str]:
        found = (_find_address(runtime.context.envelope, part) for part in parts.get(runtime))
        # The null sender does not count (RFC 5231 section 4.2).
        addresses = [each for each in found if each and (each.text or not matcher.is_count)]
        return extract_address_parts(runtime, address_part, addresses)

    if parts.constant is None:
        return lambda runtime: matcher.test(runtime, load(runtime))
    return matcher.compile_cached_test(call, f"envelope {address_part} {parts.constant!r}", load)


def _check_parts(parts: tuple[str, ...]) -> tuple[str, ...]:
    for part in parts:
        if part.lower() not in ("from", "to", "auth"):
            raise ScriptError(f'unknown envelope part {quote(part)}; expected "from" or "to"')
    return tuple(part.lower() for part in parts)


def _find_address(envelope: Envelope, part: str) -> Address | None:
    if part == "from":
        return parse_envelope_address(envelope.sender)
    if part == "auth":
        return Address(envelope.user) if envelope.user else None
    recipient = envelope.original_recipient or envelope.recipient
    return parse_envelope_address(recipient) if recipient else None


ENVELOPE: Final = Extension(
    "envelope",
    tests=(
        Definition("envelope", _compile_envelope, (_PARTS, KEYS), MATCH_TAGS + ADDRESS_PART_TAGS),
    ),
)
