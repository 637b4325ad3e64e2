"""The ManageSieve server, which dispatches the commands of the connections of a listener."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from mailraft.accounts.scripts import script_errors
from mailraft.client import AsyncClient, MailraftError, errors
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.stream import ConnectionClosedError
from mailraft.gateway.managesieve import script_commands, session_commands
from mailraft.gateway.managesieve.connection import ManageSieveConnection, ManageSieveServerState
from mailraft.gateway.managesieve.reader import Token
from mailraft.gateway.managesieve.responses import (
    CommandFailedError,
    InvalidCommandError,
    ManageSieveError,
    SessionEndedError,
    format_response,
)
from mailraft.gateway.managesieve.settings import ManageSieveSettings
from mailraft.gateway.sessions.registry import SessionRegistry

log = logging.getLogger(__name__)

# The connection is closed after more consecutive invalid commands than this.
INVALID_COMMANDS_MAX: Final = 20


class _CommandSyntax(NamedTuple):
    """The handler of a command, its arguments, and the state in which it is valid.

    In `arguments`, SIZE is a number and all others are strings. Brackets mark an optional one.
    `logged_in` is None if the command is valid in both states.
    """

    handle: Callable[..., Awaitable[bytes]]
    arguments: str = ""
    logged_in: bool | None = True

    def accepts(self, arguments: Sequence[Token]) -> bool:
        names = self.arguments.split()
        required = sum(not name.startswith("[") for name in names)
        return required <= len(arguments) <= len(names) and all(
            isinstance(argument, int if name == "SIZE" else bytes)
            for argument, name in zip(arguments, names, strict=False)
        )


_COMMANDS: Final = {
    "CAPABILITY": _CommandSyntax(session_commands.handle_capability, logged_in=None),
    "NOOP": _CommandSyntax(session_commands.handle_noop, "[TAG]", logged_in=None),
    "LOGOUT": _CommandSyntax(session_commands.handle_logout, logged_in=None),
    "STARTTLS": _CommandSyntax(session_commands.handle_start_tls, logged_in=False),
    "AUTHENTICATE": _CommandSyntax(
        session_commands.handle_authenticate, "MECHANISM [RESPONSE]", logged_in=False
    ),
    "UNAUTHENTICATE": _CommandSyntax(session_commands.handle_unauthenticate),
    "HAVESPACE": _CommandSyntax(script_commands.handle_have_space, "NAME SIZE"),
    "PUTSCRIPT": _CommandSyntax(script_commands.handle_put_script, "NAME SCRIPT"),
    "LISTSCRIPTS": _CommandSyntax(script_commands.handle_list_scripts),
    "SETACTIVE": _CommandSyntax(script_commands.handle_set_active, "NAME"),
    "GETSCRIPT": _CommandSyntax(script_commands.handle_get_script, "NAME"),
    "DELETESCRIPT": _CommandSyntax(script_commands.handle_delete_script, "NAME"),
    "RENAMESCRIPT": _CommandSyntax(script_commands.handle_rename_script, "NAME NEW-NAME"),
    "CHECKSCRIPT": _CommandSyntax(script_commands.handle_check_script, "SCRIPT"),
}
_RESPONSE_CODES: Final[dict[type[script_errors.ScriptStoreError], str]] = {
    script_errors.ScriptNotFoundError: "NONEXISTENT",
    script_errors.ScriptExistsError: "ALREADYEXISTS",
    script_errors.ScriptActiveError: "ACTIVE",
    script_errors.ScriptQuotaError: "QUOTA",
    script_errors.ScriptTooLargeError: "QUOTA/MAXSIZE",
    script_errors.TooManyScriptsError: "QUOTA/MAXSCRIPTS",
}


class ManageSieveServer:
    """Serves the Sieve scripts of a mail store's accounts over ManageSieve.

    The server keeps no persistent state, so any number of servers can run for one cluster.
    """

    def __init__(
        self,
        client: AsyncClient,
        logins: LoginManager,
        settings: ManageSieveSettings,
        metrics: GatewayMetrics | None = None,
        *,
        sessions: SessionRegistry | None = None,
    ) -> None:
        def create_limit(maximum: int, description: str) -> ConnectionLimit:
            return ConnectionLimit(
                maximum, description, lambda text: SessionEndedError(text, "TRYLATER")
            )

        self._metrics = metrics or GatewayMetrics()
        self._shared = ManageSieveServerState(
            client,
            logins,
            settings,
            create_limit(settings.connections_per_user_max, "connections of this user"),
            create_limit(settings.connections_per_address_max, "connections from this address"),
            create_limit(settings.connections_per_address_max, "pending logins from this address"),
            sessions or SessionRegistry(),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one ManageSieve connection until the client or the server closes it."""
        connection = ManageSieveConnection(self._shared, reader, writer)
        # Most connections end because the client disconnects, which is not an error.
        with suppress(ConnectionClosedError, OSError):
            try:
                await self._serve_commands(connection)
            except SessionEndedError as error:
                await connection.write(error.format_response())
            except asyncio.CancelledError:
                # Responses are written whole, so this cannot land in the middle of one.
                if not writer.is_closing():
                    writer.write(_format_final_response(connection))
                raise
            finally:
                connection.release()

    async def _serve_commands(self, connection: ManageSieveConnection) -> None:
        connection.enter_login_state()
        await connection.write(session_commands.format_capabilities(connection, "mailraft ready"))
        invalid_commands = 0
        while not connection.ended:
            name = "unknown"
            try:
                tokens = await connection.read()
                if not tokens:  # Some clients end a literal with one CRLF too many.
                    continue
                if tokens[0] not in _COMMANDS:
                    raise InvalidCommandError("Unknown command")
                name = str(tokens[0])
                response, outcome = await _execute(connection, name, tokens[1:]), "OK"
                invalid_commands = 0
            except CommandFailedError as error:
                invalid_commands += isinstance(error, InvalidCommandError)
                if invalid_commands > INVALID_COMMANDS_MAX:
                    raise SessionEndedError("Too many invalid commands") from None
                response = error.format_response()
                outcome = "TRYLATER" if error.code == "TRYLATER" else "NO"
            tokens = []  # An idle connection must not hold on to its last script.
            self._metrics.managesieve_commands.labels(name, outcome).inc()
            await connection.write(response)
            del response
            if connection.after_response is not None:
                callback, connection.after_response = connection.after_response, None
                await callback()


def _format_final_response(connection: ManageSieveConnection) -> bytes:
    """Return the BYE response for a connection whose task was cancelled."""
    if connection.session is not None and connection.session.end_reason:
        return format_response("BYE", connection.session.end_reason)
    return format_response("BYE", "Server shutting down", b"TRYLATER")


async def _execute(
    connection: ManageSieveConnection, name: str, arguments: Sequence[Token]
) -> bytes:
    """Run a known command, and return its response. Raises ManageSieveError if it fails."""
    command = _COMMANDS[name]
    if command.logged_in not in (None, bool(connection.account)):
        state = "after" if connection.account else "before"
        raise InvalidCommandError(f"{name} is not allowed {state} login")
    if not command.accepts(arguments):
        raise InvalidCommandError(
            f"Invalid arguments; expected: {name} {command.arguments}".strip()
        )
    try:
        return await command.handle(connection, *arguments)
    except script_errors.ScriptStoreError as error:
        raise CommandFailedError(str(error), _RESPONSE_CODES.get(type(error), "")) from None
    except MailraftError as error:
        raise _convert_store_error(name, error) from None


def _convert_store_error(command: str, error: MailraftError) -> ManageSieveError:
    if isinstance(error, errors.AccountNotFoundError):
        return SessionEndedError("The account was deleted")
    if isinstance(error, errors.FeatureNotEnabledError | errors.UnimplementedError):
        return CommandFailedError(
            "Scripts cannot be stored until the administrator has upgraded all nodes and run "
            "`mailraft upgrade finalize`"
        )
    if isinstance(error, errors.LimitReachedError):
        return CommandFailedError(error.message, "QUOTA")
    log.warning("the ManageSieve command %s failed: %s", command, error.name)
    if isinstance(error, errors.CommitUnknownError):
        return CommandFailedError(
            "The outcome is unknown because the mail store did not respond; check the script and "
            "try again",
            "TRYLATER",
        )
    return CommandFailedError(
        "The mail store is temporarily unavailable; try again later", "TRYLATER"
    )
