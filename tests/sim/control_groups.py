"""The groups and nodes of a ControlWorld, modelled only as far as a controller can observe."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random

from tests.sim.watch import PropertyError

from mailraft.cluster.control.observed import ChangeMembersAction
from mailraft.internal.v1 import control_pb2, raft_pb2
from mailraft.node.common.interfaces import (
    Configuration,
    GroupId,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.node.consensus.membership import (
    FULL_VOTERS_MIN,
    PROMOTION_LAG_ENTRIES,
    validate_change,
)
from mailraft.node.consensus.messages import ChangeConfiguration
from mailraft.v1 import cluster_pb2

LOG_ENTRIES = 400  # The initial length of the log, which a learner has to catch up with.
CATCH_UP_PER_STEP = 90


class SimGroup:
    """A model of a Raft group: one leader and one current configuration, possibly uncommitted."""

    def __init__(self, shard: cluster_pb2.Shard) -> None:
        self.id = shard.id
        voters = tuple(sorted(each.replica_id for each in shard.replicas))
        self.configuration = self.committed = Configuration(1, voters)
        self.term, self.leader, self.last_index = 1, shard.replicas[0].replica_id, LOG_ENTRIES
        self.match = dict.fromkeys(voters, LOG_ENTRIES)
        self.configuration_index = 0
        self.ever_voted = set(voters)
        # The replicas that lost their data and are not counted.
        self.rejoining: set[ReplicaId] = set()
        # The reports of partitioned leaders that do not know that they were deposed.
        self.old_leaders: dict[int, control_pb2.ReplicaReport] = {}

    def __str__(self) -> str:
        configuration = self.configuration
        names = [f"{get_node_number(r)}{'w' * is_witness(r)}" for r in configuration.voters]
        learners = [f"({get_node_number(each)})" for each in configuration.learners]
        sign = "" if configuration == self.committed else "?"
        members = " ".join(names + learners)
        return (
            f"g{self.id} v{configuration.version}{sign} {members} led by "
            f"{get_node_number(self.leader)}"
        )

    @property
    def members(self) -> tuple[ReplicaId, ...]:
        return (*self.configuration.voters, *self.configuration.learners)

    def step(self, random: Random, nodes: Mapping[int, ControlNode], *, restless: bool) -> None:
        voters = self.configuration.voters
        live = [each for each in voters if nodes[get_node_number(each)].serves(self.id, each)]
        if self.leader and self.leader not in live:
            self._lose_leader(random, nodes)
            voters = self.configuration.voters
            live = [each for each in voters if nodes[get_node_number(each)].serves(self.id, each)]
        if len(live) <= len(voters) // 2:
            return
        # A witness that wins an election reports no leader until it has passed on its log.
        live = [each for each in live if not is_witness(each)]
        if not live:
            return
        if not self.leader or (restless and random.random() < 0.02):
            if random.random() < 0.5:
                return
            furthest = max(self.match[each] for each in live)
            eligible = [each for each in live if self.match[each] == furthest]
            self.term, self.leader = self.term + 1, random.choice(eligible)
        self.last_index += random.randrange(6)
        for each in self.members:
            if nodes[get_node_number(each)].serves(self.id, each):
                most = self.match.get(each, 0) + random.randrange(1, CATCH_UP_PER_STEP)
                self.match[each] = min(self.last_index, most)
        self.match[self.leader] = self.last_index
        self.committed = self.configuration
        self.ever_voted.update(self.committed.voters)

    def change(self, request: ChangeMembersAction) -> bool:
        """Apply a configuration change if `Membership` would accept it, and return whether it
        did.
        """
        current = self.configuration
        wanted = ChangeConfiguration(
            self.id, 0, request.expected_version, request.voters, request.learners
        )
        if request.expected_version != current.version or current != self.committed:
            return False
        if validate_change(current, wanted):
            return False
        for replica in set(request.voters) - set(current.voters):
            match = self.match.get(replica, 0)
            behind = self.last_index - match
            if replica not in current.learners or not match or behind > PROMOTION_LAG_ENTRIES:
                return False
            if replica in self.rejoining:
                return False
        if set(current.voters) - set(request.voters) and any(map(is_witness, current.voters)):
            full_voters = [each for each in request.voters if not is_witness(each)]
            if (
                sum(self.match[r] >= self.configuration_index for r in full_voters)
                < FULL_VOTERS_MIN
            ):
                return False
        self.configuration_index = self.last_index
        self.configuration = Configuration(current.version + 1, request.voters, request.learners)
        for replica in self.members:
            self.match.setdefault(replica, 0)
        return True

    def transfer_leadership(self, to: ReplicaId, nodes: Mapping[int, ControlNode]) -> None:
        if is_witness(to):
            raise PropertyError(f"a witness does not lead: {self} is transferred to one")
        if to in self.configuration.voters and nodes[get_node_number(to)].serves(self.id, to):
            self.term, self.leader = self.term + 1, to

    def report(self, replica: ReplicaId) -> control_pb2.ReplicaReport:
        report = control_pb2.ReplicaReport(
            group=self.id,
            replica_id=replica,
            leading=replica == self.leader,
            leader=self.leader,
            term=self.term,
            last_index=self.last_index,
            amnesic=replica in self.rejoining,
            configuration=raft_pb2.Configuration(
                version=self.configuration.version,
                voters=self.configuration.voters,
                learners=self.configuration.learners,
            ),
            configuration_committed=self.configuration == self.committed,
        )
        if report.leading:
            for other in self.members:
                if other != replica:
                    report.progress.add(replica_id=other, match_index=self.match[other])
        return report

    def _lose_leader(self, random: Random, nodes: Mapping[int, ControlNode]) -> None:
        old = nodes[get_node_number(self.leader)]
        if old.split:
            self.old_leaders[old.number] = self.report(self.leader)
        self.leader = 0
        if self.configuration != self.committed and random.random() < 0.5:
            # The change was truncated, so its version may be used again.
            self.configuration = self.committed


@dataclass(slots=True)
class ControlNode:
    number: int
    up: bool = True
    cut: bool = False  # Unreachable for everybody.
    split: bool = False  # Unreachable for other nodes, but not for the controller.
    gone: bool = False  # The node has left the cluster.
    away_since: int = 1 << 30
    epoch: int = 0
    rows: dict[GroupId, ReplicaId] = field(default_factory=dict)
    removed: set[tuple[GroupId, ReplicaId]] = field(default_factory=set)

    @property
    def reachable(self) -> bool:
        return self.up and not self.cut

    @property
    def serving(self) -> bool:
        return self.reachable and not self.split

    def serves(self, group: GroupId, replica: ReplicaId) -> bool:
        return self.serving and self.rows.get(group) == replica

    def report(self, address: str, groups: Mapping[int, SimGroup]) -> control_pb2.ReportResponse:
        report = control_pb2.ReportResponse(node_id=self.number, address=address)
        for number, replica in self.rows.items():
            group = groups[number]
            if self.split and self.number in group.old_leaders:
                report.replicas.append(group.old_leaders[self.number])
            else:
                report.replicas.append(group.report(replica))
        return report

    def adopt(self, newest: cluster_pb2.ClusterMap, groups: Mapping[int, SimGroup]) -> None:
        """Create and remove replicas to match a newer cluster map, as `ReplicaManager` does."""
        if newest.epoch <= self.epoch:
            return
        self.epoch = newest.epoch
        own_entry = next(node for node in newest.nodes if node.id == self.number)
        if own_entry.state == cluster_pb2.NODE_STATE_REMOVED:
            self.up, self.gone = False, True
            return
        for shard in (newest.meta, *newest.shards):
            group, stored = groups[shard.id], self.rows.get(shard.id, 0)
            wanted = sum(each.replica_id for each in shard.replicas if each.node_id == self.number)
            ahead = group.configuration.version > shard.configuration_version
            if stored and stored != wanted and not (ahead and stored in group.members):
                if stored in group.configuration.voters or stored in group.committed.voters:
                    raise PropertyError(f"members stay: a voter of {group} is removed")
                del self.rows[shard.id]
                self.removed.add((shard.id, stored))
            if wanted and shard.id not in self.rows:
                if (shard.id, wanted) in self.removed and wanted in group.ever_voted:
                    raise PropertyError(
                        f"unique incarnations: {wanted:#x} of {group} has voted before"
                    )
                self.rows[shard.id] = wanted
                group.match[wanted] = 0
