"""Compares the state of this node's replicas with that of their peers every few seconds.

Each node queries its peers and decides independently. A replica that differs from a majority of its
group's voters quarantines itself, just like one with a corrupt log. Every node reports its findings
in its log, metrics and status. If no majority agrees, for example because only two replicas can be
compared, no replica is quarantined: the correct state is unknown, and the shard would lose its
quorum.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

import grpc

from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, GroupId, Peer, ReplicaId, node_of
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.peers.agreement import Digests, compare
from mailraft.node.runtime.hosting import Hosting
from mailraft.node.runtime.loop import Runtime
from mailraft.wire.channels import Channels

log = logging.getLogger(__name__)

COMPARE_S = 2.0
ASK_S_MAX = 1.0
# The limit on groups per request. Each adds about a kilobyte to the response.
GROUPS_MAX = 256

_Answers = dict[GroupId, dict[ReplicaId, Digests]]


class DigestExchange:
    """Exchanges state digests with the peers to detect divergence, until `run` is cancelled."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        hosting: Hosting,
        channels: Channels,
        metrics: NodeMetrics,
    ) -> None:
        self._view, self._hosting, self._channels, self._metrics = view, hosting, channels, metrics
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self._differing: dict[GroupId, frozenset[ReplicaId]] = {}
        self._serving: dict[GroupId, frozenset[ReplicaId]] = {}
        # The groups without a local replica whose health a caller wants to know.
        self._elsewhere: set[GroupId] = set()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(COMPARE_S)
            await self.turn()

    def digests(self, group: GroupId) -> Digests:
        """Return the local replica's recent digests, in ascending order of applied index."""
        return [(each.index, each.digest) for each in self._store.digests(group)]

    def differing(self, group: GroupId) -> frozenset[ReplicaId]:
        """Return the replicas of a group that were found to differ and have not agreed since."""
        return self._differing.get(group, frozenset())

    def others_serving(self, group: GroupId) -> frozenset[ReplicaId]:
        """Return a group's remote replicas that were serving at the last query and do not
        differ.
        """
        return self._serving.get(group, frozenset()) - self.differing(group)

    def is_served(self, group: GroupId) -> bool:
        """Return whether a majority of a group's voters were serving on other nodes when last
        queried.

        The voters are those in the cluster map. For a group without a local replica, the first call
        only registers the group, and the result is False until the next round has queried it.
        """
        if group not in self._replicas:
            self._elsewhere.add(group)
        members = self._view.members(group)
        if members is None:
            return False
        serving = self.others_serving(group) & set(members.voters)
        return len(serving) > len(members.voters) // 2

    def answer(
        self, request: peer_service_pb2.GetDigestsRequest
    ) -> peer_service_pb2.GetDigestsResponse:
        response = peer_service_pb2.GetDigestsResponse()
        for group in request.groups[:GROUPS_MAX]:
            replica = self._replicas.get(group)
            aside = self._store.is_set_aside(group) if replica is not None else False
            if replica is None or (replica.stopped and not aside) or self._store.is_lost(group):
                continue
            answer = response.replicas.add(group=group, replica=replica.replica, diverged=aside)
            if not answer.diverged:
                for index, digest in self.digests(group):
                    answer.digests.add(index=index, digest=digest)
        return response

    # ---- comparing -------------------------------------------------------------------------------

    async def turn(self) -> None:
        """Query all peers, compare the digests, and quarantine local replicas that have
        diverged.
        """
        answers: _Answers = {}
        aside: dict[GroupId, set[ReplicaId]] = {}
        peers = [peer for peer in self._view.peers() if peer.node != self._view.node]
        asked: dict[int, list[GroupId]] = {peer.node: [] for peer in peers}
        for group in sorted({*self._replicas, *self._elsewhere}):
            for node in {node_of(member) for member in self._members(group)} & set(asked):
                asked[node].append(group)
        for replicas in await asyncio.gather(
            *(self._ask(peer, asked[peer.node]) for peer in peers)
        ):
            for each in replicas:
                if each.diverged:
                    aside.setdefault(each.group, set()).add(each.replica)
                else:
                    digests = [(mark.index, mark.digest) for mark in each.digests]
                    answers.setdefault(each.group, {})[each.replica] = digests
        for group in {*self._replicas, *self._elsewhere}:
            self._serving[group] = frozenset(answers.get(group, {}))
            await self._judge(group, answers.get(group, {}), aside.get(group, set()))

    async def _ask(
        self, peer: Peer, groups: Sequence[GroupId]
    ) -> list[peer_service_pb2.ReplicaDigests]:
        found: list[peer_service_pb2.ReplicaDigests] = []
        stub = peer_service_pb2_grpc.PeerServiceStub(self._channels.to(peer.address))
        for at in range(0, len(groups), GROUPS_MAX):
            request = peer_service_pb2.GetDigestsRequest(
                cluster_id=self._view.cluster_id,
                from_node=self._view.node,
                to_node=peer.node,
                groups=groups[at : at + GROUPS_MAX],
            )
            try:
                found += (await stub.GetDigests(request, timeout=ASK_S_MAX)).replicas
            except grpc.aio.AioRpcError:
                # The peer is down or runs an earlier release. The next round queries it again.
                break
        return found

    def _members(self, group: GroupId) -> frozenset[ReplicaId]:
        # Both sources are needed: consensus has forgotten a quarantined replica, and it knows only
        # the former members of a replica that was moved away.
        known = (self._host.configuration(group), self._view.members(group))
        return frozenset(
            member for each in known if each for member in (*each.voters, *each.learners)
        )

    async def _judge(
        self, group: GroupId, digests: dict[ReplicaId, Digests], aside: set[ReplicaId]
    ) -> None:
        configuration = self._host.configuration(group)
        own = self._replicas.get(group)
        if own is None or configuration is None:
            return  # The replica was moved away in the meantime, or has stopped.
        # Read the local digests after the responses, so that they can include the peers' newest
        # index.
        digests[own.replica] = self.digests(group)
        leader = own.leadership.leader
        verdict = compare(digests, voters=configuration.voters, leader=leader)
        before = self.differing(group) & self._members(group)
        differing = frozenset(aside)
        if verdict is None:
            differing |= before - {own.replica}
        else:
            differing |= verdict.differing | before - verdict.agreeing
            self._metrics.compared_index.labels(group).set(verdict.index)
        for replica in sorted(differing - before):
            log.error(
                "the state of replica %#x (node %d) of shard %d differs from that of its peers%s",
                replica,
                node_of(replica),
                group,
                "" if verdict is None else f" at applied index {verdict.index}",
            )
        self._differing[group] = differing
        self._metrics.diverged.labels(group).set(len(differing))
        if verdict is not None and verdict.certain and own.replica in verdict.differing:
            why = (
                "its state differs from that of a majority of its peers at applied index "
                f"{verdict.index}"
            )
            await self._hosting.set_aside(own, why)
