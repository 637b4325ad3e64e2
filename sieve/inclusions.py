"""The rules for including scripts (RFC 6609 section 3.1), at run time and before activation."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from mailraft.sieve.errors import LimitExceededError, Position, ScriptError, quote
from mailraft.sieve.limits import DEFAULT_LIMITS, INCLUDED_MAX_BYTES, Limits

if TYPE_CHECKING:
    from mailraft.sieve.runtime import Script

ScriptLoader = Callable[[str, bool], "Script | None"]

INCLUDED_TOO_LARGE: Final = (
    f"the script and those that it includes have more than {INCLUDED_MAX_BYTES} bytes in total"
)


class Include(NamedTuple):
    """An `include` command."""

    name: str
    is_global: bool
    is_once: bool
    is_optional: bool
    position: Position

    def describe(self) -> str:
        """Return the included script's name for an error message."""
        return f"the {'global' if self.is_global else 'personal'} script {quote(self.name)}"


class Inclusions:
    """The scripts that one top-level script has included so far."""

    def __init__(self, top_level: Script | None, load_script: ScriptLoader, limits: Limits) -> None:
        self._top_level, self._load_script, self._limits = top_level, load_script, limits
        self._count = 0
        self._seen: set[tuple[str, bool]] = set()
        self._running: list[tuple[str, bool]] = []

    def has_seen(self, include: Include) -> bool:
        """Return whether a script has been included and has ended."""
        key = include.name, include.is_global
        return key in self._seen and key not in self._running

    def include(self, include: Include, execute: Callable[[Script], None]) -> None:
        """Pass the included script to a function, unless it is skipped or not allowed."""
        key = include.name, include.is_global
        if include.is_once and key in self._seen:
            return
        script = self._load_script(*key)
        if script is None:
            if include.is_optional:
                return
            raise ScriptError(f"{include.describe()} does not exist")
        if key in self._running or script is self._top_level:
            if include.is_once:
                return
            raise ScriptError(f"{include.describe()} includes itself")
        max_depth, max_includes = self._limits.max_include_depth, self._limits.max_includes
        if len(self._running) + 1 >= max_depth:
            raise LimitExceededError(f"scripts are nested more than {max_depth} levels deep")
        if self._count >= max_includes:
            raise LimitExceededError(f"the limit of {max_includes} included scripts is exceeded")
        self._count += 1
        self._seen.add(key)
        self._running.append(key)
        try:
            execute(script)
        finally:
            self._running.pop()


def check_includes(
    script: Script, load_script: ScriptLoader, limits: Limits = DEFAULT_LIMITS
) -> None:
    """Raise a ScriptError if a script includes one that is missing, invalid or recursive.

    Every `include` command is followed, whatever its condition, but each script is checked only
    once. `load_script` is the same kind of lookup as that of a Context.
    """
    inclusions = Inclusions(script, load_script, limits)

    def check(current: Script) -> None:
        for include in current.includes:
            try:
                if not inclusions.has_seen(include):
                    inclusions.include(include, check)
            except ScriptError as error:
                error.locate(current.name, include.position)
                raise

    check(script)
