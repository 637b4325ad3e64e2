"""What is known of a cluster's nodes: the map, kept new, and who leads if a leader is silent."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from mailraft.router.aio.interrupt import Interrupt
from mailraft.router.aio.pool import Metadata, Node, Pool
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import (
    ASK_TIMEOUT_S,
    REST_FIRST_S,
    REST_MAX_S,
    SILENT_S,
    silence,
)
from mailraft.router.core.methods import METHODS
from mailraft.router.core.table import Place, RoutingTable, WrongClusterError
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.metadata import EPOCH_KEY

# One map fetch answers everybody who noticed that the map is old; then not again for this long.
REFRESH_TIMEOUT_S = 3.0
REFRESH_INTERVAL_S = 0.2
FETCH_TRY_TIMEOUT_S = 1.0
# How many nodes one refresh asks before it gives up until the next.
FETCH_NODES_MAX = 16

_GET_MAP = METHODS["/mailraft.v1.ClusterService/GetClusterMap"]
_GET_CAPABILITIES = METHODS["/mailraft.v1.ClusterService/GetCapabilities"]

Refresh = Callable[[], Awaitable[cluster_pb2.ClusterMap]]
_Leader = tuple[int, str]  # of a shard, and its address


class Nodes:
    """Shared by everything that calls nodes.

    refresh: fetches a newer map; without it any node is asked. zone: whose replicas are near; "":
    none is.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        pool: Pool,
        *,
        refresh: Refresh | None = None,
        zone: str = "",
    ) -> None:
        self.pool = pool
        self.balancer = Balancer(cluster_map, pool.loads, zone=zone)
        self._refresh = refresh or self._ask_nodes
        self._refreshing: asyncio.Task[None] | None = None
        self._refreshed_s = float("-inf")
        # Calls that wait for a leader, with when they began. What looks after them: one timer a
        # leader, or the task that asks its peers.
        self._waiting: dict[_Leader, dict[Interrupt, float]] = {}
        self._watching: dict[_Leader, asyncio.TimerHandle | asyncio.Task[None]] = {}
        self.closed = False

    @property
    def table(self) -> RoutingTable:
        return self.balancer.table

    def node(self, place: Place, *, streams: bool = False) -> Node:
        return self.pool.node(place.address, streams=streams)

    def metadata(self) -> Metadata:
        """What goes along with every call."""
        epoch = self.table.epoch
        return ((EPOCH_KEY, str(epoch)),) if epoch else ()

    async def close(self) -> None:
        """End every connection, and with them the calls."""
        self.closed = True
        ending = [each for each in self._watching.values() if isinstance(each, asyncio.Task)]
        if self._refreshing is not None:
            ending.append(self._refreshing)
        for each in (*self._watching.values(), *ending):
            each.cancel()
        if ending:
            await asyncio.wait(ending)
        await self.pool.close()

    # ---- the cluster map -------------------------------------------------------------------------

    async def refresh(self, timeout_s: float = REFRESH_TIMEOUT_S) -> None:
        """Have a newer map if there is one. Never raises: calls go on with the old one."""
        self._begin_refresh()
        if self._refreshing is not None:
            await asyncio.wait((self._refreshing,), timeout=timeout_s)

    def saw_epoch(self, epoch: int) -> None:
        """A reply names the epoch of its server's map: fetch it beside the work if it is newer."""
        if epoch > self.table.epoch:
            self._begin_refresh()

    async def install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Take a map if it is newer, and its leader hints. Raises WrongClusterError, ValueError."""
        addresses = self.balancer.install(cluster_map)
        if addresses is not None:
            await self.pool.keep(addresses)

    def _begin_refresh(self) -> None:
        now_s = self.balancer.now()
        if self._refreshing is None and now_s - self._refreshed_s >= REFRESH_INTERVAL_S:
            self._refreshed_s = now_s
            self._refreshing = asyncio.get_running_loop().create_task(self._fetch())

    async def _fetch(self) -> None:
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                cluster_map = await self._refresh()
            await self.install(cluster_map)
        except (errors.MailraftError, WrongClusterError, TimeoutError, OSError, ValueError):
            return  # the next STALE_ROUTE asks again
        finally:
            self._refreshing = None

    async def _ask_nodes(self) -> cluster_pb2.ClusterMap:
        addresses = [place.address for place in self.table.topology.cluster_places]
        addresses.sort(key=self.balancer.loads.suspect)
        return await fetch_map(self.pool, addresses, known_epoch=self.table.epoch)

    # ---- silent leaders --------------------------------------------------------------------------

    def led_by(self, address: str, shard: int, patience_s: float) -> Interrupt:
        """Around the wait for a leader's answer: NoAnswerError once it is silent and another node
        leads. patience_s: what is left of SILENT_S.
        """
        leader = shard, address
        watching = self._watching.get(leader)
        if watching is None:
            self._waiting[leader] = {}
            self._watch(leader, patience_s)
        elif patience_s < REST_FIRST_S and not isinstance(watching, asyncio.Task):
            watching.cancel()  # it may be set for a call that began later
            self._watch(leader, patience_s)
        return Interrupt(self._waiting[leader], self.balancer.now() + patience_s - SILENT_S)

    def _watch(self, leader: _Leader, after_s: float) -> None:
        self._watching[leader] = asyncio.get_running_loop().call_later(after_s, self._look, leader)

    def _look(self, leader: _Leader) -> None:
        """Has a call waited for so long that the peers of its leader are to be asked?"""
        oldest_s = min(self._waiting[leader].values(), default=None)
        if oldest_s is None or self.closed:
            del self._waiting[leader], self._watching[leader]
            return
        left_s = oldest_s + SILENT_S - self.balancer.now()
        if left_s > 0:
            self._watch(leader, left_s)
        else:
            asking = asyncio.get_running_loop().create_task(self._ask_who_leads(leader))
            self._watching[leader] = asking

    async def _ask_who_leads(self, leader: _Leader) -> None:
        """Until another node leads, or nobody waits any more."""
        waiting, rest_s = self._waiting[leader], REST_FIRST_S
        while waiting:
            await asyncio.gather(*map(self._ask_map, self.table.peers(*leader)))
            if self.table.replaced(*leader):
                # Those that began later may be answered yet, if only with NOT_LEADER.
                late_s = self.balancer.now() - SILENT_S
                for call, began_s in waiting.items():
                    if began_s <= late_s:
                        self.balancer.loads.lost(leader[1])
                        call.end(silence(leader[1]))
                break
            await asyncio.sleep(rest_s)
            rest_s = min(2 * rest_s, REST_MAX_S)
        self._watch(leader, REST_FIRST_S)

    async def _ask_map(self, address: str) -> None:
        request = cluster_pb2.GetClusterMapRequest(known_epoch=self.table.epoch)
        try:
            response = await self.pool.node(address).unary(_GET_MAP, request, ASK_TIMEOUT_S, ())
            assert isinstance(response, cluster_pb2.GetClusterMapResponse)
            await self.install(response.map)
        except (errors.MailraftError, WrongClusterError, ValueError):
            return  # another may know


async def fetch_map(
    pool: Pool, addresses: Sequence[str], *, known_epoch: int = 0
) -> cluster_pb2.ClusterMap:
    """The cluster map of the first server, node or router, that has a newer one than is known; of
    one that has not, if none has: it may be cut off from the others. Or UnavailableError.
    """
    newest: cluster_pb2.ClusterMap | None = None
    failed: errors.MailraftError = errors.UnavailableError("no address to ask for the cluster map")
    request = cluster_pb2.GetClusterMapRequest(known_epoch=known_epoch)
    for address in addresses[:FETCH_NODES_MAX]:
        try:
            response = await pool.node(address).unary(_GET_MAP, request, FETCH_TRY_TIMEOUT_S, ())
        except errors.MailraftError as error:
            failed = error
            continue
        assert isinstance(response, cluster_pb2.GetClusterMapResponse)
        if response.map.epoch > known_epoch:
            return response.map
        newest = newest or response.map
    if newest is not None:
        return newest
    raise errors.UnavailableError(f"no server answers with the cluster map: {failed.message}")


async def fetch_capabilities(
    pool: Pool, addresses: Sequence[str]
) -> cluster_pb2.GetCapabilitiesResponse:
    """Of the first server that answers; nothing, if it will not say. Or UnavailableError."""
    failed: errors.MailraftError = errors.UnavailableError("no address to ask")
    for address in addresses[:FETCH_NODES_MAX]:
        request = cluster_pb2.GetCapabilitiesRequest()
        try:
            node = pool.node(address)
            response = await node.unary(_GET_CAPABILITIES, request, FETCH_TRY_TIMEOUT_S, ())
        except errors.UnavailableError as error:
            failed = error
        except errors.MailraftError:
            return cluster_pb2.GetCapabilitiesResponse()
        else:
            assert isinstance(response, cluster_pb2.GetCapabilitiesResponse)
            return response
    raise errors.UnavailableError(f"no server answers: {failed.message}")
