"""Executes an operator's queries on the sessions of one gateway."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from mailraft.client import MailraftError
from mailraft.gateway.sessions.registry import CLOSE_GRACE_S, ClientSession, SessionRegistry
from mailraft.gateway.sessions.revocation import RevocationMonitor
from mailraft.v1 import session_pb2 as pb
from mailraft.wire.addresses import matches_pattern

KICKED: Final = "Disconnected by the administrator"
PAGE_SESSIONS_MAX: Final = 2_000
NETWORKS_MAX: Final = 64
_CLOSE_POLL_S: Final = 0.02


class SessionFilter:
    """Selects sessions by account and by client address. Raises ValueError for a bad network."""

    def __init__(self, account_pattern: str, networks: Sequence[str]) -> None:
        if len(networks) > NETWORKS_MAX:
            raise ValueError(f"at most {NETWORKS_MAX} networks can be given")
        self._pattern = account_pattern or "*"
        self._networks = [ipaddress.ip_network(each, strict=False) for each in networks]

    def matches(self, session: ClientSession) -> bool:
        account_id = session.user.account_id
        # An account whose id contains a wildcard character can be named exactly.
        if account_id != self._pattern and not matches_pattern(account_id, self._pattern):
            return False
        if not self._networks:
            return True
        try:
            address = ipaddress.ip_address(session.address)
        except ValueError:  # The client uses a Unix socket.
            return False
        address = getattr(address, "ipv4_mapped", None) or address
        return any(address in network for network in self._networks)


class QueryExecutor:
    """Lists, kicks and rechecks the sessions of a registry."""

    def __init__(self, sessions: SessionRegistry, revocations: RevocationMonitor) -> None:
        self._sessions, self._revocations = sessions, revocations

    async def execute(self, query: pb.SessionQuery) -> pb.SessionQueryResult:
        """Return the result of a query. Sessions that it ends have been closed by then."""
        try:
            match query.action:
                case pb.SESSION_ACTION_LIST:
                    page, position = await self._select(query)
                case pb.SESSION_ACTION_KICK:
                    page, position = await self._select(query)
                    for session in page:
                        session.end(KICKED)
                    await self._wait_until_closed(page)
                case pb.SESSION_ACTION_RECHECK:
                    page, position = await self._revocations.recheck(query.account_pattern), 0
                    await self._wait_until_closed(page)
                case _:
                    return pb.SessionQueryResult(failure="the gateway does not support this action")
        except (ValueError, MailraftError) as error:
            return pb.SessionQueryResult(failure=str(error) or type(error).__name__)
        return pb.SessionQueryResult(
            sessions=map(_to_proto, page[:PAGE_SESSIONS_MAX]), next_position=position
        )

    async def _select(self, query: pb.SessionQuery) -> tuple[list[ClientSession], int]:
        """Return one page of the selected sessions, and the position of the next page or 0."""
        selection = SessionFilter(query.account_pattern, query.networks)
        page: list[ClientSession] = []
        # The newest come first, so that a client that reconnects is not kicked again by the next
        # page, and the pages end however fast clients log in.
        for count, session in enumerate(reversed([*self._sessions]), 1):
            if 0 < query.position <= session.number:
                continue
            if selection.matches(session):
                if len(page) == PAGE_SESSIONS_MAX:
                    return page, page[-1].number
                page.append(session)
            if count % 500 == 0:
                await asyncio.sleep(0)
        return page, 0

    async def _wait_until_closed(self, sessions: Sequence[ClientSession]) -> None:
        # After the grace period, the task of a session is cancelled and runs no further command.
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * CLOSE_GRACE_S):
                while any(each in self._sessions for each in sessions):  # noqa: ASYNC110
                    await asyncio.sleep(_CLOSE_POLL_S)


def _to_proto(session: ClientSession) -> pb.ClientSession:
    user = session.user
    return pb.ClientSession(
        id=session.id,
        account_id=user.account_id,
        protocol=session.protocol,
        address=session.address,
        start_time_ms=int(session.start_time_s * 1000),
        password_name=user.password_name,
        master_user=user.master.account_id if user.master else "",
    )
