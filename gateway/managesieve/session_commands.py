"""The ManageSieve commands that set up and end a session, such as STARTTLS and AUTHENTICATE.

Each function returns the complete response of its command.
"""

from __future__ import annotations

from functools import partial

from mailraft.gateway.common.command_errors import (
    InvalidCommandError,
)
from mailraft.gateway.managesieve.connection import ManageSieveConnection
from mailraft.gateway.managesieve.responses import format_response, format_string
from mailraft.sieve import CAPABILITIES, DEPRECATED_CAPABILITIES, NOTIFY_METHODS


def format_capabilities(connection: ManageSieveConnection, text: str) -> bytes:
    """Return the capabilities of the connection's current state, and OK with this text."""
    capabilities: list[tuple[str, ...]] = [
        ("IMPLEMENTATION", "mailraft"),
        ("SIEVE", " ".join((*CAPABILITIES, *DEPRECATED_CAPABILITIES))),
        ("NOTIFY", " ".join(NOTIFY_METHODS)),
        ("MAXREDIRECTS", str(connection.shared.redirects_max)),
    ]
    if connection.account:
        capabilities.append(("OWNER", connection.account))
    else:
        capabilities.append(("SASL", " ".join(connection.login.mechanisms)))
        if connection.offers_tls:
            capabilities.append(("STARTTLS",))
    capabilities += [("UNAUTHENTICATE",), ("VERSION", "1.0")]
    lines = [b" ".join(format_string(each.encode()) for each in line) for line in capabilities]
    return b"\r\n".join([*lines, format_response("OK", text)])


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
    await connection.start_tls("STARTTLS", format_response("OK", "Begin TLS negotiation now"))
    return format_capabilities(connection, "TLS negotiation completed")


async def handle_authenticate(
    connection: ManageSieveConnection, mechanism: bytes, initial: bytes | None = None
) -> bytes:
    """Run AUTHENTICATE (RFC 5804 section 2.1)."""
    connection.login.require_tls()
    name, send_challenge = (
        mechanism.decode("ascii", "replace"),
        partial(_send_challenge, connection),
    )
    connection.log_in(await connection.login.run_sasl(name, initial, send_challenge))
    return format_response("OK", "Logged in")


async def handle_unauthenticate(connection: ManageSieveConnection) -> bytes:
    """Run UNAUTHENTICATE (RFC 5804 section 2.14.1)."""
    connection.log_out()
    return format_response("OK", "Unauthenticate completed")


async def _send_challenge(connection: ManageSieveConnection, challenge: bytes) -> bytes:
    await connection.write(format_string(challenge) + b"\r\n")
    match await connection.read():
        case [bytes(response)]:
            return response
        case _:
            raise InvalidCommandError("A SASL response must be one string")
