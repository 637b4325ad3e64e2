"""Checks one use of a command or test against its definition, and gives access to its arguments.

A constant argument is checked, folded and parsed at compile time. If the argument contains
variables, the same code runs at run time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from mailraft.sieve.definitions import Definition, Kind, Subtests, Tag
from mailraft.sieve.encoded_characters import decode_encoded_characters
from mailraft.sieve.errors import Position, ScriptError, UnknownNameError, quote
from mailraft.sieve.runtime import Condition, Statement
from mailraft.sieve.scope import Variable
from mailraft.sieve.syntax import (
    ArgumentNode,
    CommandNode,
    NumberNode,
    StringsNode,
    TagNode,
)
from mailraft.sieve.values import Value

if TYPE_CHECKING:
    from mailraft.sieve.compiler import Compiler


class Call:
    """A command or test whose arguments match its definition.

    An argument is addressed by the name of its parameter, or by its tag including the colon. The
    defaults of the accessors apply if the script omits the argument.
    """

    def __init__(self, compiler: Compiler, node: CommandNode, definition: Definition[Any]) -> None:
        self.compiler = compiler
        self.name = node.name
        self.position = node.position
        self._node = node
        self._arguments: dict[str, ArgumentNode] = {}
        self._choices: dict[str, str] = {}
        self._bind_positional(definition, self._bind_tags(definition))
        self._check_subtests_and_block(definition)

    def has(self, name: str) -> bool:
        """Return whether the script gives an argument."""
        return name in self._arguments

    def choice(self, group: str, default: str = "") -> str:
        """Return the tag that the script chose from a group."""
        return self._choices.get(group, default)

    def number(self, name: str, default: int = 0) -> int:
        """Return a number argument."""
        node = self._arguments.get(name)
        return node.value if isinstance(node, NumberNode) else default

    def string(self, name: str, default: str = "") -> Value[str]:
        """Return a string argument, which may contain variables."""
        return self.strings(name, (default,)).map(lambda strings: strings[0])

    def strings(self, name: str, default: tuple[str, ...] = ()) -> Value[tuple[str, ...]]:
        """Return a string list argument, which may contain variables."""
        node = self._arguments.get(name)
        if not isinstance(node, StringsNode):
            return Value.of(default)
        texts = node.values
        if not any("${" in text for text in texts):
            return Value.of(tuple(texts))
        try:
            if self.compiler.is_enabled("encoded-character"):
                texts = [decode_encoded_characters(text) for text in texts]
            if self.compiler.is_enabled("variables"):
                return self.compiler.scope.compile_strings(texts)
        except ScriptError as error:
            error.locate(self.compiler.script_name, node.position)
            raise
        return Value.of(tuple(texts))

    def unexpanded(self, name: str) -> str:
        """Return a string argument without expanding its variables, or "" if it is omitted."""
        node = self._arguments.get(name)
        return node.values[0] if isinstance(node, StringsNode) else ""

    def literal(self, name: str, default: str = "") -> str:
        """Return a string argument that must not contain variables."""
        return self.literals(name, (default,))[0]

    def literals(self, name: str, default: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return a string list argument that must not contain variables."""
        constant = self.strings(name, default).constant
        if constant is None:
            raise self.error(f"the {name} argument of {self.name} cannot contain variables", name)
        return constant

    def variable(self, name: str) -> Variable:
        """Return the variable that a string argument names."""
        return self.variables(name)[0]

    def variables(self, name: str) -> list[Variable]:
        """Return the variables that a string list argument names."""
        self.compiler.check_enabled("variables", f"a variable name in {self.name}", self.position)
        return [self.compiler.scope.resolve(text) for text in self.literals(name)]

    def compile_tests(self) -> Iterator[Condition]:
        """Compile the tests that follow the arguments, each when the iterator reaches it."""
        return map(self.compiler.compile_test, self._node.tests)

    def compile_block(self) -> Statement:
        """Compile the block of the command, during which this call is in `compiler.enclosing`."""
        self.compiler.enclosing.append(self)
        try:
            return self.compiler.compile_block(self._node.block or [])
        finally:
            self.compiler.enclosing.pop()

    def error(self, cause: str, name: str = "") -> ScriptError:
        """Return an error at the position of an argument, or else of the command."""
        return ScriptError(cause, self._arguments.get(name, self._node).position)

    def warn(self, cause: str, name: str = "") -> None:
        """Report something that is valid but probably not what the author intended."""
        self.compiler.add_warning(self.error(cause, name))

    def _bind_tags(self, definition: Definition[Any]) -> list[ArgumentNode]:
        """Bind the leading tagged arguments, and return the arguments that follow them."""
        remaining = list(self._node.arguments)
        while remaining and isinstance(node := remaining[0], TagNode):
            del remaining[0]
            tag = self._find_tag(definition, node)
            if tag.name in self._arguments:
                raise ScriptError(f"the tag {tag.name} is given twice", node.position)
            if tag.group and self._choices.setdefault(tag.group, tag.name) != tag.name:
                raise ScriptError(
                    f"the tags {self._choices[tag.group]} and {tag.name} exclude each other",
                    node.position,
                )
            if tag.kind is None:
                self._arguments[tag.name] = node
            elif remaining:
                self._bind(tag.name, tag.kind, remaining.pop(0))
            else:
                raise ScriptError(f"{tag.kind.value} must follow {tag.name}", node.position)
        for argument in remaining:
            if isinstance(argument, TagNode):
                self._find_tag(definition, argument)
                raise ScriptError(
                    f"the tag {argument.name} must precede the positional arguments",
                    argument.position,
                )
        return remaining

    def _find_tag(self, definition: Definition[Any], node: TagNode) -> Tag:
        for tag in definition.tags:
            if tag.name == node.name:
                deprecated, feature = tag.deprecated_capability, f"the tag {tag.name}"
                if deprecated is None or not self.compiler.is_enabled(deprecated):
                    self.compiler.check_enabled(tag.capability, feature, node.position)
                return tag
        raise UnknownNameError(f"unknown tag {node.name} for {self.name}", node.position)

    def _bind_positional(self, definition: Definition[Any], nodes: list[ArgumentNode]) -> None:
        parameters = definition.parameters
        if len(nodes) < len(parameters):
            parameters = tuple(each for each in parameters if not each.is_optional)
        for parameter, node in zip(parameters, nodes, strict=False):
            self._bind(parameter.name, parameter.kind, node)
        if len(nodes) > len(parameters):
            raise ScriptError(
                f"too many arguments for {self.name}", nodes[len(parameters)].position
            )
        if len(nodes) < len(parameters):
            missing = parameters[len(nodes)]
            raise ScriptError(
                f"{self.name} is missing its {missing.name} argument ({missing.kind.value})",
                self._first_subtest_position() or self.position,
            )

    def _bind(self, name: str, kind: Kind, node: ArgumentNode) -> None:
        if isinstance(node, StringsNode):
            found = Kind.STRING_LIST if node.is_list or kind is Kind.STRING_LIST else Kind.STRING
            description = found.value if node.is_list else Kind.STRING.value
            is_valid = found is kind
        else:
            is_valid = isinstance(node, NumberNode) and kind is Kind.NUMBER
            description = Kind.NUMBER.value if isinstance(node, NumberNode) else "a tag"
        if not is_valid:
            raise ScriptError(
                f"the {name} argument of {self.name} must be {kind.value}, not {description}",
                node.position,
            )
        self._arguments[name] = node

    def _check_subtests_and_block(self, definition: Definition[Any]) -> None:
        node = self._node
        found = Subtests.LIST if node.has_test_list else Subtests.ONE
        if not node.tests:
            found = Subtests.NONE
        if found is Subtests.ONE and definition.subtests is Subtests.NONE:
            raise ScriptError(
                f"unexpected {quote(node.tests[0].name)} after {self.name}; "
                "a semicolon or a comma may be missing",
                self._first_subtest_position(),
            )
        if found is not definition.subtests:
            raise self.error(f"{self.name} takes {definition.subtests.value}")
        if definition.has_block != (node.block is not None):
            raise self.error(f"{self.name} takes {'a' if definition.has_block else 'no'} block")

    def _first_subtest_position(self) -> Position | None:
        return self._node.tests[0].position if self._node.tests else None
