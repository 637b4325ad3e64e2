"""Sends a session query to every gateway through the relays, and collects the results."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from mailraft.client import AsyncClient, MailraftError
from mailraft.client.relays import Relay
from mailraft.v1 import session_pb2 as pb
from mailraft.v1.cluster_pb2 import GetDeliveryCapabilitiesResponse

# A step waits this long for one relay before it also uses the next, or does without it.
HEDGE_DELAY_S: Final = 1.0
# A gateway that has had no stream for longer than this is reported without waiting for it.
RECONNECT_MS: Final = 3_000
# A relay that has been running for less than this may not know all gateways yet.
RELAY_WARM_UP_MS: Final = 10_000
CONCURRENT_GATEWAYS_MAX: Final = 64
_ATTEMPT_MIN_S: Final = 0.2


@dataclass(slots=True)
class GatewayReport:
    """The sessions that one gateway has returned. With a `failure`, some may be missing."""

    gateway: pb.GatewayInstance
    sessions: list[pb.ClientSession] = field(default_factory=list)
    failure: str = ""

    @property
    def name(self) -> str:
        """The gateway's machine and process id, in the form of a syslog tag."""
        return f"{self.gateway.host}[{self.gateway.pid}]"


@dataclass(slots=True)
class SessionSurvey:
    """The reports of all gateways.

    `is_warming_up` means that all relays have just started, so gateways may still be reconnecting.
    """

    reports: list[GatewayReport]
    is_warming_up: bool


async def query_gateways(
    client: AsyncClient, query: pb.SessionQuery, timeout_s: float
) -> SessionSurvey:
    """Run a query on all gateways, waiting up to `timeout_s` for each page of results.

    Raises MailraftError if no relay responds.
    """
    listings = await _list_gateways(client, timeout_s)
    statuses: dict[str, dict[Relay, pb.GatewayStatus]] = {}
    for relay, listing in listings.items():
        for status in listing.gateways:
            statuses.setdefault(status.gateway.id, {})[relay] = status
    slots = asyncio.Semaphore(CONCURRENT_GATEWAYS_MAX)

    async def query_gateway(views: dict[Relay, pb.GatewayStatus]) -> GatewayReport:
        relays = sorted(views, key=lambda relay: views[relay].disconnected_ms)
        freshest = views[relays[0]]
        report = GatewayReport(freshest.gateway)
        if freshest.disconnected_ms > RECONNECT_MS:
            seconds = freshest.disconnected_ms // 1000
            report.failure = f"it has been disconnected from the cluster for {seconds} s"
        else:
            async with slots:
                await _read_pages(client, relays, query, report, timeout_s)
        return report

    running = [views for views in statuses.values() if not _has_stopped([*views.values()])]
    reports = await asyncio.gather(*map(query_gateway, running))
    return SessionSurvey(
        sorted(reports, key=lambda each: (each.gateway.host, each.gateway.pid)),
        all(each.uptime_ms < RELAY_WARM_UP_MS for each in listings.values()),
    )


async def list_running_gateways(client: AsyncClient, timeout_s: float) -> list[pb.GatewayInstance]:
    """Return the gateways that are connected to a relay. Raises MailraftError if none responds."""
    listings = await _list_gateways(client, timeout_s)
    by_id = {
        each.gateway.id: each.gateway
        for listing in listings.values()
        for each in listing.gateways
        if not each.disconnected_ms and not each.stopped
    }
    return list(by_id.values())


async def read_delivery_capabilities(
    client: AsyncClient, timeout_s: float
) -> GetDeliveryCapabilitiesResponse:
    """Return how the running gateways deliver mail. Raises MailraftError if no relay responds."""
    responses = await _ask_relays(
        client, lambda relay: client.get_delivery_capabilities(relay, deadline_s=timeout_s)
    )
    merged = GetDeliveryCapabilitiesResponse()
    for each in responses.values():
        merged.MergeFrom(each)
    return merged


def _has_stopped(statuses: Sequence[pb.GatewayStatus]) -> bool:
    is_connected = any(not each.disconnected_ms and not each.stopped for each in statuses)
    return not is_connected and any(each.stopped for each in statuses)


async def _list_gateways(
    client: AsyncClient, timeout_s: float
) -> dict[Relay, pb.ListGatewaysResponse]:
    return await _ask_relays(
        client, lambda relay: client.list_gateways(relay, deadline_s=timeout_s)
    )


async def _ask_relays[T](
    client: AsyncClient, ask: Callable[[Relay], Coroutine[Any, Any, T]]
) -> dict[Relay, T]:
    """Return the listings of the relays that respond. Raises MailraftError if none does."""
    relays = await client.list_relays()
    calls = {relay: asyncio.create_task(ask(relay)) for relay in relays}
    listings: dict[Relay, T] = {}
    try:
        pending = set(calls.values())
        while pending:
            # Any majority includes a relay that has not restarted together with another one.
            wait_s = HEDGE_DELAY_S if len(listings) > len(relays) // 2 else None
            done, pending = await asyncio.wait(
                pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            listings = {
                relay: call.result()
                for relay, call in calls.items()
                if call.done() and call.exception() is None
            }
        return listings or {relays[0]: calls[relays[0]].result()}
    finally:
        await _cancel([*calls.values()])


async def _read_pages(
    client: AsyncClient,
    relays: Sequence[Relay],
    query: pb.SessionQuery,
    report: GatewayReport,
    timeout_s: float,
) -> None:
    position = 0
    while True:
        page = pb.SessionQuery()
        page.CopyFrom(query)
        page.id, page.position = secrets.token_bytes(16), position
        result = await _send_hedged(client, relays, report.gateway.id, page, timeout_s)
        report.sessions += result.sessions
        report.failure = result.failure
        if result.failure or not result.next_position:
            return
        if 0 < position <= result.next_position:
            report.failure = "its pages do not advance"
            return
        position = result.next_position


async def _send_hedged(
    client: AsyncClient,
    relays: Sequence[Relay],
    gateway_id: str,
    query: pb.SessionQuery,
    timeout_s: float,
) -> pb.SessionQueryResult:
    """Send a query through the first relay, and through the others if it is slow."""
    stagger_s = min(HEDGE_DELAY_S, timeout_s / len(relays))
    end_s = time.monotonic() + timeout_s

    async def send(relay: Relay, delay_s: float) -> pb.SessionQueryResult | None:
        await asyncio.sleep(delay_s)
        result = None
        # One attempt of the client uses only part of a long deadline.
        while result is None and (remaining_s := end_s - time.monotonic()) > _ATTEMPT_MIN_S:
            result = await client.query_gateway(relay, gateway_id, query, deadline_s=remaining_s)
        return result

    calls = [asyncio.create_task(send(each, n * stagger_s)) for n, each in enumerate(relays)]
    failure = ""
    try:
        for call in asyncio.as_completed(calls):
            try:
                if (result := await call) is not None:
                    return result
                failure = f"it did not answer within {timeout_s:g} s"
            except MailraftError as error:
                failure = failure or f"no relay could reach it: {error.message}"
        return pb.SessionQueryResult(failure=failure)
    finally:
        await _cancel(calls)


async def _cancel(tasks: Sequence[asyncio.Task[object]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
