"""The commands `include`, `return` and `global` (RFC 6609).

An included script is loaded when the command is executed. Scripts can therefore be uploaded in any
order, and a compiled script never becomes outdated by a change to another one.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

from mailraft.gateway.sieve.call import Call
from mailraft.gateway.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.gateway.sieve.errors import LimitExceededError, ScriptError, quote
from mailraft.gateway.sieve.limits import INCLUDE_MAX_DEPTH, INCLUDES_MAX
from mailraft.gateway.sieve.runtime import ReturnFromScript, Runtime, Statement, do_nothing

# RFC 5804 section 1.6 excludes control characters. Without a slash, a name is never a path.
_SCRIPT_NAME: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff/]{1,256}")

_ScriptId = tuple[str, bool]  # The name of a script, and whether it is global.


@dataclass(slots=True)
class _Inclusions:
    """The scripts that the current top-level script has included."""

    count: int = 0
    seen: set[_ScriptId] = field(default_factory=set)
    running: list[_ScriptId] = field(default_factory=list)


def _compile_include(call: Call) -> Statement:
    name = call.literal("script name")
    if not _SCRIPT_NAME.fullmatch(name):
        raise call.error(f"{quote(name)} is not a valid script name", "script name")
    is_global, is_once, is_optional = map(call.has, (":global", ":once", ":optional"))
    script_id = name, is_global
    description = f"the {'global' if is_global else 'personal'} script {quote(name)}"

    def include(runtime: Runtime) -> None:
        runtime.charge(1)
        inclusions: _Inclusions = runtime.extension_state.setdefault("include", _Inclusions())
        if is_once and script_id in inclusions.seen:
            return
        script = runtime.context.load_script(name, is_global)
        if script is None:
            if is_optional:
                return
            raise ScriptError(f"{description} does not exist")
        if script_id in inclusions.running or script is runtime.top_level_script:
            if is_once:
                return
            raise ScriptError(f"{description} includes itself")
        if len(inclusions.running) + 1 == INCLUDE_MAX_DEPTH:
            raise LimitExceededError(
                f"scripts are nested more than {INCLUDE_MAX_DEPTH} levels deep"
            )
        if inclusions.count == INCLUDES_MAX:
            raise LimitExceededError(f"the limit of {INCLUDES_MAX} included scripts is exceeded")
        inclusions.count += 1
        inclusions.seen.add(script_id)
        inclusions.running.append(script_id)
        try:
            runtime.execute_included(script)
        finally:
            inclusions.running.pop()

    return include


def _return(_runtime: Runtime) -> None:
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
