"""The commands that change a list of IMAP flags, and the `hasflag` test (RFC 5232).

The deprecated extension imapflags (draft-melnikov-sieve-imapflags-03) has the same commands.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter
from mailraft.sieve.flags import compile_flags, parse_flags, split_flags
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime, Statement
from mailraft.sieve.scope import Variable

_VARIABLE: Final = Parameter("variable name", Kind.STRING, is_optional=True)
_VARIABLES: Final = Parameter("variable names", Kind.STRING_LIST, is_optional=True)
_FLAGS: Final = Parameter("flags", Kind.STRING_LIST)


def _compile_change(call: Call) -> Statement:
    variable = call.variable(_VARIABLE.name) if call.has(_VARIABLE.name) else None
    return _build_change(call.name, variable, compile_flags(call, _FLAGS.name))


def _compile_mark(call: Call) -> Statement:
    command = "addflag" if call.name == "mark" else "removeflag"
    return _build_change(command, None, lambda _runtime: ("\\Flagged",))


def _build_change(
    command: str, variable: Variable | None, get_flags: Callable[[SieveRuntime], tuple[str, ...]]
) -> Statement:
    def change(runtime: SieveRuntime) -> None:
        flags = get_flags(runtime)
        if command == "addflag":
            flags = parse_flags(_read_flags(runtime, variable) + flags)
        elif command == "removeflag":
            removed = {flag.lower() for flag in flags}
            flags = tuple(f for f in _read_flags(runtime, variable) if f.lower() not in removed)
        _write_flags(runtime, variable, flags)

    return change


def _compile_hasflag(call: Call) -> Condition:
    variables: Sequence[Variable | None] = (None,)
    if call.has(_VARIABLES.name):
        variables = call.variables(_VARIABLES.name)
    keys = call.strings(KEYS.name)
    # Spaces separate flags in a key too, but are a part of a regular expression.
    matcher = Matcher(call, keys if call.has(":regex") else keys.map(split_flags))
    return lambda runtime: matcher.test(
        runtime, (flag for variable in variables for flag in _read_flags(runtime, variable))
    )


def _read_flags(runtime: SieveRuntime, variable: Variable | None) -> tuple[str, ...]:
    if variable is None:
        runtime.charge(1 + len(runtime.flags))
        return runtime.flags
    text = variable.get(runtime)
    runtime.charge(1 + text.count(" "))
    return parse_flags((text,))


def _write_flags(runtime: SieveRuntime, variable: Variable | None, flags: tuple[str, ...]) -> None:
    text = " ".join(flags)
    max_bytes = runtime.context.limits.max_variable_bytes
    if len(text) > max_bytes:
        # The list is truncated between two flags, because half of a flag would be another flag.
        text = text[: max_bytes + 1].rpartition(" ")[0]
    if variable is None:
        runtime.flags = tuple(text.split())
    else:
        variable.set(runtime, text)


IMAP4FLAGS: Final = Extension(
    "imap4flags",
    commands=tuple(
        Definition(name, _compile_change, (_VARIABLE, _FLAGS))
        for name in ("setflag", "addflag", "removeflag")
    ),
    tests=(Definition("hasflag", _compile_hasflag, (_VARIABLES, KEYS), MATCH_TAGS),),
)
IMAPFLAGS: Final = Extension(
    "imapflags",
    commands=(
        *IMAP4FLAGS.commands,
        Definition("mark", _compile_mark),
        Definition("unmark", _compile_mark),
    ),
    replaced_by=IMAP4FLAGS.capability,
)
