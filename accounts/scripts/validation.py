"""Checks a Sieve script that a user submits: its size, its encoding, and whether it compiles."""

from __future__ import annotations

import asyncio
import codecs
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.scripts.script_errors import (
    InvalidScriptError,
    ScriptQuotaError,
    ScriptTooLargeError,
)
from mailraft.client import errors
from mailraft.sieve import (
    DEFAULT_LIMITS,
    Script,
    ScriptError,
    check_includes,
    compile_script,
)
from mailraft.sieve.inclusions import INCLUDED_TOO_LARGE
from mailraft.sieve.limits import INCLUDED_MAX_BYTES
from mailraft.wire.fairness.executor import FairExecutor

SCRIPT_MAX_BYTES: Final = DEFAULT_LIMITS.max_script_bytes
COMPILE_TIMEOUT_S: Final = 60.0  # This includes the wait for a thread.
# A large script takes seconds to compile, so it must not delay the small ones. More threads would
# only take more of the interpreter lock from the event loop.
_SMALL_SCRIPT_MAX_BYTES: Final = 32 * 1024
_SMALL_SCRIPT_THREAD: Final = FairExecutor(1, "sieve-check-small")
_LARGE_SCRIPT_THREAD: Final = FairExecutor(1, "sieve-check-large")
# The marks of UTF-32 come first, because one of them begins with a mark of UTF-16.
_BYTE_ORDER_MARKS: Final = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "UTF-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "UTF-16"),
)


class ValidScript(NamedTuple):
    """The UTF-8 source of a script that compiles, the compiler's warnings, and its extensions."""

    source: bytes
    warnings: Sequence[str]
    capabilities: frozenset[str] = frozenset()


def check_script_size(size_bytes: int) -> None:
    """Raise ScriptTooLargeError if a script of this size cannot be stored."""
    if size_bytes > SCRIPT_MAX_BYTES:
        raise ScriptTooLargeError(
            f"the script has {size_bytes} bytes, but the limit is {SCRIPT_MAX_BYTES}"
        )


def decode_script_file(data: bytes) -> bytes:
    """Return a script as UTF-8 without a byte order mark. Its line endings are not changed.

    Windows editors write byte order marks and UTF-16. Any other encoding could only be guessed, so
    it raises InvalidScriptError.
    """
    for marks, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(marks):
            try:
                data = data.decode(encoding).encode()
            except UnicodeDecodeError:
                raise InvalidScriptError(
                    f"the script begins as {encoding} but is damaged; save it as UTF-8"
                ) from None
    data = data.removeprefix(codecs.BOM_UTF8)
    if (position := data.find(b"\0")) >= 0:
        raise InvalidScriptError(
            f"line {_find_line(data, position)}: the script contains a NUL byte, so it is UTF-16 "
            "or binary; save it as UTF-8"
        )
    try:
        data.decode()
    except UnicodeDecodeError as error:
        raise InvalidScriptError(
            f"line {_find_line(data, error.start)}: the byte 0x{data[error.start]:02X} is not "
            "valid UTF-8, so the script may be Latin-1; save it as UTF-8"
        ) from None
    return data


def _find_line(data: bytes, position: int) -> int:
    return data.count(b"\n", 0, position) + 1


async def validate_script(data: bytes, name: str) -> ValidScript:
    """Check a submitted script. Raises InvalidScriptError or ScriptTooLargeError."""
    source = decode_script_file(data)
    check_script_size(len(source))
    script = await compile_in_thread(source, name)
    return ValidScript(source, script.warnings, script.capabilities)


async def compile_in_thread(source: bytes, name: str) -> Script:
    """Compile a script without blocking the event loop.

    Raises InvalidScriptError with one line for each error, and OverloadedError after a timeout.
    """
    return await analyze_in_thread(partial(compile_script, source, name), len(source))


async def analyze_in_thread[Result](analyze: Callable[[], Result], size_bytes: int) -> Result:
    """Call a function that parses a script of this size, with the errors of `compile_in_thread`."""
    is_small = size_bytes <= _SMALL_SCRIPT_MAX_BYTES
    thread = _SMALL_SCRIPT_THREAD if is_small else _LARGE_SCRIPT_THREAD
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(COMPILE_TIMEOUT_S):
            return await loop.run_in_executor(thread, analyze)
    except TimeoutError:
        raise errors.OverloadedError("too many scripts are being compiled; retry later") from None
    except ScriptError as error:
        raise _convert_error(error) from None


async def validate_active_script(
    source: bytes, name: str, read_script: Callable[[str], Awaitable[bytes | None]]
) -> frozenset[str]:
    """Check a script that is to be active, and those that it includes (RFC 6609 section 3.1).

    `read_script` returns another script of the account, or None if it does not exist. Global
    scripts are assumed to be valid, because only a gateway has them. Returns the extensions that
    the scripts use, or raises InvalidScriptError or ScriptQuotaError.
    """
    active = await compile_in_thread(source, name)
    if not active.includes:
        return active.capabilities
    empty = compile_script("")
    scripts: dict[str, Script | None] = {name: active}
    unvisited, size_bytes = [active], len(source)
    while unvisited:
        for include in unvisited.pop().includes:
            if include.is_global or include.name in scripts:
                continue
            scripts[include.name] = None
            if (included := await read_script(include.name)) is not None:
                size_bytes += len(included)
                if size_bytes > INCLUDED_MAX_BYTES:
                    raise ScriptQuotaError(INCLUDED_TOO_LARGE)
                # The compiled commands of all scripts together could take hundreds of megabytes.
                script = replace(await compile_in_thread(included, include.name), body=empty.body)
                scripts[include.name] = script
                unvisited.append(script)
    try:
        await asyncio.to_thread(
            check_includes, active, lambda name, is_global: empty if is_global else scripts[name]
        )
    except ScriptError as error:
        raise _convert_error(error) from None
    return frozenset(name for each in scripts.values() if each for name in each.capabilities)


def _convert_error(error: ScriptError) -> InvalidScriptError:
    # Roundcube marks the lines in its editor only if they appear as "NAME: line N:".
    prefix = f"{error.script_name}: " if error.script_name else ""
    lines = (
        f"{prefix}line {each.line}: column {each.column}: {each.cause}"
        for each in (error, *error.later_errors)
    )
    return InvalidScriptError("\n".join(lines))
