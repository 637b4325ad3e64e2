"""Compares the state of this node's replicas with that of their peers every few seconds.

Each node queries its peers and decides independently. A replica that differs from a majority of its
group's voters quarantines itself, just like one with a corrupt log. Every node reports its findings
in its log, metrics and status. If no majority agrees, for example because only two replicas can be
compared, no replica is quarantined: the correct state is unknown, and the shard would lose its
quorum. A witness has no digests, so two full replicas that differ are reported but not quarantined.

The responses also tell how far the backup service has read each log, and which bodies a replica
lacks. The replicas of an idle shard exchange only their latest digest.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence

import grpc

from mailraft.common.background import (
    BackgroundTask,
    OnFailure,
    gather_measured,
)
from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc
from mailraft.node.common.interfaces import (
    ClusterView,
    GroupId,
    Peer,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.engine.archive_holds import ArchiveHolds
from mailraft.node.peers.agreement import Digests, compare
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire.channels import ChannelCache

log = logging.getLogger(__name__)

COMPARE_S = 2.0  # The pause between two rounds, for each GROUPS_MAX replicas.
QUERY_TIMEOUT_S = 1.0
# The limit on groups per request. Each adds about a kilobyte to the response.
GROUPS_MAX = 256

_Position = tuple[int, int]
_DigestsByGroup = dict[GroupId, dict[ReplicaId, Digests]]


class DigestExchange:
    """Exchanges state digests with the peers to detect divergence."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        hosting: ReplicaManager,
        channels: ChannelCache,
        metrics: NodeMetrics,
        holds: ArchiveHolds,
    ) -> None:
        self._holds = holds
        self._view, self._hosting, self._channels, self._metrics = view, hosting, channels, metrics
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self._differing: dict[GroupId, frozenset[ReplicaId]] = {}
        self._serving: dict[GroupId, frozenset[ReplicaId]] = {}
        # The applied index of each group whose replicas all had the same one, with the same digest.
        self._agreed_indexes: dict[GroupId, int] = {}
        # The groups without a local replica whose health a caller wants to know.
        self._remote_groups: set[GroupId] = set()
        self._lacking_bodies: frozenset[GroupId] = frozenset()
        # The first function returns the missing bodies of a group to tell a node about, and the
        # second receives each body that another replica lacks.
        self.announce_missing: Callable[[GroupId, int], Iterable[_Position]] = lambda *_: ()
        self.on_missing: Callable[[GroupId, _Position], object] = lambda *_: None

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "digests",
            self.run_round,
            interval_s=lambda: COMPARE_S * max(1.0, len(self._replicas) / GROUPS_MAX),
            on_failure=OnFailure.STOP,
        )

    def digests(self, group: GroupId) -> Digests:
        """Return the local replica's recent digests, in ascending order of applied index."""
        replica = self._replicas.get(group)
        if replica is not None and replica.is_witness:
            return []
        return [(each.index, each.digest) for each in self._store.digests(group)]

    def differing(self, group: GroupId) -> frozenset[ReplicaId]:
        """Return the replicas of a group that were found to differ and have not agreed since."""
        return self._differing.get(group, frozenset())

    def list_differing_groups(self) -> list[GroupId]:
        """Return the groups in which a replica was found to differ and has not agreed since."""
        return list(self._differing)

    def list_serving_peers(self, group: GroupId) -> frozenset[ReplicaId]:
        """Return a group's remote replicas that were serving at the last query and do not
        differ.
        """
        return self._serving.get(group, frozenset()) - self.differing(group)

    def are_peers_serving(self, group: GroupId) -> bool:
        """Return whether all remote replicas of a group were serving at the last query."""
        peers = {each for each in self._members(group) if get_node_number(each) != self._view.node}
        return peers <= self.list_serving_peers(group)

    def are_bodies_missing(self, group: GroupId) -> bool:
        """Return whether a remote replica of a group was looking for bodies at the last query."""
        return group in self._lacking_bodies

    def is_served(self, group: GroupId) -> bool:
        """Return whether a majority of a group's voters were serving on other nodes when last
        queried.

        The voters are those in the cluster map. For a group without a local replica, the first call
        only registers the group, and the result is False until the next round has queried it.
        """
        if group not in self._replicas:
            self._remote_groups.add(group)
        members = self._view.members(group)
        if members is None:
            return False
        serving = self.list_serving_peers(group) & set(members.voters)
        return len(serving) > len(members.voters) // 2

    def build_response(
        self, request: peer_service_pb2.GetDigestsRequest
    ) -> peer_service_pb2.GetDigestsResponse:
        response = peer_service_pb2.GetDigestsResponse()
        agreed_indexes = dict(zip(request.groups, request.agreed_indexes, strict=False))
        for group in request.groups[:GROUPS_MAX]:
            replica = self._replicas.get(group)
            quarantined = self._store.is_quarantined(group) if replica is not None else False
            if (
                replica is None
                or (replica.stopped and not quarantined)
                or self._store.is_lost(group)
                or self._is_rejoining_beside_witness(group)
            ):
                continue
            item = response.replicas.add(
                group=group,
                replica=replica.replica,
                diverged=quarantined,
                archive=self._holds.build_report(group),
            )
            for index, ordinal in self.announce_missing(group, request.from_node):
                item.missing_bodies.add(index=index, ordinal=ordinal)
            if not quarantined:
                for index, digest in self._select_digests(replica, agreed_indexes.get(group, 0)):
                    item.digests.add(index=index, digest=digest)
        return response

    def _select_digests(self, replica: Replica, agreed_index: int) -> Digests:
        if agreed_index and not replica.is_witness:
            index, _, digest = self._store.applied(replica.group)
            if index == agreed_index:
                return [(index, digest)]
        return self.digests(replica.group)

    def _is_rejoining_beside_witness(self, group: GroupId) -> bool:
        """Return whether the local replica is rejoining a group that has a witness.

        Such a replica must not count as serving, because it could form a majority with the witness
        although neither has the shard's state.
        """
        configuration = self._host.configuration(group)
        if configuration is None or not any(map(is_witness, configuration.voters)):
            return False
        position = self._host.position(group, 0)
        return position is not None and position.rejoining

    # ---- comparing -------------------------------------------------------------------------------

    async def run_round(self) -> None:
        """Query all peers, compare the digests, and quarantine local replicas that have
        diverged.
        """
        start_s = now_s()
        digests_by_group: _DigestsByGroup = {}
        quarantined: dict[GroupId, set[ReplicaId]] = {}
        lacking_bodies: set[GroupId] = set()
        peers = [peer for peer in self._view.peers() if peer.node != self._view.node]
        groups_by_node: dict[int, list[GroupId]] = {peer.node: [] for peer in peers}
        for group in sorted({*self._replicas, *self._remote_groups}):
            for node in groups_by_node.keys() & map(get_node_number, self._members(group)):
                groups_by_node[node].append(group)
        for replicas in await gather_measured(
            [self._query_peer(peer, groups_by_node[peer.node]) for peer in peers]
        ):
            for each in replicas:
                if each.HasField("archive"):
                    self._holds.adopt(each.archive)
                for position in each.missing_bodies:
                    lacking_bodies.add(each.group)
                    self.on_missing(each.group, (position.index, position.ordinal))
                if each.diverged:
                    quarantined.setdefault(each.group, set()).add(each.replica)
                else:
                    marks = [(mark.index, mark.digest) for mark in each.digests]
                    digests_by_group.setdefault(each.group, {})[each.replica] = marks
        self._lacking_bodies = frozenset(lacking_bodies)
        groups = {*self._replicas, *self._remote_groups}
        serving_before = self._serving
        self._serving = {group: frozenset(digests_by_group.get(group, ())) for group in groups}
        agreed_before = self._agreed_indexes
        self._agreed_indexes = {}
        for group in groups:
            digests = digests_by_group.get(group, {})
            index = self._find_agreed_index(group, digests)
            if index and group not in quarantined and group not in self._differing:
                self._agreed_indexes[group] = index
                self._confirm_level(self._replicas[group], digests, start_s)
                has_same_peers = self._serving.get(group) == serving_before.get(group)
                if has_same_peers and index == agreed_before.get(group):
                    continue
            await self._compare_group(group, digests, quarantined.get(group, set()))

    def _find_agreed_index(self, group: GroupId, digests: dict[ReplicaId, Digests]) -> int:
        """Return the local applied index if all peers end there with the same digest, or else 0."""
        replica = self._replicas.get(group)
        if replica is None or replica.stopped or replica.is_witness:
            return 0
        index, _, digest = self._store.applied(group)
        latest = {each[-1] for each in digests.values() if each}
        return index if latest <= {(index, digest)} else 0

    def _confirm_level(
        self, replica: Replica, digests: dict[ReplicaId, Digests], start_s: float
    ) -> None:
        """Spare a replica that agrees with its peers the read index that would measure its lag."""
        status = self._host.status(replica.group)
        index, term, _ = self._store.applied(replica.group)
        # A leader that has applied no entry of its own term may be far behind the commit index.
        if status is None or (status.last_index, status.term) != (index, term):
            return
        if status.leading or digests.get(status.leader):
            replica.level_with_leader_s = start_s

    async def _query_peer(
        self, peer: Peer, groups: Sequence[GroupId]
    ) -> list[peer_service_pb2.ReplicaDigests]:
        replicas: list[peer_service_pb2.ReplicaDigests] = []
        stub = peer_service_pb2_grpc.PeerServiceStub(
            self._channels.connect(peer.address, peer.node)
        )
        for offset in range(0, len(groups), GROUPS_MAX):
            queried = groups[offset : offset + GROUPS_MAX]
            request = peer_service_pb2.GetDigestsRequest(
                cluster_id=self._view.cluster_id,
                from_node=self._view.node,
                to_node=peer.node,
                groups=queried,
                agreed_indexes=map(self._get_agreed_index, queried),
            )
            try:
                replicas += (await stub.GetDigests(request, timeout=QUERY_TIMEOUT_S)).replicas
            except grpc.aio.AioRpcError:
                # The peer is down or runs an earlier release. The next round queries it again.
                break
        return replicas

    def _get_agreed_index(self, group: GroupId) -> int:
        """Return the index at which a group's replicas agreed, unless the local one has left it."""
        index = self._agreed_indexes.get(group, 0)
        replica = self._replicas.get(group)
        return index if replica is not None and replica.applied_index == index else 0

    def _members(self, group: GroupId) -> frozenset[ReplicaId]:
        # Both sources are needed: consensus has forgotten a quarantined replica, and it knows only
        # the former members of a replica that was moved away.
        memberships = (self._host.configuration(group), self._view.members(group))
        return frozenset(
            member for each in memberships if each for member in (*each.voters, *each.learners)
        )

    async def _compare_group(
        self, group: GroupId, digests: dict[ReplicaId, Digests], quarantined: set[ReplicaId]
    ) -> None:
        configuration = self._host.configuration(group)
        local_replica = self._replicas.get(group)
        if local_replica is None or local_replica.stopped or configuration is None:
            return  # The replica was moved away in the meantime, or has stopped.
        # Read the local digests after the responses, so that they can include the peers' newest
        # index.
        digests[local_replica.replica] = self.digests(group)
        leader = local_replica.leadership.leader
        comparison = compare(digests, voters=configuration.voters, leader=leader)
        before = self.differing(group) & self._members(group)
        # A witness has no digest to agree with, so it is cleared as soon as it serves again.
        before -= {replica for replica in digests if is_witness(replica)}
        differing = frozenset(quarantined)
        if comparison is None:
            differing |= before - {local_replica.replica}
        else:
            differing |= comparison.differing | before - comparison.agreeing
            self._metrics.compared_index.labels(group).set(comparison.index)
        for replica in sorted(differing - before):
            log.error(
                "the state of replica %#x (node %d) of shard %d differs from that of its peers%s",
                replica,
                get_node_number(replica),
                group,
                "" if comparison is None else f" at applied index {comparison.index}",
            )
        if differing:
            self._differing[group] = differing
        else:
            self._differing.pop(group, None)
        self._metrics.diverged.labels(group).set(len(differing))
        if (
            comparison is not None
            and comparison.is_certain
            and local_replica.replica in comparison.differing
        ):
            reason = (
                "its state differs from that of a majority of its peers at applied index "
                f"{comparison.index}"
            )
            await self._hosting.quarantine(local_replica, reason)
