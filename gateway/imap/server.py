"""The IMAP server, which serves the connections that a listener has accepted."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import AsyncClient, ObjectType
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.common.admission import GatewayAdmission
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.imap.commands import HANDLERS
from mailraft.gateway.imap.commands.session import create_login_error, format_capabilities
from mailraft.gateway.imap.connection import ImapConnection, ImapServerState
from mailraft.gateway.imap.mailbox.indexes import MailboxIndexCache
from mailraft.gateway.imap.mailbox.recent import RecentTracker
from mailraft.gateway.imap.settings import ImapOptions
from mailraft.gateway.imap.sharing.watches import WatchPool
from mailraft.gateway.learning.recorder import LessonRecorder
from mailraft.gateway.sessions.login_state import ProtocolLogins
from mailraft.gateway.sessions.registry import SessionRegistry


class ImapServer:
    """Serves the accounts of a mail store over IMAP.

    The server keeps no persistent state, so any number of servers can run for one cluster.
    """

    def __init__(
        self,
        mail: AsyncClient,
        logins: LoginManager,
        settings: ImapOptions,
        metrics: GatewayMetrics | None = None,
        spools: SpoolBudget | None = None,
        *,
        lessons: LessonRecorder | None = None,
        sessions: SessionRegistry | None = None,
        watching: AccountWatchRegistry | None = None,
        sharing: SharingPolicy | DomainCache | None = None,
        admission: GatewayAdmission | None = None,
    ) -> None:
        metrics = metrics or GatewayMetrics()
        indexes = MailboxIndexCache(settings.cache_bytes)
        self._shared = ImapServerState(
            mail,
            ProtocolLogins("imap", logins, settings, sessions, create_login_error),
            settings,
            metrics,
            watching or AccountWatchRegistry(mail),
            RecentTracker(),
            indexes,
            HANDLERS,
            spools or SpoolBudget(),
            lessons,
            ShareFinder(mail, sharing),
            WatchPool(mail, ObjectType.MAILBOX, ObjectType.ACCOUNT),
            WatchPool(mail, ObjectType.DOCUMENT),
            admission or GatewayAdmission(),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one IMAP connection until the client or the server closes it."""
        connection = ImapConnection(self._shared, reader, writer)
        # Most connections end because the client disconnects, which is not an error.
        with suppress(EOFError, OSError):
            await connection.run(f"[CAPABILITY {format_capabilities(connection)}] mailraft ready")

    async def close(self) -> None:
        """Stop watching the store for changes. Call this after the last connection has ended."""
        await self._shared.watching.close()
        await self._shared.mail_watches.close()
        await self._shared.share_watches.close()
