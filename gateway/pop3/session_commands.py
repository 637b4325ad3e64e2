"""The POP3 commands that set up and end a session, such as STLS, AUTH and QUIT."""

from __future__ import annotations

import binascii
import logging
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Final

from mailraft.client import MailraftError, errors
from mailraft.gateway.auth import sasl
from mailraft.gateway.auth.authenticator import BackendUnavailableError, SecretKind
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    LoginCredentials,
    LoginThrottledError,
)
from mailraft.gateway.pop3.connection import Pop3Connection
from mailraft.gateway.pop3.responses import (
    AUTH,
    SYS_TEMP,
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
    format_ok,
)

log = logging.getLogger(__name__)

FAILED_LOGINS_MAX: Final = 5  # The connection is closed after this many failed logins.
_CAPABILITIES: Final = ("TOP", "UIDL", "RESP-CODES", "AUTH-RESP-CODE", "PIPELINING")


def _may_log_in(connection: Pop3Connection) -> bool:
    return connection.peer.may_send_password(connection.options.plain_login)


def _require_tls(connection: Pop3Connection) -> None:
    if not _may_log_in(connection):
        raise InvalidCommandError("Plaintext authentication requires TLS", AUTH)


def _format_list(lines: Sequence[str]) -> bytes:
    return format_ok() + "".join(f"{each}\r\n" for each in (*lines, ".")).encode()


async def handle_capa(connection: Pop3Connection) -> None:
    """Run CAPA (RFC 2449 section 5), which lists the login methods in both states."""
    shared, capabilities = connection.shared, [*_CAPABILITIES]
    if shared.tls is not None and not connection.peer.encrypted and connection.session is None:
        capabilities.append("STLS")
    if _may_log_in(connection):
        if SecretKind.PASSWORD in shared.logins.secret_kinds:
            capabilities.append("USER")
        capabilities.append(" ".join(["SASL", *sasl.list_mechanisms(shared.logins)]))
    await connection.write(_format_list([*capabilities, "IMPLEMENTATION mailraft"]))


async def handle_stls(connection: Pop3Connection) -> None:
    """Run STLS (RFC 2595 section 4)."""
    if connection.shared.tls is None:
        raise InvalidCommandError("STLS is not available: the server has no certificate")
    if connection.peer.encrypted:
        raise InvalidCommandError("TLS is already active")
    if not await connection.stream.pause_for_tls():
        raise SessionEndedError("Unexpected data after STLS")
    connection.user_name = None
    # No plaintext may follow this response.
    await connection.write(format_ok("Begin TLS negotiation now"), more=True)
    await connection.stream.start_tls(connection.shared.tls, connection.options.login_timeout_s)
    connection.is_mid_response = False


async def handle_user(connection: Pop3Connection, name: bytes) -> None:
    """Run USER (RFC 1939 section 7). The response does not reveal whether the user exists."""
    _require_tls(connection)
    connection.user_name = _decode_text(name)
    await connection.write(format_ok())


async def handle_pass(connection: Pop3Connection, password: bytes) -> None:
    """Run PASS (RFC 1939 section 7)."""
    _require_tls(connection)
    name, connection.user_name = connection.user_name, None
    if name is None:
        raise InvalidCommandError("USER must precede PASS")
    credentials = LoginCredentials(name, _decode_text(password))
    logins, address = connection.shared.logins, connection.peer.address
    await _log_in(connection, logins.log_in(credentials, address, "pop3"))


async def handle_auth(
    connection: Pop3Connection, mechanism: bytes | None = None, initial: bytes | None = None
) -> None:
    """Run AUTH (RFC 5034 section 4). Older clients list the mechanisms with a bare AUTH."""
    logins = connection.shared.logins
    if mechanism is None:
        mechanisms = sasl.list_mechanisms(logins) if _may_log_in(connection) else ()
        await connection.write(_format_list(mechanisms))
        return
    _require_tls(connection)
    connection.user_name = None
    response = None if initial is None else _decode_base64(b"" if initial == b"=" else initial)
    exchange = sasl.SaslExchange(logins, partial(_send_challenge, connection))
    name, address = mechanism.decode("ascii", "replace"), connection.peer.address
    await _log_in(connection, exchange.run(name, response, address, "pop3"))


async def _log_in(connection: Pop3Connection, login: Awaitable[AuthenticatedUser]) -> None:
    try:
        user = await login
    except (sasl.UnsupportedMechanismError, sasl.MalformedResponseError) as error:
        raise InvalidCommandError(str(error)) from None
    except BackendUnavailableError:
        raise CommandFailedError("Temporary authentication failure", SYS_TEMP) from None
    except AuthenticationError as error:
        connection.failed_logins += 1
        is_last = connection.failed_logins >= FAILED_LOGINS_MAX
        error_type = SessionEndedError if is_last else CommandFailedError
        if isinstance(error, LoginThrottledError):
            raise error_type("Too many failed logins, try again later", SYS_TEMP) from None
        raise error_type("Authentication failed", AUTH) from None
    try:
        await connection.enter_transaction_state(user)
    except MailraftError as error:
        log.warning("a POP3 maildrop cannot be opened: %s", error.name)
        raise SessionEndedError("The INBOX cannot be opened; try again later", SYS_TEMP) from None
    await connection.write(format_ok("Logged in"))


async def _send_challenge(connection: Pop3Connection, challenge: bytes) -> bytes:
    """Send a SASL challenge and return the client's decoded response."""
    await connection.write(b"+ " + b64encode(challenge) + b"\r\n")
    response = await connection.read_line()
    if response == b"*":
        raise InvalidCommandError("Authentication canceled")
    return _decode_base64(response)


def _decode_base64(response: bytes) -> bytes:
    try:
        return b64decode(response, validate=True)
    except binascii.Error:
        raise InvalidCommandError("The SASL response is not valid base64") from None


def _decode_text(argument: bytes) -> str:
    try:
        return argument.decode()
    except UnicodeDecodeError:
        raise InvalidCommandError("User name and password must be valid UTF-8") from None


async def handle_quit(connection: Pop3Connection) -> None:
    """Run QUIT. This is the only way into the UPDATE state (RFC 1939 section 6)."""
    connection.ended, deleted = True, 0
    if connection.session is not None:
        try:
            deleted = await connection.maildrop.expunge_deleted()
        except errors.AccountNotFoundError:
            raise
        except MailraftError as error:
            log.warning("messages that were deleted over POP3 were not removed: %s", error.name)
            raise SessionEndedError("Some deleted messages were not removed", SYS_TEMP) from None
        connection.shared.metrics.pop3_messages.labels("deleted").inc(deleted)
        await connection.store_seen_flags()
    text = f"Logging out, {deleted} messages deleted" if deleted else "Logging out"
    await connection.write(format_ok(text))
