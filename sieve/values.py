"""The value of an argument, which is known at compile time unless it contains variables."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mailraft.sieve.runtime import SieveRuntime


@dataclass(frozen=True, slots=True)
class Value[T]:
    """An argument. `get` evaluates it, and `constant` is None unless that is unnecessary."""

    get: Callable[[SieveRuntime], T]
    constant: T | None = None

    @staticmethod
    def of[U](constant: U) -> Value[U]:
        """Return a value that is the same in every run."""
        return Value(lambda _runtime: constant, constant)

    def map[U](self, convert: Callable[[T], U]) -> Value[U]:
        """Convert or check the value, at compile time if it is constant and otherwise at run time.

        A ScriptError from `convert` is accordingly a compile error or a run-time error.
        """
        if self.constant is not None:
            return Value.of(convert(self.constant))
        get = self.get
        return Value(lambda runtime: convert(get(runtime)))
