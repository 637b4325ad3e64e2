"""The declarations with which the base language and its extensions define commands and tests.

A definition states its signature, which the compiler checks, and a function that turns a checked
`Call` into a closure. The closure receives the `SieveRuntime` and must keep no state of its own,
because a compiled script is shared between deliveries and threads.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mailraft.sieve.call import Call
    from mailraft.sieve.runtime import Condition, SieveRuntime, Statement


class Kind(enum.Enum):
    """The type of an argument. A single string is also a valid string list."""

    STRING = "a string"
    STRING_LIST = "a string list"
    NUMBER = "a number"


class Subtests(enum.Enum):
    """The tests that a command or test takes after its arguments."""

    NONE = "no test"
    ONE = "one test"
    LIST = "a list of tests in parentheses"


@dataclass(frozen=True, slots=True)
class Parameter:
    """A positional argument. Only one of a definition can be optional."""

    name: str
    kind: Kind
    is_optional: bool = False


@dataclass(frozen=True, slots=True)
class Tag:
    """A tagged argument, whose name includes the colon.

    `kind` is the type of the argument that follows the tag, if any. Tags of the same `group`
    exclude each other. The tag exists only if the script has required `capability` or
    `deprecated_capability`.
    """

    name: str
    kind: Kind | None = None
    group: str = ""
    capability: str = ""
    deprecated_capability: str | None = None


@dataclass(frozen=True, slots=True)
class Definition[Closure]:
    """A command or a test. `compile` raises ScriptError if the arguments are invalid."""

    name: str
    compile: Callable[[Call], Closure]
    parameters: tuple[Parameter, ...] = ()
    tags: tuple[Tag, ...] = ()
    subtests: Subtests = Subtests.NONE
    has_block: bool = False


@dataclass(frozen=True, slots=True)
class Extension:
    """A capability that a script can require, with the commands and tests that it enables.

    The tags that an extension adds to other commands are declared with those commands.
    """

    capability: str
    commands: tuple[Definition[Statement], ...] = ()
    tests: tuple[Definition[Condition], ...] = ()
    # The capabilities that are enabled together with this one.
    implies: tuple[str, ...] = ()
    # The capabilities that a script must require if it requires this one.
    needs: tuple[str, ...] = ()
    # If this extension is deprecated, this is its successor. A script cannot use both.
    replaced_by: str = ""
    # Read-only variable namespaces (RFC 5229 section 3). Each function receives the rest of the
    # variable's name at compile time, and returns the closure that reads the variable.
    namespaces: Mapping[str, Callable[[str], Callable[[SieveRuntime], str]]] = field(
        default_factory=dict
    )
