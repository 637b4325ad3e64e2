"""Helpers that compile and run small Sieve scripts in unit tests."""

import json

import pytest

from mailraft.sieve import (
    CAPABILITIES,
    Context,
    Message,
    ScriptError,
    Store,
    compile_script,
    run,
)

KEEP = Store("INBOX")
MESSAGE = (
    b"From: Ann Example <ann+lists@Example.ORG>\r\n"
    b"To: bob@example.com, team: carol@example.net, dave@example.net;\r\n"
    b"Cc: nonsense\r\n"
    b"Subject: =?utf-8?q?=5Bdev=5D_Caf=C3=A9?= menu\r\n"
    b"X-Priority: 03 (normal)\r\n"
    b"Received: one\r\n"
    b"Received: two\r\n"
    b"\r\n"
    b"Hello.\r\n"
)
# This has no line break, so that the line numbers of a script stay the same.
REQUIRE_ALL = f"require {json.dumps(CAPABILITIES)}; "


def quote(text):
    """Return text as a Sieve string."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def compile_with_all(source, name="main"):
    """Compile a script in which every extension is enabled."""
    return compile_script(REQUIRE_ALL + source, name)


def run_scripts(*sources, message=MESSAGE, **context):
    """Run scripts in sequence, and return the Result. Keywords are fields of the Context."""
    scripts = [compile_with_all(source, f"script{i}") for i, source in enumerate(sources, 1)]
    return run(scripts, Message.from_bytes(message), Context(**context))


def get_actions(*sources, **options):
    """Return the actions of scripts that must not fail."""
    result = run_scripts(*sources, **options)
    assert result.error is None
    return list(result.actions)


def evaluate(test, before="", **options):
    """Return the result of a test that follows the commands in `before`."""
    return not get_actions(f"{before} if {test} {{ discard; }}", **options)


def expand(text, before, **options):
    """Return the expansion of a string after the commands in `before`."""
    [action] = get_actions(f"{before} reject {quote(text)};", **options)
    return action.reason


def get_compile_error(source, **options):
    """Return the error of a script, which is compiled exactly as it is given."""
    with pytest.raises(ScriptError) as raised:
        compile_script(source, "main", **options)
    return raised.value
