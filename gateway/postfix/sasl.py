"""Authenticates Postfix's submission clients through Dovecot's authentication protocol 1.2.

    smtpd_sasl_type = dovecot
    smtpd_sasl_path = private/mailraft-auth

The mechanisms are PLAIN and LOGIN.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Final, NamedTuple

from mailraft.gateway.auth.logins import (
    AuthenticationError,
    LoginThrottledError,
    PasswordAuthenticator,
)
from mailraft.gateway.common.address_syntax import sasl_username
from mailraft.gateway.common.stream import ConnectionClosedError, LineTooLongError, ProtocolStream
from mailraft.wire import limits
from mailraft.wire.errors import MailraftError

LINE_MAX_BYTES: Final = 16 * 1024
IDLE_TIMEOUT_S: Final = 3_600.0  # Postfix keeps the connection open.
REQUESTS_MAX: Final = 100  # The limit for concurrent requests on one connection.
LOGIN_FAILED_TEXT: Final = "Wrong name or password"
# Dovecot 2.2 marks a temporary failure with the first field, and 2.3 with the second.
_TEMPORARY_FAILURE: Final = ("temp", "code=temp_fail", "reason=Try again later")


class SaslServer:
    """A SASL server that checks passwords for Postfix, using Dovecot's authentication protocol."""

    def __init__(self, authenticator: PasswordAuthenticator) -> None:
        self._authenticator, self._connections = authenticator, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one authentication connection from Postfix until either side closes it."""
        self._connections += 1
        with suppress(ConnectionClosedError, LineTooLongError):
            await _SaslConnection(
                self._authenticator, ProtocolStream(reader, writer, IDLE_TIMEOUT_S)
            ).run(self._connections)


class _SaslRequest(NamedTuple):
    """A SASL exchange in progress. `name` is set once the client has sent its user name."""

    id: str
    mechanism: str
    peer: str
    name: str = ""


class _SaslConnection:
    """One authentication connection from Postfix, on which requests are handled concurrently.

    Replies are sent in any order, so the delay after a wrong password holds up no other request.
    """

    def __init__(self, authenticator: PasswordAuthenticator, stream: ProtocolStream) -> None:
        self._authenticator, self._stream = authenticator, stream
        self._pending: dict[str, _SaslRequest] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, number: int) -> None:
        """Send the protocol handshake, and serve authentication requests until the connection ends.

        Raises ConnectionClosedError or LineTooLongError.
        """
        await self._stream.write(
            b"VERSION\t1\t2\nMECH\tPLAIN\tplaintext\nMECH\tLOGIN\tplaintext\n"
            b"SPID\t%d\nCUID\t%d\nCOOKIE\t%s\nDONE\n"
            % (os.getpid(), number, secrets.token_hex(16).encode())
        )
        try:
            while True:
                line = (await self._stream.read_line(LINE_MAX_BYTES)).decode("utf-8", "replace")
                verb, *fields = line.split("\t")
                if verb == "AUTH" and len(fields) >= 2:
                    await self._begin(*fields)
                elif verb == "CONT" and len(fields) >= 2:
                    if request := self._pending.pop(fields[0], None):
                        await self._step(request, fields[1])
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
            elif key == "resp":
                # The protocol ignores everything after the response, which the user controls.
                response = value
                break
        request = _SaslRequest(request_id, mechanism.upper(), peer)
        if request.mechanism not in ("PLAIN", "LOGIN"):
            await self._reply("FAIL", request_id, "reason=Unsupported mechanism")
        elif request.mechanism == "LOGIN" and not response:
            await self._challenge(request, b"Username:")
        elif response is None:
            await self._challenge(request, b"")
        else:
            await self._step(request, response)

    async def _step(self, request: _SaslRequest, encoded: str) -> None:
        """Process one base64-encoded response of the client in a SASL exchange."""
        try:
            response = b64decode(encoded, validate=True).decode()
        except ValueError:
            await self._reply("FAIL", request.id, "reason=Invalid base64 or UTF-8 data")
            return
        if request.mechanism == "PLAIN":
            fields = response.split("\0")
            if len(fields) != 3:
                await self._reply("FAIL", request.id, "reason=Invalid PLAIN response")
            elif fields[0] not in ("", fields[1]):
                await self._reply("FAIL", request.id, "reason=Cannot log in as another user")
            else:
                await self._start_check(request._replace(name=fields[1]), fields[2])
        elif request.name:
            await self._start_check(request, response)
        elif response:
            await self._challenge(request._replace(name=response), b"Password:")
        else:
            await self._reply("FAIL", request.id, "reason=Empty user name")

    async def _start_check(self, request: _SaslRequest, password: str) -> None:
        if len(self._tasks) >= REQUESTS_MAX:
            await self._fail(request, *_TEMPORARY_FAILURE)
            return
        task = asyncio.create_task(self._check(request, password))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _check(self, request: _SaslRequest, password: str) -> None:
        with suppress(ConnectionClosedError):
            try:
                login = await self._authenticator.authenticate(
                    request.name, password, request.peer, "postfix_sasl"
                )
            except (LoginThrottledError, MailraftError):
                await self._fail(request, *_TEMPORARY_FAILURE)
            except AuthenticationError:
                await self._fail(request, f"reason={LOGIN_FAILED_TEXT}")
            else:
                await self._reply("OK", request.id, f"user={sasl_username(login.account_id)}")

    async def _challenge(self, request: _SaslRequest, challenge: bytes) -> None:
        if (
            len(self._pending) >= REQUESTS_MAX
        ):  # Postfix does not report that a client has given up.
            del self._pending[next(iter(self._pending))]
        self._pending[request.id] = request
        await self._reply("CONT", request.id, b64encode(challenge).decode())

    async def _fail(self, request: _SaslRequest, *fields: str) -> None:
        name = sasl_username(request.name[: limits.ACCOUNT_ID_MAX_BYTES])
        await self._reply("FAIL", request.id, f"user={name}", *fields)

    async def _reply(self, *fields: str) -> None:
        await self._stream.write(("\t".join(fields) + "\n").encode())
