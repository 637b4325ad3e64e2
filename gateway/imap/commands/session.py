"""The commands that set up and end a session, such as STARTTLS, LOGIN, ENABLE and LOGOUT."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
)
from mailraft.gateway.common.stream import has_buffered_data
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.settings import BEFORE_LOGIN_MAX_BYTES
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes
from mailraft.gateway.mailboxes.imap_errors import BadError, ByeError, ImapError, NoError
from mailraft.gateway.sessions.login_state import LoginFailure

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

_BASE_CAPABILITIES = ("IMAP4rev1", "IMAP4rev2", "LITERAL+", "SASL-IR", "ID", "ENABLE", "IDLE")
_AUTHENTICATED_CAPABILITIES = (
    *("NAMESPACE", "UNSELECT", "CHILDREN", "UIDPLUS", "MOVE", "MULTIAPPEND", "ESEARCH"),
    *("SEARCHRES", "LIST-EXTENDED", "LIST-STATUS", "SPECIAL-USE", "CREATE-SPECIAL-USE"),
    *("STATUS=SIZE", "UTF8=ACCEPT", "SORT", "SORT=DISPLAY", "ESORT", "THREAD=REFERENCES"),
    *("THREAD=ORDEREDSUBJECT", "CONDSTORE", "QRESYNC", "OBJECTID", "SAVEDATE", "WITHIN"),
    *("QUOTA", "QUOTA=RES-STORAGE", "QUOTA=RES-MESSAGE", "BINARY", "PREVIEW"),
    *("COMPRESS=DEFLATE", "CATENATE", "REPLACE", "CONTEXT=SEARCH", "NOTIFY", "THREAD=REFS"),
    *("ACL", "RIGHTS=texk", "LIST-MYRIGHTS"),
)
_ENABLED_BY = {
    "CONDSTORE": {"CONDSTORE"},
    "QRESYNC": {"QRESYNC", "CONDSTORE"},
    "IMAP4REV2": {"IMAP4REV2"},
    "UTF8=ACCEPT": {"UTF8=ACCEPT"},
}
_LOGIN_RESPONSE_CODES = {
    LoginFailure.NEEDS_TLS: "PRIVACYREQUIRED",
    LoginFailure.UNSUPPORTED: "CANNOT",
    LoginFailure.WRONG: "AUTHENTICATIONFAILED",
    LoginFailure.DENIED: "AUTHORIZATIONFAILED",
    LoginFailure.THROTTLED: "UNAVAILABLE",
    LoginFailure.UNAVAILABLE: "UNAVAILABLE",
    LoginFailure.USER_LIMIT: "LIMIT",
    LoginFailure.ADDRESS_LIMIT: "LIMIT",
}


def format_capabilities(connection: ImapConnection) -> str:
    """Return the capabilities that apply in the current state of the connection."""
    words = list(_BASE_CAPABILITIES)
    if connection.account:
        words += [
            *_AUTHENTICATED_CAPABILITIES,
            f"APPENDLIMIT={connection.settings.message_max_bytes}",
        ]
        return " ".join(words)
    if connection.settings.tls and not connection.encrypted:
        words.append("STARTTLS")
    if connection.login.is_allowed:
        words += [f"AUTH={each}" for each in connection.login.mechanisms]
    else:
        words.append("LOGINDISABLED")
    return " ".join(words)


def create_login_error(failure: LoginFailure, text: str, is_final: bool) -> ImapError:
    """Return the error that reports a failed login, with its response code from RFC 5530."""
    if is_final:
        return ByeError(text, "UNAVAILABLE" if failure is LoginFailure.THROTTLED else "")
    if failure is LoginFailure.MALFORMED:
        return BadError(text)
    text = "Authorization failed" if failure is LoginFailure.DENIED else text
    return NoError(text, _LOGIN_RESPONSE_CODES[failure])


async def _handle_capability(connection: ImapConnection, _: c.CapabilityCommand) -> str:
    connection.out.write_untagged("CAPABILITY ", format_capabilities(connection))
    return "Capability completed"


async def _handle_noop(_: ImapConnection, __: c.NoopCommand) -> str:
    return "NOOP completed"


async def _handle_logout(connection: ImapConnection, _: c.LogoutCommand) -> str:
    connection.out.write_untagged("BYE Logging out")
    connection.select(None)
    connection.ended = True
    return "Logout completed"


async def _handle_id(connection: ImapConnection, _: c.IdCommand) -> str:
    connection.out.write_untagged('ID ("name" "mailraft")')
    return "ID completed"


async def _handle_start_tls(connection: ImapConnection, _: c.StartTlsCommand) -> str:
    tls, writer = connection.settings.tls, connection.writer
    if tls is None or connection.encrypted or connection.account:
        raise BadError("STARTTLS is not available")
    # Plaintext that follows the command would be mistaken for data that TLS has protected.
    writer.transport.pause_reading()  # type: ignore[attr-defined]  # all stream transports can
    if connection.reader.pending or await has_buffered_data(connection.stream):
        raise ByeError("Unexpected data after STARTTLS")
    connection.after_response = lambda: writer.start_tls(tls)
    return "Begin TLS negotiation now"


async def _handle_compress(connection: ImapConnection, _: c.CompressCommand) -> str:
    """Start DEFLATE compression (RFC 4978)."""
    if connection.out.compressed:
        raise NoError("Compression is already active", "COMPRESSIONACTIVE")
    if connection.reader.pending:
        raise ByeError("Unexpected data after COMPRESS")

    async def start_compression() -> None:
        connection.reader.decompress()
        connection.out.compress()

    connection.after_response = start_compression
    return "DEFLATE active"


async def _handle_login(connection: ImapConnection, command: c.LoginCommand) -> str:
    _check_login_allowed(connection)
    user = await connection.login.verify_password(command.name, command.password)
    return await _log_in(connection, user)


async def _handle_authenticate(connection: ImapConnection, command: c.AuthenticateCommand) -> str:
    """Run AUTHENTICATE (RFC 9051 section 6.2.2)."""
    _check_login_allowed(connection)
    send_challenge = partial(_send_challenge, connection)
    user = await connection.login.run_sasl(command.mechanism, command.initial, send_challenge)
    return await _log_in(connection, user)


async def _send_challenge(connection: ImapConnection, challenge: bytes) -> bytes:
    connection.out.write_line("+ ", challenge.decode())
    await connection.out.flush()
    try:
        async with asyncio.timeout(connection.settings.login_timeout_s):
            return await connection.reader.read_line(BEFORE_LOGIN_MAX_BYTES)
    except TimeoutError:
        raise ByeError("Timeout during authentication") from None


def _check_login_allowed(connection: ImapConnection) -> None:
    if connection.account:
        raise BadError("Already logged in")
    connection.login.require_tls()


async def _log_in(connection: ImapConnection, user: AuthenticatedUser) -> str:
    connection.log_in(user)
    if connection.settings.default_mailboxes:
        await create_default_mailboxes(connection.personal.mail, connection.account)
    return f"[CAPABILITY {format_capabilities(connection)}] Logged in"


async def _handle_enable(connection: ImapConnection, command: c.EnableCommand) -> str:
    """Run ENABLE, ignoring the names of unknown extensions (RFC 5161 section 3.1)."""
    supported = [name for name in dict.fromkeys(command.names) if name in _ENABLED_BY]
    for name in supported:
        if "CONDSTORE" in _ENABLED_BY[name]:
            connection.enable_condstore()
        connection.enabled |= _ENABLED_BY[name]
    connection.out.write_untagged(" ".join(["ENABLED", *supported]).replace("REV2", "rev2"))
    return "Enable completed"


HANDLERS: dict[type, Handler] = {
    c.CapabilityCommand: _handle_capability,
    c.NoopCommand: _handle_noop,
    c.LogoutCommand: _handle_logout,
    c.IdCommand: _handle_id,
    c.StartTlsCommand: _handle_start_tls,
    c.LoginCommand: _handle_login,
    c.AuthenticateCommand: _handle_authenticate,
    c.EnableCommand: _handle_enable,
    c.CompressCommand: _handle_compress,
}
