"""Finds the gRPC listeners of the gateways, and tracks which of them respond.

Gateways register with the relays of SessionService, which need neither a leader nor the meta group.
The directory asks the relays only while it has calls to forward, and keeps its addresses while no
relay responds.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from typing import Final

from mailraft.common.concurrency import wait_shielded
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.map_refresh import GET_MAP
from mailraft.router.core.methods import get_method
from mailraft.router.core.table import Endpoint
from mailraft.v1 import cluster_pb2, session_pb2
from mailraft.wire import errors

REFRESH_INTERVAL_S: Final = 5.0
LEVEL_REFRESH_INTERVAL_S: Final = 0.25  # This applies while an older gateway may be running.
QUERY_TIMEOUT_S: Final = 2.0
PROBE_TIMEOUT_S: Final = 2.0
# A relay that has run for less time may not have heard from every gateway.
RELAY_WARMUP_MS: Final = 5_000


class GatewayDirectory:
    """The addresses of the listeners. `pool` holds the connections to them."""

    def __init__(self, nodes: AsyncClusterView, pool: ConnectionPool) -> None:
        self._nodes = nodes
        self._pool = pool
        self._addresses: set[str] = set()
        self._failed: set[str] = set()
        self._refreshing: asyncio.Task[None] | None = None
        self._refreshed_s = float("-inf")
        self._complete_s = float("-inf")
        self._gateway_level = 0
        self._level_s = float("-inf")
        self._probes: dict[str, asyncio.Task[errors.MailraftError | None]] = {}

    def list_addresses(self) -> list[str]:
        """Return the known addresses in random order, but with those that have failed last."""
        addresses = list(self._addresses)
        random.shuffle(addresses)
        return sorted(addresses, key=lambda each: each in self._failed)

    def is_empty_since(self, time_s: float) -> bool:
        """Return whether the relays have confirmed after a time that there is no listener."""
        return not self._addresses and self._complete_s >= time_s

    def record_failure(self, address: str) -> None:
        """Make an address the last choice until it responds to a probe."""
        self._failed.add(address)

    def refresh(self, age_max_s: float = REFRESH_INTERVAL_S) -> None:
        """Ask the relays in the background, unless they were asked within `age_max_s` seconds."""
        is_running = self._refreshing is not None and not self._refreshing.done()
        if not is_running and time.monotonic() >= self._refreshed_s + age_max_s:
            self._refreshed_s = time.monotonic()
            self._refreshing = asyncio.create_task(self._query_relays())

    async def has_gateway_below(self, level: int) -> bool:
        """Return whether a gateway is known to run that does not support a feature level."""
        is_recent = time.monotonic() < self._level_s + 2 * REFRESH_INTERVAL_S
        if is_recent and self._gateway_level >= level:
            self.refresh()
            return False
        self.refresh(LEVEL_REFRESH_INTERVAL_S)
        assert self._refreshing is not None
        await asyncio.wait([self._refreshing])
        return 0 < self._gateway_level < level

    async def probe(self, address: str) -> errors.MailraftError | None:
        """Return the error of a trivial call to a listener, which concurrent callers share."""
        return await wait_shielded(self._start_probe(address))

    async def close(self) -> None:
        tasks = [each for each in (self._refreshing, *self._probes.values()) if each is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _query_relays(self) -> None:
        topology = self._nodes.table.topology
        shard = min(topology.shards)
        queries = [self._query_relay(shard, each) for each in topology.get_endpoints(shard)]
        responses = [each for each in await asyncio.gather(*queries) if each is not None]
        addresses = {address for each in responses for address in each.addresses}
        if responses:
            levels = (each.gateway_feature_level for each in responses)
            self._gateway_level = min(filter(None, levels), default=0)
            self._level_s = self._refreshed_s
        is_warm = any(each.uptime_ms >= RELAY_WARMUP_MS for each in responses)
        # Just after the replicas have moved, a silent relay can be the only one that knows them.
        if is_warm and (addresses or len(responses) == len(queries)):
            self._addresses = addresses
            self._complete_s = self._refreshed_s
        self._failed &= self._addresses
        for address in self._failed:
            self._start_probe(address)
        await self._pool.retain(self._addresses)

    async def _query_relay(
        self, shard: int, relay: Endpoint
    ) -> session_pb2.ListGatewayListenersResponse | None:
        request = session_pb2.ListGatewayListenersRequest(shard=shard)
        request.read_options.require_replica = relay.replica_id
        connection = self._nodes.pool.get_connection(relay.address)
        with suppress(errors.MailraftError):
            response = await connection.unary(get_method(request), request, QUERY_TIMEOUT_S, ())
            assert isinstance(response, session_pb2.ListGatewayListenersResponse)
            # Calls need not wait for another relay that hangs.
            self._addresses.update(response.addresses)
            return response
        return None

    def _start_probe(self, address: str) -> asyncio.Task[errors.MailraftError | None]:
        if address not in self._probes:
            self._probes[address] = asyncio.create_task(self._probe(address))
        return self._probes[address]

    async def _probe(self, address: str) -> errors.MailraftError | None:
        request = cluster_pb2.GetClusterMapRequest(known_epoch=self._nodes.table.epoch)
        try:
            await self._pool.get_connection(address).unary(GET_MAP, request, PROBE_TIMEOUT_S, ())
        except errors.MailraftError as error:
            return error
        finally:
            del self._probes[address]
        self._failed.discard(address)
        return None
