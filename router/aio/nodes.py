"""The asyncio driver for refreshing the cluster map and probing unresponsive leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from google.protobuf.message import Message

from mailraft.router.aio.interrupt import Interrupt
from mailraft.router.aio.pool import Metadata, Pool
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import SILENT_S
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S, PROBE_TIMEOUT_S, LeaderProbe
from mailraft.router.core.map_refresh import (
    FETCH_ATTEMPT_TIMEOUT_S,
    GET_MAP,
    REFRESH_TIMEOUT_S,
    MapRefresh,
    ServerQuery,
)
from mailraft.router.core.table import WrongClusterError
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.metadata import EPOCH_KEY

Result = TypeVar("Result")
Refresh = Callable[[], Awaitable[cluster_pb2.ClusterMap]]
_Leader = tuple[int, str]  # This is a shard and the address of its leader.


class Nodes:
    """The cluster map, load balancer and connections that all calls of one dispatcher share.

    `refresh` fetches a newer map; by default, the nodes and then the `seeds` are queried. Reads
    prefer the replicas in `zone`, unless it is empty.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        pool: Pool,
        *,
        refresh: Refresh | None = None,
        zone: str = "",
        seeds: Sequence[str] = (),
    ) -> None:
        self.pool = pool
        self.balancer = Balancer(cluster_map, pool.loads, zone=zone)
        self.table = self.balancer.table
        self._refresh = refresh or (lambda: run_query(pool, self._policy.make_query()))
        self._refreshing: asyncio.Task[None] | None = None
        self._policy = MapRefresh(self.balancer, seeds)
        self._table_changed = asyncio.Event()
        self.table.on_change = self._notify_table_changed
        # For each leader, _waiting holds the calls that wait for it, with their start times.
        # _monitors holds the timer that checks these calls, or the task that probes the leader.
        self._waiting: dict[_Leader, dict[Interrupt, float]] = {}
        self._watching: dict[_Leader, asyncio.TimerHandle | asyncio.Task[None]] = {}
        self.closed = False

    def metadata(self) -> Metadata:
        """Return the gRPC metadata for every call to a node, which is the epoch of the cluster
        map.
        """
        epoch = self.table.epoch
        return ((EPOCH_KEY, str(epoch)),) if epoch else ()

    async def close(self) -> None:
        """Close all connections, which also ends the calls that use them."""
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
        """Install a newer cluster map if one arrives within `timeout_s`. Failures are ignored."""
        self._begin_refresh()
        if self._refreshing is not None:
            await asyncio.wait((self._refreshing,), timeout=timeout_s)

    def saw_epoch(self, epoch: int) -> None:
        """Start a background refresh if a response reports a newer epoch than that of the local
        map.
        """
        if epoch > self.table.topology.epoch:
            self._begin_refresh()

    async def install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Install a cluster map if it is newer, and its leader hints in any case.

        Raises WrongClusterError for a map of another cluster, and ValueError for an invalid map.
        """
        addresses = self.balancer.install(cluster_map)
        if addresses is not None:
            await self.pool.keep(addresses)

    async def wait_for_change(self, version: int, timeout_s: float) -> None:
        """Wait until the routing table is newer than `version`, for at most `timeout_s` seconds."""
        if version == self.table.version:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._table_changed.wait()

    def _notify_table_changed(self) -> None:
        self._table_changed.set()
        self._table_changed = asyncio.Event()

    def _begin_refresh(self) -> None:
        if self._refreshing is None and self._policy.try_start():
            self._refreshing = asyncio.get_running_loop().create_task(self._fetch())

    async def _fetch(self) -> None:
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                cluster_map = await self._refresh()
            await self.install(cluster_map)
        except (errors.MailraftError, WrongClusterError, TimeoutError, OSError, ValueError):
            return  # The next STALE_ROUTE error starts another refresh.
        finally:
            self._refreshing = None

    # ---- silent leaders --------------------------------------------------------------------------

    def led_by(self, address: str, shard: int, patience_s: float) -> Interrupt:
        """Return a context for awaiting a leader's response, which ends if that leader is replaced.

        After `slow_after_s` seconds without a response, the other voters are probed. If they name
        another leader, the waiting task raises NoAnswerError.
        """
        leader = shard, address
        watching = self._watching.get(leader)
        if watching is None:
            self._waiting[leader] = {}
            self._watch(leader, patience_s)
        elif patience_s < PROBE_PAUSE_FIRST_S and not isinstance(watching, asyncio.Task):
            watching.cancel()  # The timer may have been set for a call that started later.
            self._watch(leader, patience_s)
        return Interrupt(self._waiting[leader], self.balancer.now() + patience_s - SILENT_S)

    def _watch(self, leader: _Leader, after_s: float) -> None:
        self._watching[leader] = asyncio.get_running_loop().call_later(after_s, self._look, leader)

    def _look(self, leader: _Leader) -> None:
        """Start probing a leader if a call has waited too long for it; otherwise reset the
        timer.
        """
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
        """Query the other voters until another node leads the shard or no call waits any more."""
        waiting, probe = self._waiting[leader], LeaderProbe(self.balancer, *leader)
        while waiting:
            peers, request = probe.start_round()
            await asyncio.gather(*(self._query_peer(peer, request) for peer in peers))
            pause_s = probe.finish_round()
            if probe.is_replaced:
                # Calls that started later may still get a response, even if it is NOT_LEADER.
                late_s = self.balancer.now() - SILENT_S
                for call, began_s in waiting.items():
                    if began_s <= late_s:
                        call.end(probe.abandon_attempt())
                break
            await asyncio.sleep(pause_s)
        self._watch(leader, PROBE_PAUSE_FIRST_S)

    async def _query_peer(self, address: str, request: Message) -> None:
        # If this voter fails, another voter may still know the new leader.
        with suppress(errors.MailraftError, WrongClusterError, ValueError):
            response = await self.pool.node(address).unary(GET_MAP, request, PROBE_TIMEOUT_S, ())
            assert isinstance(response, cluster_pb2.GetClusterMapResponse)
            await self.install(response.map)


async def run_query(pool: Pool, query: ServerQuery[Result]) -> Result:
    """Send a query to one server after another and return its result, or raise UnavailableError."""
    for address in query.addresses:
        outcome: Message | errors.MailraftError
        try:
            node = pool.node(address)
            outcome = await node.unary(query.method, query.request, FETCH_ATTEMPT_TIMEOUT_S, ())
        except errors.MailraftError as error:
            outcome = error
        if query.record(outcome):
            break
    return query.result()
