"""Parses a Sieve script into a syntax tree (RFC 5228 section 8.2), without knowing any command."""

from __future__ import annotations

from collections.abc import Callable

from mailraft.sieve.errors import LimitExceededError, ScriptError, quote
from mailraft.sieve.lexer import Token, tokenize
from mailraft.sieve.limits import ARGUMENTS_MAX, NESTING_MAX_DEPTH
from mailraft.sieve.syntax import (
    ArgumentNode,
    CommandNode,
    NumberNode,
    StringsNode,
    TagNode,
)


def parse(source: str, pause: Callable[[], object] = lambda: None) -> list[CommandNode]:
    """Return the top-level commands of a script, or raise its first syntax error.

    `pause` is called after each token.
    """
    return _Parser(source, pause).parse_commands(depth=0, closing="end")


class _Parser:
    def __init__(self, source: str, pause: Callable[[], object]) -> None:
        self._pause = pause
        self._tokens = tokenize(source)
        self._next = next(self._tokens)

    def parse_commands(self, depth: int, closing: str) -> list[CommandNode]:
        commands = []
        while self._next.kind != closing:
            name = self._expect("identifier", 'a command or "}"' if depth else "a command")
            command = self._parse_invocation(name, depth=0)
            if self._next.kind == "{":
                self._check_depth(depth, "blocks")
                self._advance()
                command.block = self.parse_commands(depth + 1, "}")
                self._advance()
            else:
                self._expect(";", f'";" or a block after the command {quote(name.text)}')
            commands.append(command)
        return commands

    def _parse_invocation(self, name: Token, depth: int) -> CommandNode:
        """Parse the arguments and the tests that follow the name of a command or test."""
        node = CommandNode(name.text, name.position)
        while (argument := self._parse_argument()) is not None:
            if len(node.arguments) == ARGUMENTS_MAX:
                raise LimitExceededError(
                    f"{quote(name.text)} has more than {ARGUMENTS_MAX} arguments", argument.position
                )
            node.arguments.append(argument)
        if self._next.kind == "identifier":
            self._check_depth(depth, "tests")
            node.tests.append(self._parse_invocation(self._advance(), depth + 1))
        elif self._next.kind == "(":
            self._check_depth(depth, "tests")
            node.has_test_list = True
            while not node.tests or self._next.kind == ",":
                self._advance()
                test_name = self._expect("identifier", "a test")
                node.tests.append(self._parse_invocation(test_name, depth + 1))
            self._expect(")", '"," or ")" in the test list')
        return node

    def _parse_argument(self) -> ArgumentNode | None:
        kind, _, position = self._next
        if kind == "string":
            return StringsNode([self._advance().text], False, position)
        if kind == "tag":
            return TagNode(self._advance().text, position)
        if kind == "number":
            return NumberNode(int(self._advance().text), position)
        if kind != "[":
            return None
        values: list[str] = []
        while not values or self._next.kind == ",":
            self._advance()
            values.append(self._expect("string", "a string").text)
        self._expect("]", '"," or "]" in the string list')
        return StringsNode(values, True, position)

    def _advance(self) -> Token:
        self._pause()
        token, self._next = self._next, next(self._tokens)
        return token

    def _expect(self, kind: str, description: str) -> Token:
        if self._next.kind != kind:
            raise ScriptError(
                f"expected {description}, but found {_describe(self._next)}", self._next.position
            )
        return self._advance()

    def _check_depth(self, depth: int, what: str) -> None:
        if depth == NESTING_MAX_DEPTH:
            raise LimitExceededError(
                f"{what} are nested more than {NESTING_MAX_DEPTH} levels deep", self._next.position
            )


def _describe(token: Token) -> str:
    if token.kind == "end":
        return "the end of the script"
    return quote(token.text) if len(token.kind) == 1 else f"the {token.kind} {quote(token.text)}"
