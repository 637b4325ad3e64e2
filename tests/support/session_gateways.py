"""Test helpers that run complete gateways in the test's process, and query their sessions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from prometheus_client import CollectorRegistry

from mailraft.accounts.logins.gateway_sessions import query_gateways
from mailraft.client import AsyncClient
from mailraft.gateway.server import Gateway, GatewayOptions
from mailraft.v1 import session_pb2

DEADLINE_S = 30.0
_LISTENERS = ("imap", "managesieve", "lmtp", "postfix_sasl")


@asynccontextmanager
async def run_full_gateway(address: str, **options: Any) -> AsyncIterator[dict[str, int]]:
    """Run a gateway with its own client, and yield the port of each listener by name."""
    async with AsyncClient(address, insecure=True) as client:
        gateway = Gateway(
            client,
            GatewayOptions(
                "mail.example.org",
                plain_login=True,
                managesieve_plain_login=True,
                registry=CollectorRegistry(),
                **dict.fromkeys(_LISTENERS, "127.0.0.1:0"),
                **options,
            ),
        )
        addresses = await gateway.start()
        try:
            yield {name: int(each.rpartition(":")[2]) for name, each in addresses.items()}
        finally:
            await gateway.stop(0)


async def wait_for_gateways(client: AsyncClient, count: int) -> None:
    """Wait until exactly `count` gateways are connected to every relay."""
    async with asyncio.timeout(DEADLINE_S):
        for relay in await client.list_relays():
            while True:
                statuses = (await client.list_gateways(relay)).gateways
                if sum(not each.disconnected_ms for each in statuses) == count:
                    break
                await asyncio.sleep(0.02)


async def query_sessions(
    client: AsyncClient, action: str = "LIST", pattern: str = "", *networks: str
) -> list[session_pb2.ClientSession]:
    """Run a query that every gateway must answer, and return the sessions of all gateways."""
    query = session_pb2.SessionQuery(
        action=f"SESSION_ACTION_{action}", account_pattern=pattern, networks=networks
    )
    reports = (await query_gateways(client, query, DEADLINE_S)).reports
    assert not any(each.failure for each in reports), reports
    return [session for each in reports for session in each.sessions]
