"""Submits one message to the SMTP relay, with about one chunk of it in memory."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Final, cast

import aiosmtplib

from mailraft.common.tls_client import create_client_context
from mailraft.gateway.queue.handler import PermanentError, ServiceDownError, TemporaryError

CONNECT_TIMEOUT_S: Final = 30.0
COMMAND_TIMEOUT_S: Final = 120.0
# Giving up early on this reply would send duplicates (RFC 5321 section 4.5.3.2.6).
END_OF_DATA_TIMEOUT_S: Final = 600.0
_BLOCK_BYTES: Final = 128 * 1024  # This much is converted in one step of the event loop.
_DRAIN_POLL_S: Final = 0.005
_SERVICE_CLOSING: Final = 421
_QUIT: Final = b"QUIT\r\n"


@dataclass(frozen=True, slots=True)
class SmtpEnvelope:
    """The addresses of a message, in the form of `to_smtp_address`, and the extensions it needs."""

    sender: str
    recipient: str
    size_bytes: int
    is_8bit: bool
    needs_smtputf8: bool


class DataEncoder:
    """Converts a message to the form of the DATA command (RFC 5321 section 4.5.2), incrementally.

    A bare CR or LF becomes CRLF before the dots are doubled. No server can therefore find the end
    of the data inside the message, whichever line ends it accepts ("SMTP smuggling").
    """

    def __init__(self) -> None:
        self._last_byte = b"\n"

    def encode(self, block: bytes) -> bytes:
        """Return the encoded form of the next block."""
        previous, self._last_byte = self._last_byte, block[-1:] or self._last_byte
        if previous == b"\r":
            block = block.removeprefix(b"\n")
        lines = block.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        first_dot = b"." if previous in b"\r\n" and lines.startswith(b".") else b""
        return first_dot + lines.replace(b"\n.", b"\n..").replace(b"\n", b"\r\n")

    def finish(self) -> bytes:
        """Return the bytes that end the data."""
        return b".\r\n" if self._last_byte in b"\r\n" else b"\r\n.\r\n"


@dataclass(frozen=True)
class SmtpRelay:
    """The MTA that takes outgoing mail, at HOST:PORT or at the path of a Unix socket.

    With `starttls`, the relay must offer STARTTLS and have a certificate that the system trusts.
    """

    address: str
    starttls: bool = False

    @cached_property
    def _tls_context(self) -> ssl.SSLContext | None:
        return create_client_context() if self.starttls else None

    async def submit(
        self,
        hostname: str,
        envelope: SmtpEnvelope,
        chunks: AsyncIterable[bytes],
        before_commit: Callable[[], None],
    ) -> str:
        """Send a message over a new connection, and return the reply that accepted it.

        `before_commit` can raise an exception to abort the transaction at the last moment. Raises
        PermanentError for a 5xx reply within the transaction, and TemporaryError otherwise.
        """
        session = self._create_session(hostname)
        try:
            await self._connect(session)
            await _send_envelope(session, envelope)
            return await _send_data(session, chunks, before_commit)
        except (aiosmtplib.SMTPException, OSError) as error:
            reason = str(error) or "timeout"
            raise TemporaryError(f"lost the connection to {self.address}: {reason}") from error
        finally:
            _close(session)

    def _create_session(self, hostname: str) -> aiosmtplib.SMTP:
        is_socket = self.address.startswith("/")
        host, _, port = self.address.rpartition(":")
        return aiosmtplib.SMTP(
            hostname=None if is_socket else host.strip("[]"),
            port=None if is_socket else int(port),
            socket_path=self.address if is_socket else None,
            local_hostname=hostname,
            timeout=COMMAND_TIMEOUT_S,
            start_tls=self.starttls,
            tls_context=self._tls_context,
        )

    async def _connect(self, session: aiosmtplib.SMTP) -> None:
        # Even a 5xx reply is temporary here, because it says nothing about the message.
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await session.connect()
                if session.is_ehlo_or_helo_needed:
                    await session.ehlo()
        except (aiosmtplib.SMTPException, OSError) as error:
            reason = str(error) or "timeout"
            raise ServiceDownError(f"cannot connect to {self.address}: {reason}") from error


def _get_transport(session: aiosmtplib.SMTP) -> asyncio.WriteTransport | None:
    # The transports of uvloop have this interface, but are not instances of the class.
    return cast("asyncio.WriteTransport | None", session.transport)


def _close(session: aiosmtplib.SMTP) -> None:
    transport = _get_transport(session)
    if transport is not None and transport.get_write_buffer_size() > len(_QUIT):
        transport.abort()  # Closing would wait for a relay that has stopped reading.
    session.close()


def _check_reply(reply: aiosmtplib.SMTPResponse, step: str, expected_class: int = 2) -> None:
    if reply.code // 100 == expected_class:
        return
    text = f"the relay replied to {step}: {reply.code} {reply.message}"
    if reply.code == _SERVICE_CLOSING:
        raise ServiceDownError(text)
    raise PermanentError(text) if str(reply.code).startswith("5") else TemporaryError(text)


async def _send_envelope(session: aiosmtplib.SMTP, envelope: SmtpEnvelope) -> None:
    parameters = [b"SIZE=%d" % envelope.size_bytes] if session.supports_extension("size") else []
    for is_needed, extension, parameter in (
        (envelope.is_8bit, "8BITMIME", b"BODY=8BITMIME"),
        (envelope.needs_smtputf8, "SMTPUTF8", b"SMTPUTF8"),
    ):
        if is_needed and not session.supports_extension(extension):
            raise PermanentError(f"the message needs {extension}, which the relay does not offer")
        parameters += [parameter] * is_needed
    # SMTP.mail and SMTP.rcpt would parse the addresses again, and can alter a quoted local part.
    sender, recipient = envelope.sender.encode(), envelope.recipient.encode()
    _check_reply(await session.execute_command(b"MAIL FROM:<%b>" % sender, *parameters), "MAIL")
    _check_reply(await session.execute_command(b"RCPT TO:<%b>" % recipient), "RCPT")


async def _send_data(
    session: aiosmtplib.SMTP, chunks: AsyncIterable[bytes], before_commit: Callable[[], None]
) -> str:
    # SMTP.data needs the whole message in memory, and converts it in one step of the event loop.
    protocol, transport = session.protocol, _get_transport(session)
    _check_reply(await session.execute_command(b"DATA"), "DATA", expected_class=3)
    assert protocol is not None
    assert transport is not None
    encoder = DataEncoder()
    async for chunk in chunks:
        for start in range(0, len(chunk), _BLOCK_BYTES):
            protocol.write(encoder.encode(chunk[start : start + _BLOCK_BYTES]))
            await _drain(transport)
    before_commit()
    protocol.write(encoder.finish())
    try:
        reply = await protocol.read_response(timeout=END_OF_DATA_TIMEOUT_S)
    except (aiosmtplib.SMTPException, OSError) as error:
        raise TemporaryError(
            f"no reply to the end of DATA, so the message may be sent more than once: {error}"
        ) from error
    if protocol.is_connected:
        protocol.write(_QUIT)  # Waiting for the reply would delay the removal of the entry.
    _check_reply(reply, "the end of DATA")
    return f"{reply.code} {reply.message}"


async def _drain(transport: asyncio.WriteTransport) -> None:
    """Wait until the socket has taken the buffered data. aiosmtplib has no public call for this."""
    await asyncio.sleep(0)
    async with asyncio.timeout(COMMAND_TIMEOUT_S):
        while not transport.is_closing() and transport.get_write_buffer_size():  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_S)
