"""Assembles the session registry of a gateway with the parts that act on it."""

from __future__ import annotations

import asyncio
import hashlib
import os
import secrets
import socket
from collections.abc import Iterable, Iterator, Sequence

from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.logins.revocation import ACCOUNT_DISABLED
from mailraft.client import AsyncClient
from mailraft.common.process_tasks import start_task
from mailraft.gateway.auth.groups import GroupSynchronizer
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.sessions.channel import RelayChannel
from mailraft.gateway.sessions.last_login import LastLoginReporter
from mailraft.gateway.sessions.queries import QueryExecutor
from mailraft.gateway.sessions.registry import SessionRegistry
from mailraft.gateway.sessions.revocation import RevocationMonitor
from mailraft.v1 import session_pb2
from mailraft.wire import feature_levels, limits


class SessionControl:
    """Ends revoked sessions, answers the operators' queries and reports logins, until closed.

    The IMAP server should share `watching`, so that each account is watched only once.
    """

    def __init__(self, client: AsyncClient, registry: SessionRegistry) -> None:
        self._client, self._registry = client, registry
        self.watching = AccountWatchRegistry(client)
        self.last_logins = LastLoginReporter(client)
        self._revocations = RevocationMonitor(client, self.watching)
        registry.add_observer(self._revocations.observe)
        self._queries = QueryExecutor(registry, self._revocations)
        self._channel: RelayChannel | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def start(
        self,
        addresses: Iterable[str],
        domains: Sequence[str] = (),
        delivery: session_pb2.GatewayDelivery | None = None,
        *,
        grpc_address: str = "",
        grpc_client: AsyncClient | None = None,
    ) -> None:
        """Start the background tasks.

        The addresses of the gateway's listeners identify it after a crash and a restart. Its
        local `domains` and its `delivery` settings are reported to administrative tools. Only
        `grpc_client`, which has the certificate of the gRPC listener, may register its address.
        """
        if grpc_address:
            addresses = [*addresses, grpc_address]
        gateway = session_pb2.GatewayInstance(
            id=secrets.token_hex(16),
            host=socket.gethostname(),
            pid=os.getpid(),
            restart_key=hashlib.sha256(repr(sorted(addresses)).encode()).hexdigest(),
            domains=domains if len(domains) <= limits.GATEWAY_DOMAINS_MAX else (),
            delivery=delivery,
            grpc_address=grpc_address,
            feature_level=feature_levels.LEVEL,
        )
        self._channel = RelayChannel(grpc_client or self._client, gateway, self._queries.execute)
        components = (self._channel, self._revocations, self.last_logins)
        self._tasks = [start_task(each.declare_task()) for each in components]

    @property
    def is_registered(self) -> bool:
        """Whether the cluster knows this gateway."""
        return self._channel is not None and self._channel.is_registered

    def sweep_groups(self, groups: GroupSynchronizer) -> None:
        """Keep the external groups of the users who have a session current. Call `start` first."""

        def list_users() -> Iterator[tuple[str, str]]:
            for session in self._registry:
                user = session.user.delegate or session.user
                yield user.account_id, user.incarnation

        self._tasks.append(start_task(groups.declare_task(list_users)))

    def end_suspended_sessions(self, table: DomainTable) -> None:
        """End the sessions whose user or master user belongs to a suspended domain."""
        if not table.has_suspensions:
            return
        for session in self._registry:
            logins = filter(None, (session.user, session.user.master))
            if any(table.is_account_suspended(each.account_id) for each in logins):
                session.end(ACCOUNT_DISABLED)

    async def close(self) -> None:
        """Stop all tasks. Call this after the last connection has ended."""
        for task in self._tasks:
            task.cancel()
        if self._channel is not None:
            await asyncio.wait(self._tasks)
            await self._channel.unregister()
        await self._revocations.close()
        await self.watching.close()
