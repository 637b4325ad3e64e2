"""The outgoing streams to all other nodes, as one link per peer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from prometheus_client import Gauge

from mailraft.common.process_tasks import start_task
from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ClusterView, Peer
from mailraft.node.consensus.messages import Event
from mailraft.node.engine.disk_space import DiskSpace
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.peers.link import PeerLink
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.server.revocation import RevocationList


class PeerStreams:
    """The outgoing streams to all peers of a node, through which the runtime sends frames."""

    def __init__(
        self,
        view: ClusterView,
        credentials: AnyCredentials,
        submit: Callable[[Event], None],
        clocks: PeerClocks,
        space: DiskSpace,
        transport_metric: Gauge,
        *,
        get_allowance_s: Callable[[], float],
        revoked: RevocationList,
    ) -> None:
        self._revoked = revoked
        self._get_allowance_s = get_allowance_s
        self._view, self._credentials, self._submit = view, credentials, submit
        self._clocks, self._space, self._metric = clocks, space, transport_metric
        self._links: dict[int, PeerLink] = {}
        self._tasks: dict[Peer, asyncio.Task[None]] = {}

    def refresh(self) -> None:
        """Open streams to the peers in the current cluster map, and close those to any other
        node.
        """
        peers = {peer for peer in self._view.peers() if peer.node != self._view.node}
        old = {peer for peer in self._tasks if self._links[peer.node].is_open_to_old_peer}
        for removed in (self._tasks.keys() - peers) | old:
            self._tasks.pop(removed).cancel()
            self._links.pop(removed.node).remove_metric()
        for peer in sorted(peers - self._tasks.keys(), key=lambda each: each.node):
            link = PeerLink(
                peer,
                self._view,
                self._credentials,
                self._submit,
                self._metric,
                self._get_allowance_s,
                self._revoked,
            )
            self._links[peer.node] = link
            self._tasks[peer] = start_task(link.declare_task())

    def send(self, peer: int, frame: raft_pb2.ExchangeRequest) -> None:
        link = self._links.get(peer)
        if link is not None:
            if frame.HasField("heartbeat"):
                frame.heartbeat.wall_ms = self._clocks.wall_ms()
                frame.heartbeat.agreed_ms = self._clocks.agreed_ms()
                frame.heartbeat.disk_full = self._space.full
                frame.heartbeat.map_epoch = self._view.epoch
            link.send(frame)

    def is_revoked(self, peer: int) -> bool:
        """Return whether this node refuses a peer because its certificate is revoked."""
        link = self._links.get(peer)
        return link is not None and link.is_peer_revoked

    def reconnect_now(self, peer: int) -> None:
        """Reconnect to a peer immediately, because it is known to be up again."""
        link = self._links.get(peer)
        if link is not None:
            link.reconnect_now()

    async def stop(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
