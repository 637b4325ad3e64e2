"""The state of one ManageSieve connection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.scripts.validation import SCRIPT_MAX_BYTES
from mailraft.client import AsyncClient
from mailraft.gateway.auth.logins import AuthenticatedUser, LoginManager
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.stream import ProtocolStream
from mailraft.gateway.listeners.peer import Peer, get_peer
from mailraft.gateway.managesieve.reader import LINE_MAX_BYTES, Token, read_tokens
from mailraft.gateway.managesieve.responses import SessionEndedError
from mailraft.gateway.managesieve.settings import ManageSieveSettings
from mailraft.gateway.sessions.registry import ClientSession, SessionRegistry

# The name of a script may be a literal as well.
LITERALS_MAX_BYTES: Final = SCRIPT_MAX_BYTES + LINE_MAX_BYTES


@dataclass(frozen=True, slots=True)
class ManageSieveServerState:
    """The clients, settings and limits that all connections of a ManageSieve server share."""

    client: AsyncClient
    logins: LoginManager
    settings: ManageSieveSettings
    per_user: ConnectionLimit
    per_address: ConnectionLimit
    unauthenticated: ConnectionLimit
    sessions: SessionRegistry


class ManageSieveConnection:
    """The input, the output and the login of one ManageSieve client.

    `account` is empty unless the client is logged in. `client` is then bound to the incarnation of
    that account, so the connection never reaches a later account with the same name.
    """

    def __init__(
        self,
        shared: ManageSieveServerState,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.shared, self.settings = shared, shared.settings
        # The deadlines of whole commands and responses expire before that of the stream.
        self.stream = ProtocolStream(reader, writer, 2 * shared.settings.idle_timeout_s)
        self.account, self.client = "", shared.client
        self.session: ClientSession | None = None
        self.failed_logins, self.ended = 0, False
        # This callback runs after the response was sent, to start TLS.
        self.after_response: Callable[[], Awaitable[None]] | None = None
        self._writer = writer
        self._slots = ExitStack()  # These are the connection's shares of the connection limits.
        self._login_deadline_s = 0.0

    @property
    def peer(self) -> Peer:
        """The client, which a load balancer may have named in a PROXY header."""
        return get_peer(self._writer)

    @property
    def encrypted(self) -> bool:
        """Whether the connection is protected by TLS."""
        return self.peer.encrypted

    @property
    def address(self) -> str:
        """The IP address of the client, or "local" for a Unix socket."""
        return self.peer.address

    @property
    def scripts(self) -> AccountScripts:
        """The scripts of the account that is logged in."""
        return AccountScripts(self.client, self.account)

    def enter_login_state(self) -> None:
        """Enter the non-authenticated state. Raises SessionEndedError if a limit is reached."""
        self.release()
        self._slots.enter_context(self.shared.unauthenticated.acquire(self.address))
        self.account, self.client = "", self.shared.client
        self._login_deadline_s = time.monotonic() + self.settings.login_timeout_s

    def log_in(self, user: AuthenticatedUser) -> None:
        """Enter the authenticated state. Raises SessionEndedError if a limit is reached."""
        self.release()
        self._slots.enter_context(self.shared.per_user.acquire((user.account_id, user.incarnation)))
        self._slots.enter_context(self.shared.per_address.acquire(self.address))
        self.session = self._slots.enter_context(
            self.shared.sessions.register(user, "managesieve", self.address)
        )
        self.account = user.account_id
        self.client = self.shared.client.for_incarnation(user.account_id, user.incarnation)

    def release(self) -> None:
        """Stop counting this connection toward the connection limits, and end its session."""
        self._slots.close()

    async def read(self) -> list[Token]:
        """Read one command or SASL response, within the limits of the current state."""
        if self.account:
            timeout_s, max_bytes = self.settings.idle_timeout_s, LITERALS_MAX_BYTES
        else:
            timeout_s, max_bytes = self._login_deadline_s - time.monotonic(), LINE_MAX_BYTES
        try:
            async with asyncio.timeout(timeout_s):
                # Pipelined commands must neither starve other clients nor outlast the deadline.
                await asyncio.sleep(0)
                return await read_tokens(self.stream, max_bytes)
        except TimeoutError:
            reason = "Disconnected for inactivity" if self.account else "Login timed out"
            raise SessionEndedError(reason) from None

    async def write(self, data: bytes) -> None:
        """Send bytes to the client. Raises TimeoutError if it has stopped reading."""
        async with asyncio.timeout(self.settings.write_timeout_s):
            await self.stream.write(data)
