"""The state of one run of Sieve scripts, which the compiled commands and tests share.

Work is counted in steps before it is done, and the CPU clock is read at regular intervals of steps,
also between the keys of one test. An operation that may be slow is announced first, so that the
caller can leave its event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from mailraft.sieve.action_list import ActionList
from mailraft.sieve.errors import LimitExceededError

if TYPE_CHECKING:
    from mailraft.sieve.compared_values import ComparedValues
    from mailraft.sieve.context import Context
    from mailraft.sieve.inclusions import Include
    from mailraft.sieve.message import Message

# Scanning this many characters in C takes about as long as one command.
CHARS_PER_STEP: Final = 512
# Reading the CPU clock is a system call, so it is read only after this many steps.
_STEPS_PER_CLOCK_CHECK: Final = 100
_STEPS_PER_ACTION: Final = 8
_SLOW_OPERATION_STEPS: Final = 512

Statement = Callable[["SieveRuntime"], object]  # A compiled command. Its result is ignored.
Condition = Callable[["SieveRuntime"], bool]  # A compiled test.


@dataclass(frozen=True, slots=True, eq=False)
class Script:
    """A compiled script, which is immutable and can run for any number of messages at once."""

    name: str
    body: Statement
    capabilities: frozenset[str]
    warnings: tuple[str, ...] = ()
    includes: tuple[Include, ...] = ()
    size_bytes: int = 0  # This is the size of the source.


class StopExecution(Exception):
    """Ends the top-level script, as `stop` does."""


class ReturnFromScript(Exception):
    """Ends the current script, as `return` does (RFC 6609 section 3.3)."""


class SieveRuntime:
    """The state of one sequence of scripts for one message."""

    def __init__(self, message: Message, context: Context) -> None:
        self.context = context
        # Only `replace_message` may change this attribute.
        self.message = message
        # The values that tests have derived from `message`, under keys of their own choice.
        self.message_cache: dict[Hashable, Any] = {}
        # The values that were derived from the body alone outlast header edits.
        self.body_cache: dict[str, ComparedValues] = {}
        self.actions = ActionList(context.limits, context.default_mailbox)
        # The internal variable of imap4flags. As in Pigeonhole, later scripts inherit it.
        self.flags = context.initial_flags
        self.top_level_script: Script | None = None
        self.script_index = 0  # This is the position of that script in the sequence.
        # The state of each extension, under its capability. It lasts for one top-level script.
        self.extension_state: dict[str, Any] = {}
        self.global_variables: dict[str, str] = {}
        self.variables: dict[str, str] = {}
        self.match_values: Sequence[str] = ()
        self.steps = 0
        self._next_check = min(_STEPS_PER_CLOCK_CHECK, context.limits.max_steps)
        remaining_s = context.limits.max_cpu_time_s - context.used_cpu_time_s
        self._cpu_deadline_s = context.cpu_clock() + remaining_s

    def charge(self, steps: int) -> None:
        """Count work against the limits on steps and CPU time.

        Every loop must call this, and so must all work that grows with the message or an argument.
        """
        self.steps += steps
        if self.steps > self._next_check:
            self.check_limits()
            if steps > _SLOW_OPERATION_STEPS:
                self.context.before_slow_operation()

    def replace_message(self, message: Message) -> None:
        """Make later tests and actions use a copy of the message with an edited header."""
        self.message = message
        self.message_cache.clear()

    def snapshot_header(self) -> bytes | None:
        """Return the `header` for an action, which is None unless a script has changed it."""
        header = self.message.edited_header
        # The steps also cover adding the action, which compares it with all others.
        self.charge(_STEPS_PER_ACTION + len(header or b"") // CHARS_PER_STEP)
        return header

    def execute(self, script: Script) -> None:
        """Run a top-level script, or raise its ScriptError."""
        self.top_level_script = script
        self.extension_state = {}
        self.global_variables = {}
        try:
            self.execute_included(script)
        except StopExecution:
            return

    def execute_included(self, script: Script) -> None:
        """Run a script with its own local variables and match variables."""
        saved = self.variables, self.match_values
        self.variables, self.match_values = {}, ()
        try:
            script.body(self)
        except ReturnFromScript:
            return
        finally:
            self.variables, self.match_values = saved

    def check_limits(self) -> None:
        """Raise an error if the steps or the CPU time exceed their limit."""
        limits = self.context.limits
        if self.steps > limits.max_steps:
            raise LimitExceededError(f"the limit of {limits.max_steps} steps is exceeded")
        if self.context.cpu_clock() > self._cpu_deadline_s:
            raise LimitExceededError(
                f"the limit of {limits.max_cpu_time_s:g} s of CPU time is exceeded"
            )
        self._next_check = min(self.steps + _STEPS_PER_CLOCK_CHECK, limits.max_steps)


def always_true(_runtime: SieveRuntime) -> bool:
    """Succeed. The compiler recognizes this function as a constant test."""
    return True


def always_false(_runtime: SieveRuntime) -> bool:
    """Fail. The compiler recognizes this function as a constant test."""
    return False


def do_nothing(_runtime: SieveRuntime) -> None:
    """Execute a command that has an effect only at compile time."""
