"""The commands `addheader` and `deleteheader` (RFC 5293)."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import LimitExceededError, ScriptError, quote
from mailraft.sieve.field_encoding import encode_field
from mailraft.sieve.field_selection import compile_index
from mailraft.sieve.matching import MATCH_TAGS, Matcher
from mailraft.sieve.message_header import Header
from mailraft.sieve.runtime import SieveRuntime, Statement
from mailraft.sieve.text import replace_invalid_octets, to_octets

NAME_MAX_CHARS: Final = 256
GROWTH_MAX_BYTES: Final = 64 * 1024  # All added fields together.
# Mail loops are detected by these fields. Section 6 protects the first two, and `redirect` adds the
# third.
_UNDELETABLE: Final = frozenset({"received", "auto-submitted", "x-sieve-redirected-from"})

_NAME: Final = Parameter("field name", Kind.STRING)
_PATTERNS: Final = Parameter("value patterns", Kind.STRING_LIST, is_optional=True)
_VALID_NAME: Final = re.compile(r"[!-9;-~]+")
_BYTES_PER_STEP: Final = 64  # The fields of an edited header must be located again.


def _compile_addheader(call: Call) -> Statement:
    max_bytes = call.compiler.limits.max_added_value_bytes
    get_name = call.string(_NAME.name).map(_check_name).get
    get_value = call.string("value").map(lambda value: _check_value(value, max_bytes)).get
    is_last = call.has(":last")

    def add(runtime: SieveRuntime) -> None:
        name = get_name(runtime)
        if _is_forbidden(name, runtime.context.settings.editheader_forbid_add):
            return
        header = runtime.message.header.add_field(encode_field(name, get_value(runtime)), is_last)
        if len(header) > len(runtime.message.original_header) + GROWTH_MAX_BYTES:
            raise LimitExceededError(f"the header has grown by more than {GROWTH_MAX_BYTES} bytes")
        _replace_header(runtime, header)

    return add


def _compile_deleteheader(call: Call) -> Statement:
    index = compile_index(call)
    field_name = call.string(_NAME.name).map(_check_name)
    if (field_name.constant or "").lower() in _UNDELETABLE:
        call.warn(f"the field {field_name.constant} is protected and is not deleted", _NAME.name)
    matcher = Matcher(call, call.strings(_PATTERNS.name))
    has_patterns = call.has(_PATTERNS.name)

    def delete(runtime: SieveRuntime) -> None:
        name = field_name.get(runtime)
        forbidden = runtime.context.settings.editheader_forbid_delete
        if name.lower() in _UNDELETABLE or _is_forbidden(name, forbidden):
            return
        header = runtime.message.header
        values = header.get_values(name)
        positions = [
            position
            for position in range(len(values))[index]
            if not has_patterns or matcher.test(runtime, (values[position],))
        ]
        if positions:
            _replace_header(runtime, header.delete_fields(name, positions))

    return delete


def _is_forbidden(name: str, forbidden: Collection[str]) -> bool:
    """Return whether an edit is ignored. Section 6 always allows edits of the Subject."""
    return name.lower() != "subject" and name.lower() in map(str.lower, forbidden)


def _replace_header(runtime: SieveRuntime, header: Header) -> None:
    runtime.charge(1 + len(header) // _BYTES_PER_STEP)
    runtime.replace_message(runtime.message.replace_header(header))


def _check_name(name: str) -> str:
    if not _VALID_NAME.fullmatch(name):
        raise ScriptError(
            f"the field name {quote(name)} is invalid; it must consist of printable ASCII "
            "characters other than the space and the colon"
        )
    if len(name) > NAME_MAX_CHARS:
        raise LimitExceededError(
            f"the field name {quote(name)} is longer than {NAME_MAX_CHARS} characters"
        )
    return name


def _check_value(value: str, max_bytes: int) -> str:
    if "\0" in value:
        raise ScriptError(f"the value {quote(value)} is invalid, because it contains NUL")
    if len(to_octets(value)) > max_bytes:
        raise LimitExceededError(f"the value {quote(value)} is larger than {max_bytes} bytes")
    return replace_invalid_octets(value)


EDITHEADER: Final = Extension(
    "editheader",
    commands=(
        Definition(
            "addheader",
            _compile_addheader,
            (_NAME, Parameter("value", Kind.STRING)),
            (Tag(":last"),),
        ),
        Definition(
            "deleteheader",
            _compile_deleteheader,
            (_NAME, _PATTERNS),
            (*MATCH_TAGS, Tag(":index", Kind.NUMBER), Tag(":last")),
        ),
    ),
)
