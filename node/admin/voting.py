"""Reports whether a node can take part in quorums: the state of its links and of its disk.

Every node sends heartbeats to every peer, also while it leads nothing and no mail arrives. An
acknowledgement has crossed the link in both directions, so one end can judge the link even if the
other end runs an earlier release. Calls between nodes use other connections than the heartbeats, so
the check before a node is stopped tests those too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import grpc
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.internal.v1 import control_pb2, inspect_service_pb2, inspect_service_pb2_grpc
from mailraft.node.admin.disk_probe import DiskProbe
from mailraft.node.common.interfaces import ClusterView, GroupId, Peer
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire import errors
from mailraft.wire.channels import ChannelCache

# A link is down if an acknowledgement is overdue by this time. A reconnection takes far less.
LINK_GRACE_S = 4.0
DISK_HUNG_S = 5.0
# A peer or a disk that is slower than this cannot keep a leader elected.
VERIFY_TIMEOUT_S = 1.0
PING_TIMEOUT_S = 1.5  # Unlike a heartbeat, a call may first have to connect.
_VERIFY_POLL_S = 0.02


class VotingMonitor(Collector):
    """The source of a node's VotingReport, and of the metrics with the same facts."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        disk: DiskProbe,
        is_revoked: Callable[[int], bool],
        channels: ChannelCache,
    ) -> None:
        self._channels = channels
        self._is_revoked = is_revoked
        self._view = view
        self._runtime = runtime
        self._host = runtime.host
        self._disk = disk
        self._started_s = now_s()

    def report(self) -> control_pb2.VotingReport:
        """Return the state that the regular heartbeats and disk writes have shown."""
        if (duration_s := self._disk.take_duration_s()) is not None:
            self._runtime.record_disk_probe(duration_s)
        self._disk.start_if_due()
        since_s = now_s() - self._host.idle_heartbeat_s - LINK_GRACE_S
        return self._build_report(since_s, DISK_HUNG_S)

    async def verify(self) -> control_pb2.VotingReport:
        """Test the links and the disk now, so that a fault which has just begun is reported."""
        report, unreachable = await asyncio.gather(
            self._test_heartbeats_and_disk(), self._find_unreachable()
        )
        for link in report.links:
            if link.node_id in unreachable:
                link.up = False
        return report

    async def _find_unreachable(self) -> set[int]:
        peers = [each for each in self._view.peers() if each.node != self._view.node]
        results = await asyncio.gather(*map(self._ping, peers))
        return {peer.node for peer, responds in zip(peers, results, strict=True) if not responds}

    async def _ping(self, peer: Peer) -> bool:
        channel = self._channels.connect(peer.address, peer.node)
        stub = inspect_service_pb2_grpc.InspectServiceStub(channel)
        request = inspect_service_pb2.PingRequest()
        try:
            # The channel may be pausing between two attempts to reach a peer that has restarted.
            await stub.Ping(request, timeout=PING_TIMEOUT_S, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            # A node that is overloaded has responded nevertheless, and gives a reason.
            return bool(errors.from_rpc_error(error).reason)
        return True

    async def _test_heartbeats_and_disk(self) -> control_pb2.VotingReport:
        self._disk.start()
        self._host.expedite_heartbeats()
        since_s = now_s()
        while now_s() - since_s < VERIFY_TIMEOUT_S:
            if not self._disk.is_running and all(each.up for each in self._list_links(since_s)):
                break
            await asyncio.sleep(_VERIFY_POLL_S)
        return self._build_report(since_s, VERIFY_TIMEOUT_S)

    def is_silent(self, peer: int) -> bool:
        """Return whether an acknowledgement is overdue, even if the link still counts as up."""
        since_s = now_s() - self._host.idle_heartbeat_s - VERIFY_TIMEOUT_S
        return max(self._host.get_acknowledged_s(peer), self._started_s) < since_s

    def list_rejoining(self) -> list[GroupId]:
        """Return the groups whose local voter may have lost its disk, and does not vote yet."""
        rejoining = []
        for group, replica in self._runtime.replicas.items():
            position = self._host.position(group, replica.applied_index)
            if position is not None and position.rejoining and position.replica in position.voters:
                rejoining.append(group)
        return rejoining

    def collect(self) -> Iterator[Metric]:
        report = self.report()
        links = GaugeMetricFamily(
            "mailraft_peer_link_up",
            "1 while the peer named by the node label acknowledges the heartbeats of this node.",
            labels=["node"],
        )
        for link in report.links:
            links.add_metric([str(link.node_id)], int(link.up))
        yield links
        count = len(self._runtime.replicas if report.disk_problem else self.list_rejoining())
        yield GaugeMetricFamily(
            "mailraft_replicas_not_voting",
            "Replicas on this node that cannot vote, because they are rejoining or the disk hangs.",
            count,
        )

    def _build_report(self, since_s: float, disk_timeout_s: float) -> control_pb2.VotingReport:
        links = self._list_links(since_s)
        if self._host.is_disk_hung:
            # This node sends no heartbeats now, so a missing acknowledgement proves nothing.
            links = [each for each in links if each.up]
        report = control_pb2.VotingReport(links=links, shutting_down=self._host.is_shutting_down)
        if max(self._disk.running_s, self._runtime.current_flush_s) >= disk_timeout_s:
            report.disk_problem = "a sync does not finish"
        else:
            report.disk_problem = self._disk.error
        return report

    def _list_links(self, since_s: float) -> list[control_pb2.LinkReport]:
        links = []
        for peer in self._view.peers():
            if peer.node == self._view.node:
                continue
            acknowledged_s = self._host.get_acknowledged_s(peer.node)
            silent_s = now_s() - max(acknowledged_s, self._started_s)
            links.append(
                control_pb2.LinkReport(
                    node_id=peer.node,
                    up=acknowledged_s >= since_s,
                    silent_ms=int(silent_s * 1000),
                    round_trip_us=int(self._host.get_round_trip_s(peer.node) * 1_000_000),
                    certificate_revoked=self._is_revoked(peer.node),
                )
            )
        return links
