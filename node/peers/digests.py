"""Compares the state of this node's replicas with that of their peers every few seconds.

Each node asks for itself and judges for itself: a replica that finds a majority of its voters
against it sets itself aside, as one with a damaged log does, and every node reports what it found
(log, metric, status). With no majority against anybody, as when only two can be compared, nobody is
set aside: who is right is not known, and the shard would have no quorum left.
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
# In one question: about a kilobyte of answer each.
GROUPS_MAX = 256

_Answers = dict[GroupId, dict[ReplicaId, Digests]]


class DigestExchange:
    """One a node. `run` until cancelled."""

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
        self._elsewhere: set[GroupId] = set()  # without a replica here, and asked about

    async def run(self) -> None:
        while True:
            await asyncio.sleep(COMPARE_S)
            await self.turn()

    def digests(self, group: GroupId) -> Digests:
        """Of the replica here: ascending, the newest applied entry's last."""
        return [(each.index, each.digest) for each in self._store.digests(group)]

    def differing(self, group: GroupId) -> frozenset[ReplicaId]:
        """Replicas that were found to differ, and were not seen to agree since."""
        return self._differing.get(group, frozenset())

    def others_serving(self, group: GroupId) -> frozenset[ReplicaId]:
        """Replicas on other nodes that served when they were asked last, and do not differ."""
        return self._serving.get(group, frozenset()) - self.differing(group)

    def is_served(self, group: GroupId) -> bool:
        """Whether a majority of the voters in the map served when they were asked last.

        Of a group without a replica here this is False until its voters were asked, a while later.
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
        """Ask every peer, compare, report, and set aside the replica here that is wrong."""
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
                break  # down, or of an earlier release: asked again next time
        return found

    def _members(self, group: GroupId) -> frozenset[ReplicaId]:
        # Of a replica that was set aside consensus knows nothing any more, and of one that was
        # moved away it knows who was with it before.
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
            return  # moved away meanwhile; or it has stopped itself
        # Read now, behind the answers: the peers' newest index may be one that is kept here.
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
                "replica %#x (node %d) of shard %d has another state than its peers%s",
                replica,
                node_of(replica),
                group,
                "" if verdict is None else f", seen at applied index {verdict.index}",
            )
        self._differing[group] = differing
        self._metrics.diverged.labels(group).set(len(differing))
        if verdict is not None and verdict.certain and own.replica in verdict.differing:
            why = f"a majority of its peers has another state at applied index {verdict.index}"
            await self._hosting.set_aside(own, why)
