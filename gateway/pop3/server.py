"""The POP3 server, which dispatches the commands of the connections of its listeners."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.uidls.uidl_format import UidlFormat
from mailraft.client import AsyncClient, MailraftError, errors
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.stream import ConnectionClosedError
from mailraft.gateway.pop3 import mail_commands, session_commands
from mailraft.gateway.pop3.connection import Pop3Connection, Pop3ServerState
from mailraft.gateway.pop3.listing import ListingCache
from mailraft.gateway.pop3.responses import (
    IN_USE,
    SYS_PERM,
    SYS_TEMP,
    CommandFailedError,
    InvalidCommandError,
    Pop3Error,
    SessionEndedError,
    format_ok,
)
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.sessions.registry import SessionRegistry

log = logging.getLogger(__name__)

# The connection is closed after more consecutive invalid commands than this.
INVALID_COMMANDS_MAX: Final = 20
_DIGITS_MAX: Final = 20


class _CommandSyntax(NamedTuple):
    """The handler of a command, its arguments, and the state in which it is valid.

    In `arguments`, MESSAGE is a message number, LINES a count, and TEXT the rest of the line.
    Brackets mark an optional one. `logged_in` is None if the command is valid in both states.
    """

    handle: Callable[..., Awaitable[None]]
    arguments: str = ""
    logged_in: bool | None = True


_COMMANDS: Final = {
    "CAPA": _CommandSyntax(session_commands.handle_capa, logged_in=None),
    "QUIT": _CommandSyntax(session_commands.handle_quit, logged_in=None),
    "STLS": _CommandSyntax(session_commands.handle_stls, logged_in=False),
    "USER": _CommandSyntax(session_commands.handle_user, "TEXT", logged_in=False),
    "PASS": _CommandSyntax(session_commands.handle_pass, "TEXT", logged_in=False),
    "AUTH": _CommandSyntax(session_commands.handle_auth, "[MECHANISM] [RESPONSE]", logged_in=False),
    "STAT": _CommandSyntax(mail_commands.handle_stat),
    "LIST": _CommandSyntax(mail_commands.handle_list, "[MESSAGE]"),
    "UIDL": _CommandSyntax(mail_commands.handle_uidl, "[MESSAGE]"),
    "RETR": _CommandSyntax(mail_commands.handle_retr, "MESSAGE"),
    "TOP": _CommandSyntax(mail_commands.handle_top, "MESSAGE LINES"),
    "DELE": _CommandSyntax(mail_commands.handle_dele, "MESSAGE"),
    "RSET": _CommandSyntax(mail_commands.handle_rset),
    "NOOP": _CommandSyntax(mail_commands.handle_noop),
}


class Pop3Server:
    """Serves the inboxes of a mail store's accounts over POP3.

    The server keeps no persistent state, so any number of servers can run for one cluster.
    """

    def __init__(
        self,
        client: AsyncClient,
        logins: LoginManager,
        options: Pop3Options,
        tls: ssl.SSLContext | None = None,
        metrics: GatewayMetrics | None = None,
        *,
        sessions: SessionRegistry | None = None,
    ) -> None:
        def create_limit(maximum: int, description: str, code: str) -> ConnectionLimit:
            return ConnectionLimit(maximum, description, partial(SessionEndedError, code=code))

        per_address_max = options.connections_per_address_max
        self._shared = Pop3ServerState(
            client,
            logins,
            options,
            tls,
            metrics or GatewayMetrics(),
            sessions or SessionRegistry(),
            ListingCache(UidlFormat(options.uidl_format), options.cache_bytes),
            create_limit(options.connections_per_user_max, "connections of this user", IN_USE),
            create_limit(per_address_max, "connections from this address", SYS_TEMP),
            create_limit(per_address_max, "pending logins from this address", SYS_TEMP),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one POP3 connection until the client or the server closes it."""
        connection = Pop3Connection(self._shared, reader, writer)
        try:
            # Many connections end because the client disconnects, which is not an error.
            with suppress(ConnectionClosedError, OSError):
                await self._serve_commands(connection)
            connection.ended = True
            await connection.store_seen_flags()  # Dovecot does this without a QUIT too.
        except asyncio.CancelledError:
            if not (connection.ended or connection.is_mid_response or writer.is_closing()):
                writer.write(_describe_cancellation(connection).format_response())
            raise
        finally:
            connection.release()

    async def _serve_commands(self, connection: Pop3Connection) -> None:
        try:
            connection.enter_authorization_state()
            await connection.write(format_ok("mailraft ready"))
            invalid_commands = 0
            while not connection.ended:
                try:
                    await self._serve_command(connection)
                    invalid_commands = 0
                except CommandFailedError as error:
                    invalid_commands += isinstance(error, InvalidCommandError)
                    if connection.is_mid_response:
                        return  # Without the final dot, the client discards what it has received.
                    if invalid_commands > INVALID_COMMANDS_MAX:
                        raise SessionEndedError("Too many invalid commands") from None
                    await connection.write(error.format_response())
        except SessionEndedError as error:
            if not connection.is_mid_response:
                await connection.write(error.format_response())

    async def _serve_command(self, connection: Pop3Connection) -> None:
        """Read and run one command. Raises Pop3Error if its response is to be negative."""
        keyword, _, rest = (await connection.read_line()).partition(b" ")
        name, commands = keyword.upper().decode("latin-1"), self._shared.metrics.pop3_commands
        try:
            if name not in _COMMANDS:
                name = "unknown"
                raise InvalidCommandError("Unknown command")
            await _execute(connection, name, rest)
        except Pop3Error as error:
            commands.labels(name, "UNAVAILABLE" if error.code == SYS_TEMP else "ERR").inc()
            raise
        commands.labels(name, "OK").inc()


def _describe_cancellation(connection: Pop3Connection) -> Pop3Error:
    if connection.session is not None and connection.session.end_reason:
        return SessionEndedError(connection.session.end_reason)
    return SessionEndedError("Server shutting down", SYS_TEMP)


async def _execute(connection: Pop3Connection, name: str, rest: bytes) -> None:
    command = _COMMANDS[name]
    if command.logged_in not in (None, connection.session is not None):
        state = "before" if connection.session is None else "after"
        raise InvalidCommandError(f"{name} is not allowed {state} login")
    arguments = _parse_arguments(name, rest)
    if "MESSAGE" in command.arguments and arguments:
        connection.maildrop.check_number(int(arguments[0]))
    try:
        await command.handle(connection, *arguments)
    except MailraftError as error:
        raise _convert_store_error(name, error) from None


def _parse_arguments(name: str, rest: bytes) -> list[int | bytes]:
    """Return the arguments of a command. Raises InvalidCommandError if they are malformed."""
    syntax = _COMMANDS[name].arguments
    if syntax == "TEXT":
        return [rest]
    words, names = rest.split(), syntax.split()
    is_numeric = "MESSAGE" in syntax
    if not sum(not each.startswith("[") for each in names) <= len(words) <= len(names) or (
        is_numeric and not all(each.isdigit() and len(each) <= _DIGITS_MAX for each in words)
    ):
        raise InvalidCommandError(f"Invalid arguments; expected: {name} {syntax}".strip())
    return [int(each) if is_numeric else each for each in words]


def _convert_store_error(command: str, error: MailraftError) -> Pop3Error:
    if isinstance(error, errors.AccountNotFoundError):
        return SessionEndedError("The account was deleted", SYS_PERM)
    if isinstance(error, errors.UidValidityMismatchError):
        return SessionEndedError("The INBOX was replaced; log in again", SYS_TEMP)
    log.warning("the POP3 command %s failed: %s", command, error.name)
    if isinstance(error, errors.ColdStorageUnavailableError):
        return CommandFailedError(
            "The message is in cold storage, which is unavailable; try again later", SYS_TEMP
        )
    if isinstance(error, errors.DataLossError):  # The nodes repair it from another replica.
        return CommandFailedError("The message is corrupt; try again later", SYS_TEMP)
    return CommandFailedError(
        "The mail store is temporarily unavailable; try again later", SYS_TEMP
    )
