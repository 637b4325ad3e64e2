"""The two entry points of the interpreter: compiling a script, and running a sequence of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from mailraft.sieve.actions import Action
from mailraft.sieve.compiler import Compiler
from mailraft.sieve.context import Context
from mailraft.sieve.definitions import Extension
from mailraft.sieve.errors import LimitExceededError, Position, ScriptError
from mailraft.sieve.extensions import EXTENSIONS
from mailraft.sieve.flags import get_default_flags
from mailraft.sieve.limits import DEFAULT_LIMITS, Limits
from mailraft.sieve.message import Message
from mailraft.sieve.parser import parse
from mailraft.sieve.runtime import Script, SieveRuntime
from mailraft.sieve.text import from_octets, to_octets


@dataclass(frozen=True, slots=True)
class Result:
    """The actions to execute, including any implicit keep. None at all means a discard.

    If a script failed, `error` says why, and the actions are those of the scripts before it and a
    keep of the unchanged message.
    """

    actions: tuple[Action, ...]
    error: ScriptError | None = None


def compile_script(
    source: str | bytes,
    name: str = "",
    *,
    limits: Limits = DEFAULT_LIMITS,
    extensions: Sequence[Extension] = EXTENSIONS,
    pause: Callable[[], object] = lambda: None,
) -> Script:
    """Compile a script, or raise a ScriptError. Errors mention the name, if there is one.

    The time is linear in the size of the script, and reaches seconds for the largest. A server
    should therefore call this function in a worker thread, which is safe. `pause` is called very
    often, and lets that thread yield to others or end with an exception.
    """
    octets = source if isinstance(source, bytes) else to_octets(source)
    try:
        if len(octets) > limits.max_script_bytes:
            raise LimitExceededError(
                f"the script is larger than {limits.max_script_bytes} bytes", Position(1, 1)
            )
        # Some editors start a UTF-8 file with a byte order mark.
        nodes = parse(from_octets(octets).removeprefix("\ufeff"), pause)
        script = Compiler(name, extensions, limits, pause).compile_script(nodes)
    except ScriptError as error:
        error.locate(name)
        raise
    return replace(script, size_bytes=len(octets))


def run(scripts: Iterable[Script], message: Message, context: Context) -> Result:
    """Run scripts in sequence for as long as each one ends with an explicit or implicit keep.

    This function changes none of its arguments, and passes on any exception of a lookup.
    """
    runtime = SieveRuntime(message, context)
    for index, script in enumerate(scripts):
        runtime.script_index = index
        try:
            runtime.execute(script)
            flags, header = get_default_flags(runtime), runtime.snapshot_header()
        except ScriptError as error:
            error.locate(script.name)
            runtime.actions.abort_script()
            # The traceback would keep the runtime and the message in memory.
            return Result(runtime.actions.finish(), error.with_traceback(None))
        if not runtime.actions.commit_script(flags, header):
            break
    return Result(runtime.actions.finish())
