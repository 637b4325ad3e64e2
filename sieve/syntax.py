"""The syntax tree of a Sieve script (RFC 5228 section 8.2)."""

from __future__ import annotations

from dataclasses import dataclass, field

from mailraft.sieve.errors import Position


@dataclass(slots=True)
class TagNode:
    """A tagged argument. The name is in lower case and includes the colon."""

    name: str
    position: Position


@dataclass(slots=True)
class NumberNode:
    """A number, multiplied by its quantifier."""

    value: int
    position: Position


@dataclass(slots=True)
class StringsNode:
    """A string, or a string list in brackets."""

    values: list[str]
    is_list: bool
    position: Position


ArgumentNode = TagNode | NumberNode | StringsNode


@dataclass(slots=True)
class CommandNode:
    """A command or a test. The name is in lower case, and a test never has a block."""

    name: str
    position: Position
    arguments: list[ArgumentNode] = field(default_factory=list)
    tests: list[CommandNode] = field(default_factory=list)
    has_test_list: bool = False
    block: list[CommandNode] | None = None
