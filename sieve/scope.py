"""Resolves variable names and compiles the strings that refer to them (RFC 5229 section 3)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from mailraft.sieve.errors import LimitExceededError, ScriptError, quote
from mailraft.sieve.limits import (
    EXPANSION_MAX_CHARS,
    MATCH_VARIABLE_MAX_INDEX,
    VARIABLE_NAME_MAX_CHARS,
    VARIABLES_MAX,
)
from mailraft.sieve.runtime import CHARS_PER_STEP, SieveRuntime
from mailraft.sieve.text import truncate
from mailraft.sieve.values import Value

_IDENTIFIER: Final = r"[A-Za-z_][A-Za-z0-9_]*+"
_NAME: Final = re.compile(rf"[0-9]++|{_IDENTIFIER}(?>(?:\.(?:{_IDENTIFIER}|[0-9]++))*)")
_REFERENCE: Final = re.compile(rf"\$\{{({_NAME.pattern})\}}")

_Reader = Callable[[SieveRuntime], str]


@dataclass(frozen=True, slots=True)
class Variable:
    """A variable that a script can assign. Its value is empty until then."""

    name: str
    is_global: bool

    def get(self, runtime: SieveRuntime) -> str:
        """Return the current value."""
        variables = runtime.global_variables if self.is_global else runtime.variables
        return variables.get(self.name, "")

    def set(self, runtime: SieveRuntime, value: str) -> None:
        """Assign a value, which is truncated to the size limit."""
        variables = runtime.global_variables if self.is_global else runtime.variables
        variables[self.name] = truncate(value, runtime.context.limits.max_variable_bytes)
        # The compiler cannot count the global variables, which several scripts share.
        if len(variables) > VARIABLES_MAX:
            raise LimitExceededError(f"there are more than {VARIABLES_MAX} global variables")


class Scope:
    """The variable names of one script while it is compiled."""

    def __init__(self) -> None:
        self.namespaces: dict[str, Callable[[str], _Reader]] = {}
        self.has_global_namespace = False
        self._variables: dict[str, Variable] = {}

    def resolve(self, name: str) -> Variable:
        """Return the variable that a command names as its target."""
        if not _NAME.fullmatch(name):
            raise ScriptError(f"{quote(name)} is not a valid variable name")
        if name.isdigit():
            raise ScriptError(f"the match variable {quote(name)} is read-only")
        if len(name) > VARIABLE_NAME_MAX_CHARS:
            raise LimitExceededError(
                f"the variable name {quote(name)} is longer than "
                f"{VARIABLE_NAME_MAX_CHARS} characters"
            )
        name = name.lower()
        namespace, dot, member = name.partition(".")
        if not dot:
            return self._variables.get(name) or self._add(Variable(name, is_global=False))
        if namespace in self.namespaces:
            raise ScriptError(f"the variable {quote(name)} is read-only")
        if namespace != "global" or not self.has_global_namespace:
            raise ScriptError(f"unknown variable namespace {quote(namespace)}")
        if not member.isidentifier():
            raise ScriptError(f"{quote(name)} is not a valid name for a global variable")
        return Variable(member, is_global=True)

    def declare_global(self, name: str) -> None:
        """Make a name refer to the global variable in the rest of the script (RFC 6609)."""
        if "." in name:
            raise ScriptError(f"{quote(name)} is not a valid name for a global variable")
        known = self._variables.get(name.lower())
        if known is not None and not known.is_global:
            raise ScriptError(f"the variable {quote(name)} was used before it was declared global")
        self._add(Variable(self.resolve(name).name, is_global=True))

    def compile_strings(self, texts: Sequence[str]) -> Value[tuple[str, ...]]:
        """Compile strings in which each reference to a variable is replaced at run time."""
        # The odd items of each split string are the names of variables.
        split_texts = [_REFERENCE.split(text) for text in texts]
        if all(len(items) == 1 for items in split_texts):
            return Value.of(tuple(texts))
        templates = [
            [self._compile_reference(item) if i % 2 else item for i, item in enumerate(items)]
            for items in split_texts
        ]
        steps = sum(map(len, templates))

        def expand(runtime: SieveRuntime) -> tuple[str, ...]:
            strings = []
            size = 0
            for template in templates:
                parts = [part if isinstance(part, str) else part(runtime) for part in template]
                size += sum(map(len, parts))
                if size > EXPANSION_MAX_CHARS:
                    raise LimitExceededError(
                        f"an argument expands to more than {EXPANSION_MAX_CHARS} characters"
                    )
                strings.append("".join(parts))
            runtime.charge(steps + size // CHARS_PER_STEP)
            return tuple(strings)

        return Value(expand)

    def _compile_reference(self, name: str) -> _Reader:
        if name.isdigit():
            return _compile_match_variable(name)
        namespace, dot, member = name.lower().partition(".")
        if dot and namespace in self.namespaces:
            return self.namespaces[namespace](member)
        return self.resolve(name).get

    def _add(self, variable: Variable) -> Variable:
        if variable.name not in self._variables and len(self._variables) == VARIABLES_MAX:
            raise LimitExceededError(f"the script has more than {VARIABLES_MAX} variables")
        self._variables[variable.name] = variable
        return variable


def _compile_match_variable(name: str) -> _Reader:
    # Three digits are enough to exceed the limit, and int() refuses very long numbers.
    index = int(name.lstrip("0")[:3] or "0")
    if index > MATCH_VARIABLE_MAX_INDEX:
        raise LimitExceededError(
            f"the match variable {quote(name)} exceeds the highest index, "
            f"{MATCH_VARIABLE_MAX_INDEX}"
        )
    return lambda runtime: runtime.match_values[index] if index < len(runtime.match_values) else ""
