"""Authenticates Postfix's submission clients through Dovecot's authentication protocol 1.2.

    smtpd_sasl_type = dovecot
    smtpd_sasl_path = private/mailraft-auth

Postfix ignores the protocol's flag for a temporary failure, and replies 535 to every FAIL. It
replies 454 only if the connection is lost, so that is how a temporary failure is reported to it.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import struct
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import partial
from typing import Final

from mailraft.gateway.auth import sasl
from mailraft.gateway.auth.logins import (
    AuthenticationError,
    LoginManager,
    LoginThrottledError,
)
from mailraft.gateway.common.stream import ConnectionClosedError, LineTooLongError, ProtocolStream
from mailraft.wire import limits
from mailraft.wire.addresses import sasl_username
from mailraft.wire.errors import MailraftError

LINE_MAX_BYTES: Final = sasl.LINE_MAX_BYTES
IDLE_TIMEOUT_S: Final = 3_600.0  # Postfix keeps the connection open.
REQUESTS_MAX: Final = 100  # The limit for concurrent requests on one connection.
LOGIN_FAILED_TEXT: Final = "Wrong name or password"
# Dovecot 2.2 marks a temporary failure with the first field, and 2.3 with the second.
_TEMPORARY_FAILURE: Final = ("temp", "code=temp_fail", "reason=Try again later")


class SaslServer:
    """A SASL server that checks logins for Postfix, using Dovecot's authentication protocol."""

    def __init__(self, logins: LoginManager) -> None:
        self._logins, self._connections = logins, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one authentication connection from Postfix until either side closes it."""
        self._connections += 1
        with suppress(ConnectionClosedError, LineTooLongError):
            await _SaslConnection(self._logins, reader, writer).run(self._connections)


class _SaslConnection:
    """One authentication connection from Postfix, on which requests are handled concurrently.

    Replies are sent in any order, so the delay after a wrong password holds up no other request.
    """

    def __init__(
        self, logins: LoginManager, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._logins, self._writer = logins, writer
        self._stream = ProtocolStream(reader, writer, IDLE_TIMEOUT_S)
        self._is_postfix = False
        # These are the exchanges that wait for a response of their client, the oldest first.
        self._pending: dict[str, asyncio.Future[str]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, number: int) -> None:
        """Send the protocol handshake, and serve authentication requests until the connection ends.

        Raises ConnectionClosedError or LineTooLongError.
        """
        mechanisms = "".join(
            f"MECH\t{each}\tplaintext\n" for each in sasl.list_mechanisms(self._logins)
        )
        await self._stream.write(
            b"VERSION\t1\t2\n%sSPID\t%d\nCUID\t%d\nCOOKIE\t%s\nDONE\n"
            % (mechanisms.encode(), os.getpid(), number, secrets.token_hex(16).encode())
        )
        try:
            while True:
                line = (await self._stream.read_line(LINE_MAX_BYTES)).decode("utf-8", "replace")
                verb, *fields = line.split("\t")
                if verb == "AUTH" and len(fields) >= 2:
                    await self._begin(*fields)
                elif verb == "CONT" and len(fields) >= 2:
                    if waiter := self._pending.pop(fields[0], None):
                        waiter.set_result(fields[1])
                    else:
                        await self._reply("FAIL", fields[0], *_TEMPORARY_FAILURE)
        finally:
            for task in self._tasks:
                task.cancel()

    async def _begin(self, request_id: str, mechanism: str, *parameters: str) -> None:
        peer, response = "", None
        for parameter in parameters:
            key, _, value = parameter.partition("=")
            if key == "rip":
                peer = value
            elif key == "nologin":  # Postfix sends this with every request.
                self._is_postfix = True
            elif key == "resp":
                # The protocol ignores everything after the response, which the user controls.
                # Exim sends an empty value if the client has given no initial response, and "=" is
                # an empty response (RFC 4954 section 4).
                response = {"": None, "=": ""}.get(value, value)
                break
        if len(self._tasks) - len(self._pending) >= REQUESTS_MAX:
            await self._reply("FAIL", request_id, *_TEMPORARY_FAILURE)
            return
        task = asyncio.create_task(self._authenticate(request_id, mechanism, response, peer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.sleep(0)  # A response in the next line must find its exchange waiting.

    async def _authenticate(
        self, request_id: str, mechanism: str, response: str | None, peer: str
    ) -> None:
        with suppress(ConnectionClosedError):
            exchange = sasl.SaslExchange(self._logins, partial(self._challenge, request_id))
            try:
                user = await exchange.run(
                    mechanism, None if response is None else _decode(response), peer, "postfix_sasl"
                )
            except sasl.UnsupportedMechanismError:
                await self._reply("FAIL", request_id, "reason=Unsupported mechanism")
            except sasl.MalformedResponseError as error:
                await self._reply("FAIL", request_id, f"reason={error}")
            except LoginThrottledError, MailraftError:
                if self._is_postfix:
                    self._reset()
                else:
                    await self._fail(request_id, exchange.name, *_TEMPORARY_FAILURE)
            except AuthenticationError:
                await self._fail(request_id, exchange.name, f"reason={LOGIN_FAILED_TEXT}")
            else:
                await self._reply("OK", request_id, f"user={sasl_username(user.account_id)}")

    async def _challenge(self, request_id: str, challenge: bytes) -> bytes:
        """Send a challenge to the client, and return its response."""
        # Postfix does not report that a client has abandoned its exchange.
        if request_id in self._pending:
            self._pending.pop(request_id).cancel()
        elif len(self._pending) >= REQUESTS_MAX:
            self._pending.pop(next(iter(self._pending))).cancel()
        waiter = self._pending[request_id] = asyncio.get_running_loop().create_future()
        await self._reply("CONT", request_id, b64encode(challenge).decode())
        return _decode(await waiter)

    def _reset(self) -> None:
        """End the connection with a TCP reset.

        Postfix reconnects only when a write fails. After an orderly close, its next write would
        succeed, and the next user's login would fail as well.
        """
        with suppress(OSError):  # The connection may be closed already.
            self._writer.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
            )
        self._writer.transport.abort()

    async def _fail(self, request_id: str, name: str, *fields: str) -> None:
        user = [f"user={sasl_username(name[: limits.ACCOUNT_ID_MAX_BYTES])}"] if name else []
        await self._reply("FAIL", request_id, *user, *fields)

    async def _reply(self, *fields: str) -> None:
        await self._stream.write(("\t".join(fields) + "\n").encode())


def _decode(response: str) -> bytes:
    try:
        return b64decode(response, validate=True)
    except ValueError:
        raise sasl.MalformedResponseError("Invalid base64 data") from None
