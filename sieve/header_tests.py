"""The tests `header`, `address` and `exists` (RFC 5228 sections 5.7, 5.1 and 5.5)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from mailraft.sieve.address_parts import (
    ADDRESS_PART_TAGS,
    choose_address_part,
    extract_address_parts,
)
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Kind, Parameter
from mailraft.sieve.errors import quote
from mailraft.sieve.field_selection import (
    INDEX_TAGS,
    MIME_OPTION_TAGS,
    MIME_TAGS,
    FieldSelection,
)
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.message_header import parse_address_field
from mailraft.sieve.runtime import Condition, SieveRuntime
from mailraft.sieve.values import Value

_NAMES: Final = Parameter("header names", Kind.STRING_LIST)
_FIELD_TEST_TAGS: Final = MATCH_TAGS + INDEX_TAGS + MIME_TAGS
_FIELD_NAME: Final = re.compile(r"[!-9;-~]+")
# RFC 5228 section 5.1 restricts `address` to the fields that contain addresses. This pattern covers
# all that Pigeonhole accepts, and others such as Return-Path and X-Envelope-To.
_ADDRESS_FIELD_NAME: Final = re.compile(
    r"(?:[!-9;-~]*-)?(?:from|to|cc|bcc|sender|recipient|return-path|requested|requested-by)"
    r"|for-(?:approval|comment|handling)|author|x-admin|x-beenthere",
    re.IGNORECASE,
)


def _compile_header(call: Call) -> Condition:
    selection = FieldSelection(call)
    if not selection.is_default:
        return _compile_selective_test(call, selection.load_header_values)

    def load(runtime: SieveRuntime, name: str) -> Sequence[str]:
        return runtime.message.header.get_values(name)

    return _compile_field_test(call, "header", load)


def _compile_address(call: Call) -> Condition:
    for name in call.strings(_NAMES.name).constant or ():
        if not _ADDRESS_FIELD_NAME.fullmatch(name):
            raise call.error(
                f"{quote(name)} is not a header that contains addresses; use the header test",
                _NAMES.name,
            )
    part = choose_address_part(call)
    selection = FieldSelection(call)

    def load_selected(runtime: SieveRuntime, names: Sequence[str]) -> list[str]:
        def parse(_name: str, raw_value: str) -> list[str]:
            return extract_address_parts(runtime, part, parse_address_field(raw_value))

        return selection.load(runtime, names, parse)

    if not selection.is_default:
        return _compile_selective_test(call, load_selected)

    def load(runtime: SieveRuntime, name: str) -> Sequence[str]:
        return extract_address_parts(runtime, part, runtime.message.header.get_addresses(name))

    return _compile_field_test(call, f"address {part}", load)


def _compile_exists(call: Call) -> Condition:
    get_names = _compile_names(call).get
    selection = FieldSelection(call)

    def exists_in_parts(runtime: SieveRuntime) -> bool:
        names, headers = get_names(runtime), selection.list_headers(runtime)
        runtime.charge(len(names) * len(headers))
        return all(any(header.has_field(name) for header in headers) for name in names)

    def exists(runtime: SieveRuntime) -> bool:
        names = get_names(runtime)
        runtime.charge(len(names))
        return all(map(runtime.message.header.has_field, names))

    return exists if selection.is_default else exists_in_parts


def _compile_selective_test(
    call: Call, load: Callable[[SieveRuntime, Sequence[str]], Sequence[str]]
) -> Condition:
    # The values are not cached, because they can depend on the current part of a loop.
    get_names = _compile_names(call).get
    matcher = Matcher(call)
    return lambda runtime: matcher.test(runtime, load(runtime, get_names(runtime)))


def _compile_field_test(
    call: Call, source: str, load_field: Callable[[SieveRuntime, str], Sequence[str]]
) -> Condition:
    names = _compile_names(call)
    matcher = Matcher(call)

    def load(runtime: SieveRuntime) -> list[str]:
        values: list[str] = []
        for name in names.get(runtime):
            field_values = load_field(runtime, name)
            runtime.charge(1 + len(field_values))
            values += field_values
        return values

    if names.constant is None:
        return lambda runtime: matcher.test(runtime, load(runtime))
    return matcher.compile_cached_test(call, f"{source} {names.constant!r}", load)


def _compile_names(call: Call) -> Value[tuple[str, ...]]:
    names = call.strings(_NAMES.name)
    for name in names.constant or ():
        if not _FIELD_NAME.fullmatch(name):
            call.warn(f"{quote(name)} is not a valid header name, so it never matches", _NAMES.name)
    return names.map(
        lambda texts: tuple(text.lower() if text.isascii() else text for text in texts)
    )


HEADER_TESTS: Final = (
    Definition("header", _compile_header, (_NAMES, KEYS), _FIELD_TEST_TAGS + MIME_OPTION_TAGS),
    Definition("address", _compile_address, (_NAMES, KEYS), _FIELD_TEST_TAGS + ADDRESS_PART_TAGS),
    Definition("exists", _compile_exists, (_NAMES,), MIME_TAGS),
)
