"""The Sieve extension vnd.dovecot.testsuite, in which Pigeonhole's tests are written."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.compat.sieve.svtest.session import CaseFailedError, Session

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, Statement, do_nothing


def define_extension(session: Session) -> Extension:
    """Return the extension, whose commands and tests act on a session."""

    def compile_message(call: Call) -> Condition:
        folder, index = call.string(":folder"), call.number("index")
        if call.has(":folder"):
            return lambda runtime: session.select_stored(folder.get(runtime), index)
        return lambda _runtime: session.select_sent(index)

    def compile_required_message(call: Call) -> Statement:
        select = compile_message(call)
        return lambda runtime: (
            select(runtime) or _fail(f"no such message (line {call.position[0]})")
        )

    def compile_multiscript(call: Call) -> Condition:
        return lambda _runtime: session.deliver_sequence(call.literals("scripts"))

    def compile_result_action(call: Call) -> Condition:
        match, index = Matcher(call).test, call.number(":index")
        if index:
            return lambda runtime: match(runtime, session.list_action_names(index))
        return lambda runtime: match(runtime, ["action"] * len(session.list_actions()))

    message = (
        (Parameter("index", Kind.NUMBER),),
        (Tag(":smtp", group="source"), Tag(":folder", Kind.STRING, "source")),
    )
    commands = (
        _define("test_fail", _fail, "reason"),
        _define("test_set", session.set_input, "name", "value"),
        _define("test_config_set", session.configuration.set, "name", "value"),
        _define("test_config_unset", session.configuration.unset, "name"),
        _define("test_config_reload", session.reload, tags=(Tag(":extension", Kind.STRING),)),
        _define("test_mailbox_create", session.create_mailbox, "name"),
        _define("test_result_reset", session.reset_result),
        Definition("test_message", compile_required_message, *message),
        # These commands only print something, or pass a script through Pigeonhole's binary format.
        _ignore("test_result_print"),
        _ignore("test_message_print"),
        _ignore("test_binary_save", Parameter("name", Kind.STRING)),
        _ignore("test_binary_load", Parameter("name", Kind.STRING)),
    )
    tests = (
        _define("test_script_compile", session.compile_file, "path"),
        _define("test_script_run", session.run_compiled),
        _define("test_result_execute", session.execute_result),
        Definition("test_message", compile_message, *message),
        Definition(
            "test_multiscript", compile_multiscript, (Parameter("scripts", Kind.STRING_LIST),)
        ),
        Definition(
            "test_result_action",
            compile_result_action,
            (KEYS,),
            (*MATCH_TAGS, Tag(":index", Kind.NUMBER)),
        ),
    )
    namespaces = {"tst": lambda _name: lambda _runtime: str(session.directory)}
    return Extension("vnd.dovecot.testsuite", commands, tests, namespaces=namespaces)


def _define(
    name: str, function: Callable[..., object], *parameters: str, tags: tuple[Tag, ...] = ()
) -> Definition[Any]:
    """Define a command or test that calls a function with its string arguments."""

    def compile_call(call: Call) -> Statement:
        values = [call.string(parameter) for parameter in parameters]
        return lambda runtime: function(*(value.get(runtime) for value in values))

    return Definition(
        name, compile_call, tuple(Parameter(p, Kind.STRING) for p in parameters), tags
    )


def _ignore(name: str, *parameters: Parameter) -> Definition[Statement]:
    return Definition(name, lambda _call: do_nothing, parameters)


def _fail(reason: str) -> None:
    raise CaseFailedError(reason)
