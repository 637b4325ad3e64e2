"""Finds the mailbox IDs (RFC 9042) in the source of a script."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from mailraft.sieve.errors import Position
from mailraft.sieve.lexer import Token, tokenize

_VARIABLE: Final = re.compile(r"\$\{([A-Za-z_][\w.]*)\}", re.ASCII)


class ScriptMailboxIds(NamedTuple):
    """The strings of a script that are used as mailbox IDs, by their positions.

    `has_computed_ids` is true if the script uses further IDs, which are known only at run time.
    """

    literals: dict[Position, str]
    has_computed_ids: bool


def find_mailbox_ids(source: str) -> ScriptMailboxIds:
    """Return the IDs of `:mailboxid` and `mailboxidexists`. Raises ScriptError.

    If such an ID is a variable, the values that `set` assigns to the variable count as IDs.
    """
    tokens = list(tokenize(source))
    assignments = _find_assignments(tokens)
    values = []
    variables = set()
    for token in _iter_id_arguments(tokens):
        variable = _VARIABLE.fullmatch(token.text)
        if variable is not None and variable[1].lower() in assignments:
            variables.add(variable[1].lower())
        else:
            values.append(token)
    for name in variables:
        values += assignments[name]
    literals = {each.position: each.text for each in values if "${" not in each.text}
    return ScriptMailboxIds(literals, has_computed_ids=len(literals) < len(values))


def _iter_id_arguments(tokens: Sequence[Token]) -> Iterator[Token]:
    in_test = False
    follows_tag = False
    for token in tokens:
        if token.kind == "string":
            if in_test or follows_tag:
                yield token
        elif token.kind not in ("[", ","):  # These continue the string list of a test.
            in_test = token[:2] == ("identifier", "mailboxidexists")
        follows_tag = token[:2] == ("tag", ":mailboxid")


def _find_assignments(tokens: Sequence[Token]) -> dict[str, list[Token]]:
    """Return the values of the `set` commands that have no modifier, by the variable's name."""
    assignments: dict[str, list[Token]] = {}
    for command, name, value in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if command[:2] == ("identifier", "set") and name.kind == value.kind == "string":
            assignments.setdefault(name.text.lower(), []).append(value)
    return assignments
