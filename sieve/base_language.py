"""The commands and tests that a script can use without `require` (RFC 5228 sections 3 to 5)."""

from __future__ import annotations

from typing import Final

from mailraft.sieve.actions import Redirect
from mailraft.sieve.addresses import normalize_outgoing_address
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Subtests, Tag
from mailraft.sieve.flags import FLAGS_TAG, compile_stored_flags
from mailraft.sieve.header_tests import HEADER_TESTS
from mailraft.sieve.runtime import (
    Condition,
    SieveRuntime,
    Statement,
    StopExecution,
    always_false,
    always_true,
)

COPY_TAG: Final = Tag(":copy", capability="copy")


def _stop(_runtime: SieveRuntime) -> None:
    raise StopExecution


def _discard(runtime: SieveRuntime) -> None:
    runtime.actions.discard()


def _compile_keep(call: Call) -> Statement:
    get_flags = compile_stored_flags(call)
    return lambda runtime: runtime.actions.keep(get_flags(runtime), runtime.snapshot_header())


def _compile_redirect(call: Call) -> Statement:
    get_address = call.string("address").map(normalize_outgoing_address).get
    cancels_keep = not call.has(COPY_TAG.name)

    def redirect(runtime: SieveRuntime) -> None:
        action = Redirect(get_address(runtime), runtime.snapshot_header(), runtime.script_index)
        runtime.actions.add(action, cancels_keep=cancels_keep)

    return redirect


def _compile_not(call: Call) -> Condition:
    test = next(call.compile_tests())
    if test is always_true or test is always_false:
        return always_false if test is always_true else always_true
    return lambda runtime: not test(runtime)


def _compile_test_list(call: Call) -> Condition:
    """Compile `anyof` or `allof`, which stop at the first test that decides the result."""
    is_anyof = call.name == "anyof"
    deciding, neutral = (always_true, always_false) if is_anyof else (always_false, always_true)
    tests = []
    for test in call.compile_tests():
        if test is deciding:
            # The remaining tests may use an extension that `ihave` has just found to be missing.
            return deciding
        if test is not neutral:
            tests.append(test)
    if len(tests) <= 1:
        return tests[0] if tests else neutral
    steps = len(tests)

    def evaluate(runtime: SieveRuntime) -> bool:
        runtime.steps += steps
        for test in tests:
            if test(runtime) == is_anyof:
                return is_anyof
        return not is_anyof

    return evaluate


def _compile_size(call: Call) -> Condition:
    limit = call.number("limit")
    if call.has(":over"):
        return lambda runtime: runtime.message.size_bytes > limit
    if call.has(":under"):
        return lambda runtime: runtime.message.size_bytes < limit
    raise call.error("size needs either :over or :under")


BASE_LANGUAGE: Final = Extension(
    "",
    commands=(
        Definition("stop", lambda _call: _stop),
        Definition("discard", lambda _call: _discard),
        Definition("keep", _compile_keep, tags=(FLAGS_TAG,)),
        Definition(
            "redirect", _compile_redirect, (Parameter("address", Kind.STRING),), (COPY_TAG,)
        ),
    ),
    tests=(
        Definition("true", lambda _call: always_true),
        Definition("false", lambda _call: always_false),
        Definition("not", _compile_not, subtests=Subtests.ONE),
        Definition("anyof", _compile_test_list, subtests=Subtests.LIST),
        Definition("allof", _compile_test_list, subtests=Subtests.LIST),
        Definition(
            "size",
            _compile_size,
            (Parameter("limit", Kind.NUMBER),),
            (Tag(":over", group="relation"), Tag(":under", group="relation")),
        ),
        *HEADER_TESTS,
    ),
)
