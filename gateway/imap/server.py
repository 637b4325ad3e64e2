"""Connections come here, from whoever listens."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from mailraft.client import AsyncClient
from mailraft.gateway.auth.logins import Logins
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.watching import Watching
from mailraft.gateway.imap.commands import HANDLERS
from mailraft.gateway.imap.commands.session import capabilities
from mailraft.gateway.imap.connection import Connection, Shared
from mailraft.gateway.imap.limits import ConnectionLimit
from mailraft.gateway.imap.mailbox.indexes import Indexes
from mailraft.gateway.imap.mailbox.recent import Recent
from mailraft.gateway.imap.settings import ImapSettings


class ImapServer:
    """Serves the mail of accounts. It stores nothing: any number may run beside each other."""

    def __init__(
        self,
        mail: AsyncClient,
        logins: Logins,
        settings: ImapSettings,
        metrics: GatewayMetrics | None = None,
        spools: SpoolBudget | None = None,
    ) -> None:
        metrics = metrics or GatewayMetrics()
        indexes = Indexes(settings.cache_bytes)
        self._shared = Shared(
            mail,
            logins,
            settings,
            metrics,
            Watching(mail),
            Recent(),
            indexes,
            HANDLERS,
            ConnectionLimit(settings.connections_per_user_max, "connections of this user"),
            ConnectionLimit(settings.connections_per_address_max, "connections from this address"),
            ConnectionLimit(
                settings.connections_per_address_max, "pending logins from this address"
            ),
            spools or SpoolBudget(),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One connection, until either side ends it."""
        connection = Connection(self._shared, reader, writer)
        # The client may go at any time: that is how most connections end.
        with suppress(EOFError, OSError):
            await connection.run(f"[CAPABILITY {capabilities(connection)}] mailraft is ready")

    async def close(self) -> None:
        """After the last connection."""
        await self._shared.watching.close()
