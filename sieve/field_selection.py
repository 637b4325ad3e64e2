"""Selects the header fields that a test examines, with the tags of index and mime.

The tags of index are defined in RFC 5260 section 6, and those of mime in RFC 5703 section 4.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from mailraft.mime.fields import parse_parameters, split_value
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Kind, Tag
from mailraft.sieve.message_header import Header, decode_field_value
from mailraft.sieve.part_loops import get_current_parts
from mailraft.sieve.runtime import SieveRuntime

INDEX_TAGS: Final = (
    Tag(":index", Kind.NUMBER, capability="index"),
    Tag(":last", capability="index"),
)
MIME_TAGS: Final = (Tag(":mime", capability="mime"), Tag(":anychild", capability="mime"))
_OPTION: Final = "MIME option"
MIME_OPTION_TAGS: Final = (
    Tag(":type", group=_OPTION, capability="mime"),
    Tag(":subtype", group=_OPTION, capability="mime"),
    Tag(":contenttype", group=_OPTION, capability="mime"),
    Tag(":param", Kind.STRING_LIST, group=_OPTION, capability="mime"),
)
# Selected values are parsed again in every test, and the parsers of fields are written in Python.
_PARSED_CHARS_PER_STEP: Final = 8


def compile_index(call: Call) -> slice:
    """Return the slice that `:index` and `:last` select from the fields of a test or command."""
    if not call.has(":index"):
        if call.has(":last"):
            raise call.error("the :last tag cannot be specified without the :index tag", ":last")
        return slice(None)
    index = call.number(":index")
    if index == 0:
        raise call.error("the :index of the first field is 1, not 0", ":index")
    return slice(-index, 1 - index or None) if call.has(":last") else slice(index - 1, index)


class FieldSelection:
    """The tags of index and mime in one test. `is_default` is true if the test has none."""

    def __init__(self, call: Call) -> None:
        self._index = compile_index(call)
        self._is_mime, self._includes_children = call.has(":mime"), call.has(":anychild")
        self._option = call.choice(_OPTION)
        self._parameter_names = call.strings(":param")
        for tag in (":anychild", self._option):
            if call.has(tag) and not self._is_mime:
                raise call.error(f"the {tag} tag cannot be specified without the :mime tag", tag)
        self.is_default = not (self._is_mime or call.has(":index"))

    def list_headers(self, runtime: SieveRuntime) -> list[Header]:
        """Return the header of the message, or the headers of the parts that `:mime` selects."""
        message = runtime.message
        current_parts = get_current_parts(runtime) if self._is_mime else []
        if not current_parts and not self._includes_children:
            return [message.header]
        root = message.body.get_root()
        top = current_parts[-1] if current_parts else root
        parts = list(top.walk()) if self._includes_children else [top]
        runtime.charge(len(parts))
        # The parts are shared between recipients, so the root does not have the header edits.
        return [message.header if part is root else part.header for part in parts]

    def load(
        self,
        runtime: SieveRuntime,
        names: Sequence[str],
        parse: Callable[[str, str], Sequence[str]],
    ) -> list[str]:
        """Return the values that `parse` finds, given the name and raw value of each field."""
        fields: list[tuple[str, str]] = []
        for header in self.list_headers(runtime):
            for name in names:
                runtime.charge(1 + header.measure_fields(name) // _PARSED_CHARS_PER_STEP)
                fields += [(name, value) for value in header.get_raw_values(name)]
        return [value for field in fields[self._index] for value in parse(*field)]

    def load_header_values(self, runtime: SieveRuntime, names: Sequence[str]) -> list[str]:
        """Return the values that the `header` test compares. The names must be in lower case."""
        parameter_names = [name.lower() for name in self._parameter_names.get(runtime)]

        def parse(name: str, raw_value: str) -> list[str]:
            if not self._option:
                return [decode_field_value(raw_value)]
            token, parameter_text = split_value(raw_value)
            if self._option != ":param":
                return [_extract_type(self._option, name, token)]
            runtime.charge(len(parameter_names))
            parameters = parse_parameters(parameter_text)
            return [parameters[each] for each in parameter_names if each in parameters]

        return self.load(runtime, names, parse)


def _extract_type(option: str, name: str, token: str) -> str:
    if name == "content-disposition":
        return "" if option == ":subtype" else token
    main_type, slash, subtype = token.partition("/")
    if name != "content-type" or not slash:
        return ""
    return {":type": main_type, ":subtype": subtype, ":contenttype": token}[option]
