"""The asyncio driver for refreshing the cluster map and probing unresponsive nodes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from google.protobuf.message import Message

from mailraft.router.aio.interrupt import InterruptibleWait
from mailraft.router.aio.pool import ConnectionPool, Metadata
from mailraft.router.core import node_probe
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import LEADER_SILENT_S
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S, PROBE_TIMEOUT_S, LeaderProbe
from mailraft.router.core.map_refresh import (
    FETCH_ATTEMPT_TIMEOUT_S,
    GET_MAP,
    REFRESH_TIMEOUT_S,
    MapRefresh,
    ServerQuery,
)
from mailraft.router.core.silence_probe import SilenceProbe
from mailraft.router.core.table import WrongClusterError
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.metadata import EPOCH_KEY

Refresh = Callable[[], Awaitable[cluster_pb2.ClusterMap]]
# This is the shard that a node must lead, or None if any replica would do, and the node's address.
_MonitorKey = tuple[int | None, str]


class AsyncClusterView:
    """The cluster map, load balancer and connections that all calls of one dispatcher share.

    `refresh` fetches a newer map; by default, the nodes and then the `seeds` are queried. Reads
    prefer the replicas in `zone`, unless it is empty.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        pool: ConnectionPool,
        *,
        refresh: Refresh | None = None,
        zone: str = "",
        seeds: Sequence[str] = (),
    ) -> None:
        self.pool = pool
        self.balancer = Balancer(cluster_map, pool.loads, zone=zone)
        self.table = self.balancer.table
        pool.get_callee = self.table.get_callee
        self._refresh = refresh or (lambda: run_query(pool, self._policy.make_query()))
        self._refreshing: asyncio.Task[None] | None = None
        self._policy: MapRefresh = MapRefresh(self.balancer, seeds)
        self._table_changed = asyncio.Event()
        self.table.on_change = self._notify_table_changed
        # For each node, _waiting holds the calls that wait for it, with their start times.
        # _monitors holds the timer that checks these calls, or the task that probes the node.
        self._waiting: dict[_MonitorKey, dict[InterruptibleWait, float]] = {}
        self._monitors: dict[_MonitorKey, asyncio.TimerHandle | asyncio.Task[None]] = {}
        self.closed = False
        self.may_tunnel_batches = True

    def make_metadata(self) -> Metadata:
        """Return the gRPC metadata for every call to a node, which is the epoch of the cluster
        map.
        """
        epoch = self.table.epoch
        return ((EPOCH_KEY, str(epoch)),) if epoch else ()

    async def close(self) -> None:
        """Close all connections, which also ends the calls that use them."""
        self.closed = True
        tasks = [each for each in self._monitors.values() if isinstance(each, asyncio.Task)]
        if self._refreshing is not None:
            tasks.append(self._refreshing)
        for each in (*self._monitors.values(), *tasks):
            each.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self.pool.close()

    async def reaches_node(self, targets: Sequence[str], timeout_s: float) -> bool:
        """Return whether a node responds at its address in the map that the targets have sent."""
        probe = node_probe.NodeProbe(self.table.topology, targets)
        if not probe.is_needed:
            return True

        async def ask(address: str) -> bool:
            node = self.pool.get_connection(address)
            try:
                response = await node.unary(GET_MAP, probe.request, timeout_s, ())
            except errors.MailraftError:
                return False
            return probe.is_from_node(response)

        tasks = [asyncio.create_task(ask(address)) for address in probe.addresses]
        try:
            pending = set(tasks)
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if any(task.result() for task in done):
                    return True
            return False
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    # ---- the cluster map -------------------------------------------------------------------------

    async def refresh(self, timeout_s: float = REFRESH_TIMEOUT_S) -> None:
        """Install a newer cluster map if one arrives within `timeout_s`. Failures are ignored."""
        self._start_refresh()
        if self._refreshing is not None:
            await asyncio.wait((self._refreshing,), timeout=timeout_s)

    async def require_feature_level(self, needed: int) -> None:
        """Raise FeatureNotEnabledError if the level is not enabled, even after a refresh."""
        if self.table.topology.feature_level < needed:
            await self.refresh()  # The upgrade may have been finalized a moment ago.
        enabled = self.table.topology.feature_level or feature_levels.FIRST
        feature_levels.require(needed, enabled)

    def observe_epoch(self, epoch: int) -> None:
        """Start a background refresh if a response reports a newer epoch than that of the local
        map.
        """
        if epoch > self.table.topology.epoch:
            self._start_refresh()

    async def install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Install a cluster map if it is newer, and its leader hints in any case.

        Raises WrongClusterError for a map of another cluster, unless the last refresh has found it
        to be the successor of the known one, and ValueError for an invalid map.
        """
        is_successor = self._policy.is_successor(cluster_map)
        addresses = self.balancer.install(cluster_map, is_successor=is_successor)
        if addresses is not None:
            await self.pool.retain(addresses)

    async def wait_for_change(self, version: int, timeout_s: float) -> None:
        """Wait until the routing table is newer than `version`, for at most `timeout_s` seconds."""
        if version == self.table.version:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._table_changed.wait()

    def _notify_table_changed(self) -> None:
        self._table_changed.set()
        self._table_changed = asyncio.Event()

    def _start_refresh(self) -> None:
        if self._refreshing is None and self._policy.try_start():
            self._refreshing = asyncio.get_running_loop().create_task(self._fetch())

    async def _fetch(self) -> None:
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                cluster_map = await self._refresh()
            await self.install(cluster_map)
        except errors.MailraftError, WrongClusterError, TimeoutError, OSError, ValueError:
            return  # The next STALE_ROUTE error starts another refresh.
        finally:
            self._refreshing = None

    # ---- silent nodes ----------------------------------------------------------------------------

    def monitor_leader(self, address: str, shard: int, slow_after_s: float) -> InterruptibleWait:
        """Return a context for awaiting a leader's response, which ends if that leader is replaced.

        After `slow_after_s` seconds without a response, the other voters are probed. If they name
        another leader, the waiting task raises AttemptTimeoutError.
        """
        return self._monitor((shard, address), slow_after_s)

    def monitor_node(self, address: str) -> InterruptibleWait:
        """Return a context for awaiting a long read, which raises SilentNodeError if its node stops
        responding while other nodes respond.
        """
        return self._monitor((None, address), LEADER_SILENT_S)

    def _monitor(self, key: _MonitorKey, slow_after_s: float) -> InterruptibleWait:
        monitor = self._monitors.get(key)
        if monitor is None:
            self._waiting[key] = {}
            self._schedule_check(key, slow_after_s)
        elif slow_after_s < PROBE_PAUSE_FIRST_S and not isinstance(monitor, asyncio.Task):
            monitor.cancel()  # The timer may have been set for a call that started later.
            self._schedule_check(key, slow_after_s)
        return InterruptibleWait(
            self._waiting[key], self.balancer.now() + slow_after_s - LEADER_SILENT_S
        )

    def _schedule_check(self, key: _MonitorKey, after_s: float) -> None:
        self._monitors[key] = asyncio.get_running_loop().call_later(after_s, self._check_calls, key)

    def _check_calls(self, key: _MonitorKey) -> None:
        """Start probing if a call has waited too long for a node; otherwise reset the timer."""
        oldest_s = min(self._waiting[key].values(), default=None)
        if oldest_s is None or self.closed:
            del self._waiting[key], self._monitors[key]
            return
        remaining_s = oldest_s + LEADER_SILENT_S - self.balancer.now()
        if remaining_s > 0:
            self._schedule_check(key, remaining_s)
            return
        shard, address = key
        probing = self._probe_node(address) if shard is None else self._probe_leader(shard, address)
        self._monitors[key] = asyncio.get_running_loop().create_task(probing)

    async def _probe_node(self, address: str) -> None:
        """Probe a node while reads wait long for it, and interrupt them if it is silent."""
        waiting = self._waiting[None, address]
        probe = SilenceProbe(self.balancer, address)

        async def ping(target: str) -> None:
            # The connection records a response of any kind, which is all that the probe needs.
            with suppress(errors.MailraftError):
                connection = self.pool.get_connection(target)
                await connection.unary(GET_MAP, probe.request, probe.timeout_s, ())

        while min(waiting.values(), default=math.inf) + LEADER_SILENT_S <= self.balancer.now():
            probe.start_round()
            await ping(address)
            await asyncio.gather(*map(ping, probe.choose_others()))
            pause_s = probe.finish_round()
            for call, started_s in waiting.items():
                if probe.should_abandon(started_s):
                    call.interrupt(probe.abandon_attempt())
            await asyncio.sleep(pause_s)
        self._schedule_check((None, address), 0)

    async def _probe_leader(self, shard: int, address: str) -> None:
        """Query the other voters until another node leads the shard or no call waits any more."""
        waiting = self._waiting[shard, address]
        probe = LeaderProbe(self.balancer, shard, address)
        while waiting:
            peers, request = probe.start_round()
            await asyncio.gather(*(self._query_peer(peer, request) for peer in peers))
            pause_s = probe.finish_round()
            if probe.is_replaced:
                # Calls that started later may still get a response, even if it is NOT_LEADER.
                cutoff_s = self.balancer.now() - LEADER_SILENT_S
                for call, started_s in waiting.items():
                    if started_s <= cutoff_s:
                        call.interrupt(probe.abandon_attempt())
                break
            await asyncio.sleep(pause_s)
        self._schedule_check((shard, address), PROBE_PAUSE_FIRST_S)

    async def _query_peer(self, address: str, request: Message) -> None:
        # If this voter fails, another voter may still know the new leader.
        with suppress(errors.MailraftError, WrongClusterError, ValueError):
            response = await self.pool.get_connection(address).unary(
                GET_MAP, request, PROBE_TIMEOUT_S, ()
            )
            assert isinstance(response, cluster_pb2.GetClusterMapResponse)
            await self.install(response.map)


async def run_query[Result](pool: ConnectionPool, query: ServerQuery[Result]) -> Result:
    """Send a query to one server after another and return its result, or raise UnavailableError."""
    for address in query.addresses:
        outcome: Message | errors.MailraftError
        try:
            node = pool.get_connection(address)
            # A router that has taken over the address of a node knows where that node is now.
            outcome = await node.unary(
                query.method, query.request, FETCH_ATTEMPT_TIMEOUT_S, (), names_callee=False
            )
        except errors.MailraftError as error:
            outcome = error
        if query.record(outcome):
            break
    return query.result()
