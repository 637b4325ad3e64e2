"""The ManageSieve commands that set up and end a session, such as STARTTLS and AUTHENTICATE.

Each function returns the complete response of its command.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from functools import partial
from typing import Final

from mailraft.gateway.auth import sasl
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.auth.logins import AuthenticationError, LoginThrottledError
from mailraft.gateway.managesieve.connection import ManageSieveConnection
from mailraft.gateway.managesieve.responses import (
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
    format_response,
    format_string,
)
from mailraft.sieve import CAPABILITIES, DEPRECATED_CAPABILITIES, NOTIFY_METHODS

FAILED_LOGINS_MAX: Final = 5  # The connection is closed after this many failed logins.


def format_capabilities(connection: ManageSieveConnection, text: str) -> bytes:
    """Return the capabilities of the connection's current state, and OK with this text."""
    capabilities: list[tuple[str, ...]] = [
        ("IMPLEMENTATION", "mailraft"),
        ("SIEVE", " ".join((*CAPABILITIES, *DEPRECATED_CAPABILITIES))),
        ("NOTIFY", " ".join(NOTIFY_METHODS)),
        ("MAXREDIRECTS", str(connection.settings.redirects_max)),
    ]
    if connection.account:
        capabilities.append(("OWNER", connection.account))
    else:
        mechanisms = " ".join(sasl.list_mechanisms(connection.shared.logins))
        capabilities.append(("SASL", mechanisms if _may_log_in(connection) else ""))
        if connection.settings.tls is not None and not connection.encrypted:
            capabilities.append(("STARTTLS",))
    capabilities += [("UNAUTHENTICATE",), ("VERSION", "1.0")]
    lines = [b" ".join(format_string(each.encode()) for each in line) for line in capabilities]
    return b"\r\n".join([*lines, format_response("OK", text)])


def _may_log_in(connection: ManageSieveConnection) -> bool:
    return connection.peer.may_send_password(connection.settings.plain_login)


async def handle_capability(connection: ManageSieveConnection) -> bytes:
    """Run CAPABILITY (RFC 5804 section 2.4)."""
    return format_capabilities(connection, "Capability completed")


async def handle_noop(_: ManageSieveConnection, tag: bytes | None = None) -> bytes:
    """Run NOOP (RFC 5804 section 2.13)."""
    code = b"" if tag is None else b"TAG " + format_string(tag)
    return format_response("OK", "NOOP completed", code)


async def handle_logout(connection: ManageSieveConnection) -> bytes:
    """Run LOGOUT (RFC 5804 section 2.3)."""
    connection.ended = True
    return format_response("OK", "Logout completed")


async def handle_start_tls(connection: ManageSieveConnection) -> bytes:
    """Run STARTTLS (RFC 5804 section 2.2)."""
    tls = connection.settings.tls
    if tls is None:
        raise InvalidCommandError("STARTTLS is not available: the server has no certificate")
    if connection.encrypted:
        raise InvalidCommandError("TLS is already active")
    if not await connection.stream.pause_for_tls():
        raise SessionEndedError("Unexpected data after STARTTLS")

    async def start_tls() -> None:
        await connection.stream.start_tls(tls, connection.settings.login_timeout_s)
        await connection.write(format_capabilities(connection, "TLS negotiation completed"))

    connection.after_response = start_tls
    return format_response("OK", "Begin TLS negotiation now")


async def handle_authenticate(
    connection: ManageSieveConnection, mechanism: bytes, initial: bytes | None = None
) -> bytes:
    """Run AUTHENTICATE (RFC 5804 section 2.1)."""
    if not _may_log_in(connection):
        raise CommandFailedError("Plaintext authentication requires TLS", "ENCRYPT-NEEDED")
    exchange = sasl.SaslExchange(connection.shared.logins, partial(_send_challenge, connection))
    try:
        user = await exchange.run(
            mechanism.decode("ascii", "replace"),
            None if initial is None else _decode(initial),
            connection.address,
            "managesieve",
        )
    except (sasl.UnsupportedMechanismError, sasl.MalformedResponseError) as error:
        raise InvalidCommandError(str(error)) from None
    except BackendUnavailableError:
        raise CommandFailedError("Temporary authentication failure", "TRYLATER") from None
    except AuthenticationError as error:
        connection.failed_logins += 1
        code = "TRYLATER" if isinstance(error, LoginThrottledError) else ""
        if connection.failed_logins >= FAILED_LOGINS_MAX:
            raise SessionEndedError("Too many failed logins", code) from None
        text = "Too many failed logins, try again later" if code else "Authentication failed"
        raise CommandFailedError(text, code) from None
    connection.log_in(user)
    return format_response("OK", "Logged in")


async def handle_unauthenticate(connection: ManageSieveConnection) -> bytes:
    """Run UNAUTHENTICATE (RFC 5804 section 2.14.1)."""
    connection.enter_login_state()
    return format_response("OK", "Unauthenticate completed")


async def _send_challenge(connection: ManageSieveConnection, challenge: bytes) -> bytes:
    """Send a SASL challenge and return the client's decoded response."""
    await connection.write(format_string(b64encode(challenge)) + b"\r\n")
    match await connection.read():
        case [b"*"]:
            raise InvalidCommandError("Authentication canceled")
        case [bytes(response)]:
            return _decode(response)
        case _:
            raise InvalidCommandError("A SASL response must be one string")


def _decode(response: bytes) -> bytes:
    try:
        return b64decode(response, validate=True)
    except binascii.Error:
        raise InvalidCommandError("The SASL response is not valid base64") from None
