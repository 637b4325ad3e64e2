"""Finds the mailbox names in the source of a script, and replaces them without other changes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from mailraft.sieve.errors import Position
from mailraft.sieve.lexer import tokenize
from mailraft.sieve.parser import parse
from mailraft.sieve.syntax import CommandNode, StringsNode, TagNode

_QUOTED_STRING: Final = re.compile(r'"(?>(?:[^"\\]++|\\.)*)"', re.DOTALL)


class MailboxName(NamedTuple):
    """A string that names a mailbox in `fileinto`, `mailboxexists` or `specialuse_exists`.

    `has_variables` is true if the name is known only at run time. `is_quoted` is false for a
    multi-line string, which cannot be replaced.
    """

    name: str
    position: Position
    command: str
    tags: frozenset[str]
    has_variables: bool
    is_quoted: bool


def find_mailbox_names(source: str) -> list[MailboxName]:
    """Return the mailbox names of a valid script in order, including those in unreachable code."""
    commands = parse(source)
    required = {
        value
        for node in commands
        for argument in node.arguments
        if node.name == "require" and isinstance(argument, StringsNode)
        for value in argument.values
    }
    expands = not required.isdisjoint(("variables", "encoded-character"))
    tokens = list(tokenize(source))
    indexes = {token.position: index for index, token in enumerate(tokens)}
    line_starts = _list_line_starts(source)
    names = []
    for node in _walk(commands):
        is_named = node.name == "specialuse_exists" and len(node.arguments) == 2
        if not is_named and node.name not in ("fileinto", "mailboxexists"):
            continue
        argument = node.arguments[0 if is_named else -1] if node.arguments else None
        if not isinstance(argument, StringsNode):
            continue
        tags = frozenset(each.name for each in node.arguments if isinstance(each, TagNode))
        # A list begins with a bracket, and has a comma between its strings.
        first = indexes[argument.position] + argument.is_list
        for _, text, position in tokens[first : first + 2 * len(argument.values) : 2]:
            is_quoted = source[line_starts[position.line - 1] + position.column - 1] == '"'
            has_variables = expands and "${" in text
            names.append(MailboxName(text, position, node.name, tags, has_variables, is_quoted))
    return names


def replace_strings(source: str, replacements: Mapping[Position, str]) -> str:
    """Return a script in which the quoted strings at some positions have other values."""
    line_starts = _list_line_starts(source)
    pieces, offset = [], 0
    for position, text in sorted(replacements.items()):
        string = _QUOTED_STRING.match(source, line_starts[position.line - 1] + position.column - 1)
        assert string is not None
        pieces += [source[offset : string.start()], '"', re.sub(r'["\\]', r"\\\g<0>", text), '"']
        offset = string.end()
    return "".join([*pieces, source[offset:]])


def _list_line_starts(source: str) -> list[int]:
    return [0, *(line_end.end() for line_end in re.finditer("\n", source))]


def _walk(nodes: list[CommandNode]) -> Iterator[CommandNode]:
    for node in nodes:
        yield node
        yield from _walk([*node.tests, *(node.block or ())])
