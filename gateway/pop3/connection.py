"""The state of one POP3 connection."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from mailraft.client import AsyncClient, MailraftError
from mailraft.gateway.auth import sasl
from mailraft.gateway.auth.logins import AuthenticatedUser, LoginManager
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.stream import LineTooLongError, ProtocolStream
from mailraft.gateway.listeners.peer import Peer, get_peer
from mailraft.gateway.pop3.listing import ListingCache
from mailraft.gateway.pop3.maildrop import Maildrop
from mailraft.gateway.pop3.responses import InvalidCommandError, SessionEndedError
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.sessions.registry import ClientSession, SessionRegistry

log = logging.getLogger(__name__)

# RFC 2449 needs only 255 bytes, but a SASL response may hold an OAuth token.
LINE_MAX_BYTES: Final = sasl.LINE_MAX_BYTES


@dataclass(frozen=True, slots=True)
class Pop3ServerState:
    """The clients, settings and limits that all connections of a POP3 server share.

    `tls` is the context for STLS, or None to not offer STLS.
    """

    client: AsyncClient
    logins: LoginManager
    options: Pop3Options
    tls: ssl.SSLContext | None
    metrics: GatewayMetrics
    sessions: SessionRegistry
    listings: ListingCache
    per_user: ConnectionLimit
    per_address: ConnectionLimit
    unauthenticated: ConnectionLimit


class Pop3Connection:
    """The input, the output and the maildrop of one POP3 client.

    `session` is None in the AUTHORIZATION state. The maildrop is bound to the incarnation of its
    account, so the connection never reaches a later account with the same name.
    """

    def __init__(
        self, shared: Pop3ServerState, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.shared, self.options = shared, shared.options
        # The deadlines of whole commands and of writes expire before that of the stream.
        stream_timeout_s = 2 * max(self.options.idle_timeout_s, self.options.write_timeout_s)
        self.stream = ProtocolStream(reader, writer, stream_timeout_s)
        self.session: ClientSession | None = None
        self.user_name: str | None = None  # This is the argument of USER, until PASS has used it.
        self.failed_logins, self.ended = 0, False
        # While this is true, the client would take a status line for a part of the response.
        self.is_mid_response = False
        self._maildrop: Maildrop | None = None
        self._writer = writer
        self._slots = ExitStack()  # These are the connection's shares of the connection limits.
        self._login_deadline_s = time.monotonic() + self.options.login_timeout_s

    @property
    def peer(self) -> Peer:
        """The client, which a load balancer may have named in a PROXY header."""
        return get_peer(self._writer)

    @property
    def maildrop(self) -> Maildrop:
        """The messages of a client that has logged in."""
        assert self._maildrop is not None
        return self._maildrop

    def enter_authorization_state(self) -> None:
        """Count the connection as a pending login. Raises SessionEndedError at the limit."""
        self._slots.enter_context(self.shared.unauthenticated.acquire(self.peer.address))

    async def enter_transaction_state(self, user: AuthenticatedUser) -> None:
        """Open the user's maildrop. Raises MailraftError, or SessionEndedError at a limit."""
        self.release()
        shared, address = self.shared, self.peer.address
        self._slots.enter_context(shared.per_user.acquire((user.account_id, user.incarnation)))
        self._slots.enter_context(shared.per_address.acquire(address))
        self.session = self._slots.enter_context(shared.sessions.register(user, "pop3", address))
        client = shared.client.for_incarnation(user.account_id, user.incarnation)
        listing = await shared.listings.read(client, user.account_id)
        self._maildrop = Maildrop(client, user.account_id, listing)

    async def store_seen_flags(self) -> None:
        r"""Set \Seen on the retrieved messages. A failure does not concern a POP3 client."""
        if self._maildrop is not None and not self.options.no_flag_updates:
            try:
                await self._maildrop.store_seen_flags()
            except MailraftError as error:
                log.warning("messages retrieved over POP3 were not marked as seen: %s", error.name)

    def release(self) -> None:
        """Stop counting this connection toward the connection limits, and end its session."""
        self._slots.close()

    async def read_line(self) -> bytes:
        """Read one command or SASL response, within the deadline of the current state."""
        timeout_s = self.options.idle_timeout_s
        if self.session is None:
            timeout_s = self._login_deadline_s - time.monotonic()
        try:
            async with asyncio.timeout(timeout_s):
                # Pipelined commands must neither starve other clients nor outlast the deadline.
                await asyncio.sleep(0)
                return await self.stream.read_line(LINE_MAX_BYTES)
        except LineTooLongError:
            raise InvalidCommandError(f"The line is longer than {LINE_MAX_BYTES} bytes") from None
        except TimeoutError:
            reason = "Login timed out" if self.session is None else "Disconnected for inactivity"
            raise SessionEndedError(reason) from None

    async def write(self, data: bytes, *, more: bool = False) -> None:
        """Send a response, or with `more` a part of one that is not its last.

        Raises TimeoutError if the client has stopped reading.
        """
        self.is_mid_response = more
        async with asyncio.timeout(self.options.write_timeout_s):
            await self.stream.write(data)
