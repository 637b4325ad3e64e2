"""The commands `include`, `return` and `global` (RFC 6609).

An included script is loaded when the command is executed. Scripts can therefore be uploaded in any
order, and a compiled script never becomes outdated by a change to another one.
"""

from __future__ import annotations

import re
from typing import Final

from mailraft.sieve.actions import PERSONAL_INDEX
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import quote
from mailraft.sieve.inclusions import Include, Inclusions
from mailraft.sieve.runtime import ReturnFromScript, SieveRuntime, Statement, do_nothing

# RFC 5804 section 1.6 excludes control characters. Without a slash, a name is never a path.
_SCRIPT_NAME: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff/]{1,256}")


def _compile_include(call: Call) -> Statement:
    name = call.literal("script name")
    if not _SCRIPT_NAME.fullmatch(name):
        raise call.error(f"{quote(name)} is not a valid script name", "script name")
    command = Include(
        name, call.has(":global"), call.has(":once"), call.has(":optional"), call.position
    )
    call.compiler.includes.append(command)

    def include(runtime: SieveRuntime) -> None:
        runtime.charge(1)
        if "include" not in runtime.extension_state:
            runtime.extension_state["include"] = Inclusions(
                runtime.top_level_script, runtime.context.load_script, runtime.context.limits
            )
        outer_index = runtime.script_index
        if not command.is_global:  # The user controls that script, even if a global one names it.
            runtime.script_index = PERSONAL_INDEX
        try:
            runtime.extension_state["include"].include(command, runtime.execute_included)
        finally:
            runtime.script_index = outer_index

    return include


def _return(_runtime: SieveRuntime) -> None:
    raise ReturnFromScript


def _compile_global(call: Call) -> Statement:
    call.compiler.check_enabled("variables", "the command global", call.position)
    for name in call.literals("variable names"):
        call.compiler.scope.declare_global(name)
    return do_nothing


INCLUDE: Final = Extension(
    "include",
    commands=(
        Definition(
            "include",
            _compile_include,
            (Parameter("script name", Kind.STRING),),
            (
                Tag(":personal", group="location"),
                Tag(":global", group="location"),
                Tag(":once"),
                Tag(":optional"),
            ),
        ),
        Definition("return", lambda _call: _return),
        Definition("global", _compile_global, (Parameter("variable names", Kind.STRING_LIST),)),
    ),
)
