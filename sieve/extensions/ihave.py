"""The `ihave` test and the `error` command (RFC 5463)."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter
from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.runtime import Condition, SieveRuntime, Statement, always_false

# These extensions change the meaning of strings, so only `require` can enable them (section 4).
_REQUIRE_ONLY: Final = ("encoded-character", "variables")


def _compile_ihave(call: Call) -> Condition:
    compiler = call.compiler
    capabilities = call.literals("capabilities")
    if not all(compiler.is_supported(name) and name not in _REQUIRE_ONLY for name in capabilities):
        compiler.defers_unknown_names = True
        return always_false
    for capability in capabilities:
        compiler.enable(capability)
    # A constant would replace an enclosing `anyof`, whose earlier tests can set match variables.
    return lambda _runtime: True


def _compile_error(call: Call) -> Statement:
    get_message = call.string("message").get

    def fail(runtime: SieveRuntime) -> None:
        raise ScriptError(f"the script reported the error {quote(get_message(runtime))}")

    return fail


IHAVE: Final = Extension(
    "ihave",
    commands=(Definition("error", _compile_error, (Parameter("message", Kind.STRING),)),),
    tests=(Definition("ihave", _compile_ihave, (Parameter("capabilities", Kind.STRING_LIST),)),),
)
