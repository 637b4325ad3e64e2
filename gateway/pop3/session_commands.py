"""The POP3 commands that set up and end a session, such as STLS, AUTH and QUIT."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

from mailraft.client import MailraftError, errors
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
)
from mailraft.gateway.common.command_errors import (
    InvalidCommandError,
    SessionEndedError,
)
from mailraft.gateway.pop3.connection import Pop3Connection
from mailraft.gateway.pop3.responses import SYS_TEMP, format_ok

log = logging.getLogger(__name__)

_CAPABILITIES: Final = ("TOP", "UIDL", "RESP-CODES", "AUTH-RESP-CODE", "PIPELINING")


def _format_list(lines: Sequence[str]) -> bytes:
    return format_ok() + "".join(f"{each}\r\n" for each in (*lines, ".")).encode()


async def handle_capa(connection: Pop3Connection) -> None:
    """Run CAPA (RFC 2449 section 5), which lists the login methods in both states."""
    capabilities = [*_CAPABILITIES]
    if connection.offers_tls:
        capabilities.append("STLS")
    if connection.login.is_allowed:
        if SecretKind.PASSWORD in connection.shared.logins.manager.secret_kinds:
            capabilities.append("USER")
        capabilities.append(" ".join(["SASL", *connection.login.mechanisms]))
    await connection.write(_format_list([*capabilities, "IMPLEMENTATION mailraft"]))


async def handle_stls(connection: Pop3Connection) -> None:
    """Run STLS (RFC 2595 section 4)."""
    await connection.start_tls("STLS", format_ok("Begin TLS negotiation now"))
    connection.user_name = None


async def handle_user(connection: Pop3Connection, name: bytes) -> None:
    """Run USER (RFC 1939 section 7). The response does not reveal whether the user exists."""
    connection.login.require_tls()
    connection.user_name = _decode_text(name)
    await connection.write(format_ok())


async def handle_pass(connection: Pop3Connection, password: bytes) -> None:
    """Run PASS (RFC 1939 section 7)."""
    connection.login.require_tls()
    name, connection.user_name = connection.user_name, None
    if name is None:
        raise InvalidCommandError("USER must precede PASS")
    await _log_in(connection, await connection.login.verify_password(name, _decode_text(password)))


async def handle_auth(
    connection: Pop3Connection, mechanism: bytes | None = None, initial: bytes | None = None
) -> None:
    """Run AUTH (RFC 5034 section 4). Older clients list the mechanisms with a bare AUTH."""
    if mechanism is None:
        await connection.write(_format_list(connection.login.mechanisms))
        return
    connection.login.require_tls()
    connection.user_name = None
    name, send_challenge = (
        mechanism.decode("ascii", "replace"),
        partial(_send_challenge, connection),
    )
    await _log_in(connection, await connection.login.run_sasl(name, initial, send_challenge))


async def _log_in(connection: Pop3Connection, user: AuthenticatedUser) -> None:
    try:
        await connection.enter_transaction_state(user)
    except MailraftError as error:
        log.warning("a POP3 maildrop cannot be opened: %s", error.name)
        raise SessionEndedError("The INBOX cannot be opened; try again later", SYS_TEMP) from None
    await connection.write(format_ok("Logged in"))


async def _send_challenge(connection: Pop3Connection, challenge: bytes) -> bytes:
    await connection.write(b"+ %b\r\n" % challenge)
    return await connection.read_line()


def _decode_text(argument: bytes) -> str:
    try:
        return argument.decode()
    except UnicodeDecodeError:
        raise InvalidCommandError("User name and password must be valid UTF-8") from None


async def handle_quit(connection: Pop3Connection) -> None:
    """Run QUIT. This is the only way into the UPDATE state (RFC 1939 section 6)."""
    connection.ended, deleted = True, 0
    if connection.is_logged_in:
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
