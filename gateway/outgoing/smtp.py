"""Submits mail to the SMTP relay, with about one chunk of a message in memory."""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
from collections.abc import AsyncIterable, Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import aiosmtplib

from mailraft.common.tls_client import create_client_context
from mailraft.gateway.outgoing.relay_limits import (
    AnnouncedLimits,
    Throttling,
    find_throttling,
    names_blocked_account,
)
from mailraft.gateway.outgoing.reports import escape_utf8_address
from mailraft.gateway.queue.handler import (
    PermanentError,
    ServiceAccessError,
    ServiceDownError,
    TemporaryError,
)

if TYPE_CHECKING:
    from mailraft.gateway.outgoing.access_tokens import RelayTokens

DEFAULT_CONCURRENCY: Final = 24  # Submissions get 16 of these connections, and Sieve gets 8.
# Some relays refuse further messages in one session, and not all of them with a temporary error.
DEFAULT_MESSAGES_PER_CONNECTION: Final = 20
# This is the limit of Amazon SES and Postmark, and Postfix's default_destination_recipient_limit.
DEFAULT_RECIPIENTS_PER_MESSAGE: Final = 50
CONNECT_TIMEOUT_S: Final = 30.0
REUSE_TIMEOUT_S: Final = 20.0  # A firewall may have dropped an idle connection without notice.
CHECK_TIMEOUT_S: Final = 10.0
COMMAND_TIMEOUT_S: Final = 120.0
# Giving up early on this reply would send duplicates (RFC 5321 section 4.5.3.2.6).
END_OF_DATA_TIMEOUT_S: Final = 600.0
_BLOCK_BYTES: Final = 128 * 1024  # This much is converted in one step of the event loop.
_DRAIN_POLL_S: Final = 0.005
_FIRST_ERROR_CODE: Final = 400
_SERVICE_CLOSING: Final = 421
# These replies ask for TLS or a login (RFC 3207 section 4 and RFC 4954 section 6).
_ACCESS_REQUIRED: Final = (530, 534, 535, 538)
_COMMAND_MAX_BYTES: Final = 512  # RFC 5321 section 4.5.3.1.4 sets this limit.
_ORCPT_MAX_BYTES: Final = 500  # RFC 3461 section 4.2 sets this limit.
_ENHANCED_CODE: Final = re.compile(r"[245]\.[0-9]{1,3}\.[0-9]{1,3}(?!\S)")
_XTEXT_SPECIAL: Final = re.compile(rb"[^!-~]|[+=]")
_QUIT: Final = b"QUIT\r\n"


class RelayBusyError(ServiceDownError):
    """The relay throttles the gateway. `throttling` is None for a reply 421 that names no limit."""

    def __init__(self, text: str, throttling: Throttling | None = None) -> None:
        super().__init__(text)
        self.throttling = throttling


class SessionLostError(TemporaryError):
    """The connection has broken before the end of the data, so the relay has accepted nothing."""


class SmtpReply(NamedTuple):
    """A reply of the relay. `step` names the command that it answers."""

    code: int
    text: str
    step: str = ""

    def __str__(self) -> str:
        return f"{self.code} {self.text}"

    def describe(self) -> str:
        """Return the reply as the reason for a failure."""
        return f"the relay replied to {self.step}: {self}"

    @property
    def is_positive(self) -> bool:
        """Whether the command has succeeded."""
        return str(self.code).startswith("2")

    @property
    def is_permanent(self) -> bool:
        """Whether the command has failed, and must not be repeated."""
        return str(self.code).startswith("5")

    @property
    def status_code(self) -> str:
        """The enhanced status code (RFC 3463), which states only the class if the text has none."""
        match = _ENHANCED_CODE.match(self.text)
        return match[0] if match else f"{self.code // 100}.0.0"

    @property
    def throttling(self) -> Throttling | None:
        """The kind of limit that the reply names as the reason for a refusal."""
        return find_throttling(self.code, self.text) if self.code >= _FIRST_ERROR_CODE else None

    @property
    def refuses_access(self) -> bool:
        """Whether the reply asks for TLS or a login, or says that the account may not send."""
        if self.code in _ACCESS_REQUIRED:
            return True
        return self.code >= _FIRST_ERROR_CODE and names_blocked_account(self.text)

    def check_not_throttled(self, reason: str = "") -> None:
        """Raise RelayBusyError, or TemporaryError if a limit concerns only the envelope sender."""
        throttling = self.throttling
        if throttling is Throttling.SENDER_QUOTA:
            raise TemporaryError(reason or self.describe())
        if throttling or self.code == _SERVICE_CLOSING:
            raise RelayBusyError(reason or self.describe(), throttling)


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

    With `starttls` or `implicit_tls`, the relay needs a certificate that `authorities` trusts, or
    else the system. With `username`, the gateway logs in with `tokens` or else with `password`,
    which requires TLS. With `verp`, the envelope sender of a submission identifies it. The limits
    apply to one gateway process, and a `messages_per_s` of 0 is unlimited.
    """

    address: str
    starttls: bool = False
    implicit_tls: bool = False
    authorities: ssl.SSLContext | None = None
    username: str = ""
    password: str = field(default="", repr=False)
    verp: bool = False
    concurrency: int = DEFAULT_CONCURRENCY
    messages_per_s: float = 0.0
    messages_per_connection: int = DEFAULT_MESSAGES_PER_CONNECTION
    recipients_per_message: int = DEFAULT_RECIPIENTS_PER_MESSAGE
    tokens: RelayTokens | None = None

    def __post_init__(self) -> None:
        if self.username and not (self.starttls or self.implicit_tls):
            raise ValueError("a login to the relay requires TLS")

    @cached_property
    def _tls_context(self) -> ssl.SSLContext | None:
        if not (self.starttls or self.implicit_tls):
            return None
        return self.authorities or create_client_context()

    async def check(self, hostname: str) -> None:
        """Open a session without sending mail. Raises TemporaryError if that fails."""
        session = await self.open(hostname, CHECK_TIMEOUT_S)
        session.close()

    async def open(self, hostname: str, timeout_s: float = CONNECT_TIMEOUT_S) -> SmtpSession:
        """Return a session, which the caller must close. Raises TemporaryError."""
        connection = self._create_connection(hostname)
        session = SmtpSession(connection, self.address)
        try:
            await self._open(connection, timeout_s)
        except BaseException:
            session.close()
            raise
        return session

    def _create_connection(self, hostname: str) -> aiosmtplib.SMTP:
        is_socket = self.address.startswith("/")
        host, _, port = self.address.rpartition(":")
        return aiosmtplib.SMTP(
            hostname=None if is_socket else host.strip("[]"),
            port=None if is_socket else int(port),
            socket_path=self.address if is_socket else None,
            local_hostname=hostname,
            timeout=COMMAND_TIMEOUT_S,
            use_tls=self.implicit_tls,
            start_tls=False,
            tls_context=self._tls_context,
        )

    async def _open(self, connection: aiosmtplib.SMTP, timeout_s: float) -> None:
        token = await self.tokens.get() if self.tokens else ""
        # Even a 5xx reply is temporary here, because it says nothing about the message.
        try:
            async with asyncio.timeout(timeout_s):
                await connection.connect()
                await connection.ehlo()
                if self.starttls:
                    await self._start_tls(connection)
                if self.username:
                    await self._log_in(connection, token)
        except (aiosmtplib.SMTPException, OSError) as error:
            cause = error if isinstance(error, ssl.SSLError) else error.__cause__
            if isinstance(cause, ssl.SSLError):
                raise self._build_access_error(f"has failed the TLS handshake: {cause}") from error
            reason = str(error) or "timeout"
            text = f"cannot connect to smtp_relay {self.address}: {reason}"
            if isinstance(error, aiosmtplib.SMTPResponseException):
                SmtpReply(error.code, error.message).check_not_throttled(text)
            raise ServiceDownError(text) from error

    async def _start_tls(self, connection: aiosmtplib.SMTP) -> None:
        if not connection.supports_extension("starttls"):
            raise self._build_access_error("does not offer STARTTLS")
        try:
            await connection.starttls()
        except aiosmtplib.SMTPResponseException as error:
            SmtpReply(error.code, error.message, "STARTTLS").check_not_throttled()
            raise self._build_access_error(f"has refused STARTTLS: {error}") from error
        await connection.ehlo()

    async def _log_in(self, connection: aiosmtplib.SMTP, token: str) -> None:
        if token:
            reply = await self._send_token(connection, token)
        else:
            reply = await self._send_password(connection)
        if reply.is_positive:
            return
        # The text of the reply is omitted, because it could quote the password or the token.
        codes = f"{reply.code} {reply.status_code}"
        reply.check_not_throttled(f"smtp_relay {self.address} is throttling logins ({codes})")
        if self.tokens:
            self.tokens.report_refusal(token)
        raise self._build_access_error(f"has refused the login ({codes})")

    async def _send_token(self, connection: aiosmtplib.SMTP, token: str) -> SmtpReply:
        # Version 4 of aiosmtplib lacks this mechanism.
        if "xoauth2" not in connection.server_auth_methods:
            raise self._build_access_error("does not offer AUTH XOAUTH2")
        credentials = f"user={self.username}\x01auth=Bearer {token}\x01\x01"
        try:
            response = await _authenticate(connection, b"XOAUTH2", credentials)
            if response.code == aiosmtplib.SMTPStatus.auth_continue:
                # Google sends an error as a challenge, and its reply only after an empty response.
                response = await connection.execute_command(b"")
        except aiosmtplib.SMTPResponseException as error:
            return SmtpReply(error.code, error.message)
        return SmtpReply(response.code, response.message)

    async def _send_password(self, connection: aiosmtplib.SMTP) -> SmtpReply:
        # SMTP.login would try a wrong password with every mechanism, which locks an account sooner.
        offered = connection.server_auth_methods
        if "plain" not in offered and "login" not in offered:
            raise self._build_access_error("offers neither AUTH PLAIN nor AUTH LOGIN")
        try:
            if "plain" in offered:
                credentials = f"\0{self.username}\0{self.password}"
                response = await _authenticate(connection, b"PLAIN", credentials)
            else:
                response = await connection.auth_login(self.username, self.password)
        except aiosmtplib.SMTPResponseException as error:
            return SmtpReply(error.code, error.message)
        return SmtpReply(response.code, response.message)

    def _build_access_error(self, problem: str) -> ServiceAccessError:
        return ServiceAccessError(f"smtp_relay {self.address} {problem}")


class SmtpSession:
    """A session for consecutive transactions.

    Its methods return a refusal unless it concerns all mail. After an exception, the session must
    be closed.
    """

    def __init__(self, connection: aiosmtplib.SMTP, address: str) -> None:
        self.transactions = 0
        self.refusals = 0
        self._connection = connection
        self._address = address
        self._step = ""
        self._uses_dsn = False
        self._is_in_data = False
        self._needs_reset = False
        self._domains: set[str] = set()

    @cached_property
    def _limits(self) -> AnnouncedLimits:
        return AnnouncedLimits.parse(self._connection.esmtp_extensions.get("limits", ""))

    @property
    def is_exhausted(self) -> bool:
        """Whether another transaction could exceed a limit that the relay has announced."""
        limits = self._limits
        return self.transactions >= limits.transactions or len(self._domains) >= limits.domains

    def can_address(self, address: str) -> bool:
        """Return whether the relay has the extension that an address needs."""
        return address.isascii() or self.supports("smtputf8")

    def select_recipients(self, addresses: Iterable[str], count_max: int) -> list[str]:
        """Return the addresses that fit into the next transaction."""
        selected = []
        domains = set(self._domains)
        for address in filter(self.can_address, addresses):
            domain = _get_domain(address)
            if domain in domains or len(domains) < self._limits.domains:
                domains.add(domain)
                selected.append(address)
            if len(selected) == min(count_max, self._limits.recipients):
                break
        return selected

    def supports(self, extension: str) -> bool:
        """Return whether the relay offers an extension."""
        return self._connection.supports_extension(extension)

    async def begin(
        self,
        sender: str,
        size_bytes: int,
        *,
        is_8bit: bool,
        needs_smtputf8: bool,
        envelope_id: str = "",
    ) -> SmtpReply:
        """Start a transaction. Raises PermanentError if the relay lacks a needed extension.

        With `envelope_id`, delivery reports identify the message and its recipients (RFC 3461).
        """
        parameters = [b"SIZE=%d" % size_bytes] if self.supports("size") else []
        for is_needed, extension, parameter in (
            (is_8bit, "8BITMIME", b"BODY=8BITMIME"),
            (needs_smtputf8, "SMTPUTF8", b"SMTPUTF8"),
        ):
            if not is_needed:
                continue
            if not self.supports(extension):
                raise PermanentError(
                    f"the message needs {extension}, which the relay does not offer"
                )
            parameters.append(parameter)
        self._uses_dsn = bool(envelope_id) and self.supports("dsn")
        if self._uses_dsn:
            parameters.append(b"RET=HDRS")
            parameters.append(b"ENVID=" + _encode_xtext(envelope_id))
        timeout_s = REUSE_TIMEOUT_S if self.transactions else COMMAND_TIMEOUT_S
        if self._needs_reset:
            reply = await self._execute(b"RSET", timeout_s=timeout_s)
            if not reply.is_positive:
                raise SessionLostError(reply.describe())
        self._needs_reset = True
        self.transactions += 1
        # SMTP.mail and SMTP.rcpt would parse the addresses again, and can alter a quoted local
        # part.
        path = b"FROM:<%b>" % sender.encode()
        return await self._execute(b"MAIL", path, *parameters, timeout_s=timeout_s)

    async def add_recipient(self, address: str) -> SmtpReply:
        """Add a recipient to the transaction. The caller must check the reply for throttling."""
        self._domains.add(_get_domain(address))
        words = [b"RCPT", b"TO:<%b>" % address.encode()]
        original = _format_original_recipient(address)
        if self._uses_dsn and len(original) <= _ORCPT_MAX_BYTES:
            words.append(original)
        return await self._execute(*words)

    async def send_data(
        self, chunks: AsyncIterable[bytes], before_commit: Callable[[], None]
    ) -> SmtpReply:
        """Send the message. `before_commit` can raise an exception to abort at the last moment."""
        # SMTP.data needs the whole message in memory, and converts it in one step of the loop.
        protocol = self._connection.protocol
        transport = self._get_transport()
        self._is_in_data = True
        reply = await self._execute(b"DATA")
        if reply.is_positive:
            raise TemporaryError(reply.describe())  # The relay has not received the message.
        if not str(reply.code).startswith("3"):
            self._is_in_data = False
            return reply
        assert protocol is not None
        assert transport is not None
        encoder = DataEncoder()
        try:
            async for chunk in chunks:
                for start in range(0, len(chunk), _BLOCK_BYTES):
                    protocol.write(encoder.encode(chunk[start : start + _BLOCK_BYTES]))
                    await _drain(transport)
            before_commit()
            protocol.write(encoder.finish())
        except (aiosmtplib.SMTPException, OSError) as error:
            raise self._build_loss_error(error) from error
        self._is_in_data = False
        self._step = "the end of DATA"
        try:
            response = await protocol.read_response(timeout=END_OF_DATA_TIMEOUT_S)
        except (aiosmtplib.SMTPException, OSError) as error:
            raise TemporaryError(
                f"no reply to the end of DATA, so the message may be sent more than once: {error}"
            ) from error
        reply = self._interpret(response)
        self._needs_reset = not reply.is_positive
        return reply

    def close(self) -> None:
        """End the session without waiting for the relay, which would delay the next write."""
        transport = self._get_transport()
        if transport is not None and not transport.is_closing():
            if self._is_in_data or transport.get_write_buffer_size():
                transport.abort()  # Closing would wait for a relay that has stopped reading.
            else:
                transport.write(_QUIT)
        self._connection.close()

    async def _execute(
        self, command: bytes, *arguments: bytes, timeout_s: float = COMMAND_TIMEOUT_S
    ) -> SmtpReply:
        self._step = command.decode()
        try:
            response = await self._connection.execute_command(
                command, *arguments, timeout=timeout_s
            )
        except (aiosmtplib.SMTPException, OSError) as error:
            raise self._build_loss_error(error) from error
        return self._interpret(response)

    def _interpret(self, response: aiosmtplib.SMTPResponse) -> SmtpReply:
        reply = SmtpReply(response.code, response.message, self._step)
        if reply.code == _SERVICE_CLOSING or reply.step != "RCPT":
            reply.check_not_throttled()
        if reply.refuses_access:
            raise ServiceAccessError(reply.describe())
        if reply.code >= _FIRST_ERROR_CODE:
            self.refusals += 1
        return reply

    def _build_loss_error(self, error: Exception) -> SessionLostError:
        reason = str(error) or "timeout"
        return SessionLostError(f"lost the connection to {self._address}: {reason}")

    def _get_transport(self) -> asyncio.WriteTransport | None:
        # The transports of uvloop have this interface, but are not instances of the class.
        return cast("asyncio.WriteTransport | None", self._connection.transport)


async def _authenticate(
    connection: aiosmtplib.SMTP, mechanism: bytes, credentials: str
) -> aiosmtplib.SMTPResponse:
    """Send credentials, after a challenge if the command would be too long (RFC 4954 section 4)."""
    encoded = base64.b64encode(credentials.encode())
    if len(b"AUTH %b %b\r\n" % (mechanism, encoded)) <= _COMMAND_MAX_BYTES:
        return await connection.execute_command(b"AUTH", mechanism, encoded)
    response = await connection.execute_command(b"AUTH", mechanism)
    if response.code != aiosmtplib.SMTPStatus.auth_continue:
        return response
    return await connection.execute_command(encoded)


def _get_domain(address: str) -> str:
    return address.rpartition("@")[2].lower()


def _encode_xtext(text: str) -> bytes:
    return _XTEXT_SPECIAL.sub(lambda match: b"+%02X" % ord(match[0]), text.encode())


def _format_original_recipient(address: str) -> bytes:
    if address.isascii():
        return b"ORCPT=rfc822;" + _encode_xtext(address)
    return b"ORCPT=utf-8;" + escape_utf8_address(address).encode()


async def _drain(transport: asyncio.WriteTransport) -> None:
    """Wait until the socket has taken the buffered data. aiosmtplib has no public call for this."""
    await asyncio.sleep(0)
    async with asyncio.timeout(COMMAND_TIMEOUT_S):
        while not transport.is_closing() and transport.get_write_buffer_size():  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_S)
