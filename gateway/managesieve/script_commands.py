"""The ManageSieve commands that read and change the scripts of the user.

Each function returns the complete response of its command.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mailraft.accounts.scripts.error_log import ScriptFailure, read_failures
from mailraft.accounts.scripts.script_errors import InvalidScriptNameError
from mailraft.accounts.scripts.validation import validate_script
from mailraft.gateway.managesieve.connection import ManageSieveConnection
from mailraft.gateway.managesieve.responses import format_literal, format_response, format_string

# GETSCRIPT returns the recent run-time errors under this name, because RFC 5804 has no command for
# them and every client can download a script. No real script has a slash in its name.
ERROR_LOG_NAME: Final = b"mailraft/errors"


async def handle_have_space(connection: ManageSieveConnection, name: bytes, size: int) -> bytes:
    """Run HAVESPACE (RFC 5804 section 2.5)."""
    await connection.scripts.check_space(_decode_name(name), size)
    return format_response("OK", "The script would fit")


async def handle_put_script(connection: ManageSieveConnection, name: bytes, source: bytes) -> bytes:
    """Run PUTSCRIPT (RFC 5804 section 2.6)."""
    warnings = await connection.scripts.put(_decode_name(name), source)
    return _format_validation("PUTSCRIPT completed", warnings)


async def handle_list_scripts(connection: ManageSieveConnection) -> bytes:
    """Run LISTSCRIPTS (RFC 5804 section 2.7)."""
    lines = [
        format_string(script.name.encode()) + (b" ACTIVE" if script.active else b"")
        for script in await connection.scripts.list()
    ]
    return b"\r\n".join([*lines, format_response("OK", "LISTSCRIPTS completed")])


async def handle_set_active(connection: ManageSieveConnection, name: bytes) -> bytes:
    """Run SETACTIVE (RFC 5804 section 2.8)."""
    if name:
        await connection.scripts.activate(_decode_name(name))
    else:
        await connection.scripts.deactivate()
    return format_response("OK", "SETACTIVE completed")


async def handle_get_script(connection: ManageSieveConnection, name: bytes) -> bytes:
    """Run GETSCRIPT (RFC 5804 section 2.9)."""
    if name == ERROR_LOG_NAME:
        source = _format_error_log(await read_failures(connection.client, connection.account))
    else:
        source = await connection.scripts.get(_decode_name(name))
    # Clients expect a literal here, although the grammar also allows a quoted string.
    return format_literal(source) + b"\r\n" + format_response("OK", "GETSCRIPT completed")


async def handle_delete_script(connection: ManageSieveConnection, name: bytes) -> bytes:
    """Run DELETESCRIPT (RFC 5804 section 2.10)."""
    await connection.scripts.delete(_decode_name(name))
    return format_response("OK", "DELETESCRIPT completed")


async def handle_rename_script(
    connection: ManageSieveConnection, old_name: bytes, new_name: bytes
) -> bytes:
    """Run RENAMESCRIPT (RFC 5804 section 2.11)."""
    await connection.scripts.rename(_decode_name(old_name), _decode_name(new_name))
    return format_response("OK", "RENAMESCRIPT completed")


async def handle_check_script(_: ManageSieveConnection, source: bytes) -> bytes:
    """Run CHECKSCRIPT (RFC 5804 section 2.12)."""
    return _format_validation("The script is valid", (await validate_script(source, "")).warnings)


def _decode_name(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise InvalidScriptNameError("the script name is not valid UTF-8") from None


def _format_validation(text: str, warnings: Sequence[str]) -> bytes:
    if warnings:
        return format_response("OK", "\n".join(warnings), b"WARNINGS")
    return format_response("OK", text)


def _format_position(failure: ScriptFailure) -> str:
    """Return the line and the column of an error, which a failed action does not have."""
    return f", line {failure.line}, column {failure.column}" if failure.line else ""


def _format_error_log(failures: Sequence[ScriptFailure]) -> bytes:
    """Return run-time errors as a script that consists of comments."""
    lines = [
        f'{each.format_time()} script "{each.script}"{_format_position(each)}: '
        f"{each.message} (occurrences: {each.count}, last message: {each.message_id or 'unknown'})"
        for each in failures
    ]
    return "".join(f"# {line}\r\n" for line in lines or ["No script has failed."]).encode()
