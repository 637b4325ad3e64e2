"""Decides which cases of Pigeonhole's test suite do not apply to mailraft.

There are two reasons only: a case needs an extension that mailraft does not offer, or it inspects
Pigeonhole's internals. The decision is made from the text of a case, before it runs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from mailraft.sieve.syntax import CommandNode, StringsNode, TagNode

_OTHER_EXTENSION = re.compile(
    r'"(extlists|(?:mbox|server)metadata|vnd\.dovecot\.(?!testsuite)\w+)"'
)
# These directories test an extension as a whole, even where a file does not require it.
_OTHER_DIRECTORIES = ("extlists", "metadata", "vnd.dovecot", "extprograms")


def find_exclusion(path: Path, relative: Path, case: CommandNode) -> str:
    """Return why a case of a file is excluded, or an empty string if it must pass."""
    if relative.parts[0] == "failures":
        return "internals: tests that Pigeonhole's own test runner reports a failure"
    for name in _OTHER_DIRECTORIES:
        if name in relative.parts:
            return f"extension: {name}"
    for node in _walk(case):
        strings = [v for a in node.arguments if isinstance(a, StringsNode) for v in a.values]
        tags = [argument.name for argument in node.arguments if isinstance(argument, TagNode)]
        if node.name == "test_script_compile":
            source = (path.parent / strings[0]).read_text(errors="replace")
            if extension := _OTHER_EXTENSION.search(source):
                return f"extension: {extension[1]}"
        if node.name == "test_config_set" and strings[0].startswith("sieve_script/"):
            return "internals: configures Pigeonhole's drivers for script storage"
        if node.name == "environment" and "pigeonhole" in strings:
            return "internals: expects the name of the product to be Pigeonhole"
        if ":append_result" in tags:
            return "internals: extends a result object that has already been executed"
    return ""


def remove_error_assertions(case: CommandNode) -> CommandNode:
    """Return a case without its assertions on the number and wording of Pigeonhole's errors.

    The rest of the case still asserts that the script is refused or fails.
    """
    block = [
        node
        for node in case.block or []
        if not any(each.name == "test_error" for test in node.tests for each in _walk(test))
    ]
    return replace(case, block=block)


def _walk(node: CommandNode) -> Iterator[CommandNode]:
    yield node
    for child in (*node.tests, *(node.block or ())):
        yield from _walk(child)
