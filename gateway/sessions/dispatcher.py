"""The command loop that the POP3 server and the ManageSieve server share."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import ClassVar, Final, NamedTuple

from mailraft.gateway.common.command_errors import (
    CommandError,
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
)
from mailraft.gateway.common.stream import ConnectionClosedError
from mailraft.gateway.sessions.connection import CommandConnection

# The connection is closed after more consecutive invalid commands than this.
INVALID_COMMANDS_MAX: Final = 20
_UNKNOWN: Final = "unknown"  # The metrics count all unknown commands under this name.


class CommandSyntax(NamedTuple):
    """The handler of a command, the names of its arguments, and the state in which it is valid.

    The handler returns its response, or None if it has sent the response itself. Brackets mark an
    optional argument. `logged_in` is None if the command is valid in both states.
    """

    handle: Callable[..., Awaitable[bytes | None]]
    arguments: str = ""
    logged_in: bool | None = True

    def accepts_count(self, count: int) -> bool:
        """Return whether the command can have this number of arguments."""
        names = self.arguments.split()
        return sum(not each.startswith("[") for each in names) <= count <= len(names)


class CommandDispatcher[ConnectionT: CommandConnection, ArgumentsT](ABC):
    """Reads the commands of a connection and runs them. A subclass provides the syntax."""

    commands: ClassVar[Mapping[str, CommandSyntax]]
    temporary_code: ClassVar[str]  # This is the response code of a temporary failure.

    async def serve_connection(self, connection: ConnectionT) -> None:
        """Serve one connection until the client or the server closes it."""
        try:
            # Most connections end because the client disconnects, which is not an error.
            with suppress(ConnectionClosedError, OSError):
                try:
                    await self._serve_commands(connection)
                except SessionEndedError as error:
                    if not connection.is_mid_response:
                        await connection.write(self.format_error(error))
            connection.ended = True
            await connection.finish()
        except asyncio.CancelledError:
            farewell = SessionEndedError("Server shutting down", self.temporary_code)
            if (session := connection.login.session) and session.end_reason:
                farewell = SessionEndedError(session.end_reason)
            connection.write_final(self.format_error(farewell))
            raise
        finally:
            connection.login.release()

    @abstractmethod
    def format_greeting(self, connection: ConnectionT) -> bytes:
        """Return what the server sends to a new connection."""

    @abstractmethod
    async def read_command(self, connection: ConnectionT) -> tuple[str, ArgumentsT]:
        """Return the next command's name in upper case, and its arguments. Raises CommandError."""

    @abstractmethod
    def parse_arguments(self, syntax: CommandSyntax, raw: ArgumentsT) -> Sequence[object] | None:
        """Return the arguments for the command's handler, or None if they are malformed."""

    @abstractmethod
    async def execute(
        self, connection: ConnectionT, name: str, arguments: Sequence[object]
    ) -> bytes | None:
        """Take a seat if a command does work, and call its handler. Raises CommandError."""

    @abstractmethod
    def format_error(self, error: CommandError) -> bytes:
        """Return the response that reports an error."""

    @abstractmethod
    def count_command(self, name: str, error: CommandError | None) -> None:
        """Record the outcome of a command in the metrics."""

    async def _serve_commands(self, connection: ConnectionT) -> None:
        connection.login.begin()
        await connection.write(self.format_greeting(connection))
        invalid_commands = 0
        while not connection.ended:
            try:
                await self._serve_command(connection)
                invalid_commands = 0
            except CommandFailedError as error:
                invalid_commands += isinstance(error, InvalidCommandError)
                if connection.is_mid_response:
                    return  # The client discards a response that is not complete.
                if invalid_commands > INVALID_COMMANDS_MAX:
                    raise SessionEndedError("Too many invalid commands") from None
                await connection.write(self.format_error(error))

    async def _serve_command(self, connection: ConnectionT) -> None:
        """Read and run one command. Raises CommandError if its response is to be negative."""
        name = _UNKNOWN
        try:
            keyword, raw_arguments = await self.read_command(connection)
            if keyword not in self.commands:
                raise InvalidCommandError("Unknown command")
            name, syntax = keyword, self.commands[keyword]
            if syntax.logged_in not in (None, connection.is_logged_in):
                state = "after" if connection.is_logged_in else "before"
                raise InvalidCommandError(f"{name} is not allowed {state} login")
            if (arguments := self.parse_arguments(syntax, raw_arguments)) is None:
                usage = f"{name} {syntax.arguments}".strip()
                raise InvalidCommandError(f"Invalid arguments; expected: {usage}")
            with connection.seat:
                response = await self.execute(connection, name, arguments)
        except CommandError as error:
            if name != _UNKNOWN or isinstance(
                error, CommandFailedError
            ):  # A timeout is no command.
                self.count_command(name, error)
            raise
        self.count_command(name, None)
        if response is not None:
            await connection.write(response)
