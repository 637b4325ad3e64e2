"""The errors of Sieve scripts, at compile time and at run time."""

from __future__ import annotations

from typing import Final, NamedTuple

_EXCERPT_MAX_CHARS: Final = 80


class Position(NamedTuple):
    """A position in a script. Lines and columns start at 1, and a column counts characters."""

    line: int
    column: int


class ScriptError(Exception):
    """A script is invalid, or failed while it ran.

    Commands and tests raise it with only a cause. The compiler or the runtime then adds the name of
    the script and the position, so the same check can serve at compile time and at run time.
    """

    def __init__(self, cause: str, position: Position | None = None) -> None:
        super().__init__(cause)
        self.cause = cause
        self.line, self.column = position or (0, 0)
        self.script_name = ""
        # The further errors that the compiler found in the same script.
        self.later_errors: tuple[ScriptError, ...] = ()

    def locate(self, script_name: str, position: Position | None = None) -> None:
        """Record where the error occurred, unless a more precise location is already known."""
        self.script_name = self.script_name or script_name
        if not self.line and position is not None:
            self.line, self.column = position

    def __str__(self) -> str:
        name = f"{self.script_name}: " if self.script_name else ""
        position = f"line {self.line}, column {self.column}: " if self.line else ""
        return f"{name}{position}{self.cause}"


class LimitExceededError(ScriptError):
    """A script exceeds one of the `Limits`."""


class UnknownNameError(ScriptError):
    """A script uses a command, test, tag or comparator that no enabled extension defines."""


def quote(text: str) -> str:
    """Quote text from a script or a message so that an error stays one short, printable line."""
    excerpt = "".join(
        character if character.isprintable() else ascii(character)[1:-1]
        for character in text[:_EXCERPT_MAX_CHARS]
    )
    return f'"{excerpt}..."' if len(text) > _EXCERPT_MAX_CHARS else f'"{excerpt}"'
