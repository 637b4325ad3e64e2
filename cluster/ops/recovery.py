"""Groups that lost the majority of their voters for good: which copy goes on, what may be lost.

`plan` is pure. What a group has acknowledged is on a majority of its voters. Of the copies that are
left, on whichever node and in whatever condition, the one whose log ends highest (term, then index)
holds all that any of them knows to be committed (Raft section 5.4.1); what only the lost ones had,
nobody can know.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import grpc

from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.ops.nodes import ASK_S_MAX, Nodes
from mailraft.cluster.ops.operator import Operator
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import recovery_service_pb2_grpc
from mailraft.node.common.interfaces import META_GROUP, GroupId, ReplicaId, node_of
from mailraft.node.consensus import forcing
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials

FORCE_S_MAX = 20.0
DROP_S_MAX = 60.0
# And so much more for a copy that is brought in.
BROUGHT_BYTES_PER_S = 4 * 1024 * 1024
# How long copies that a node still reads are waited for.
READ_S_MAX = 150.0
# A group of one elects itself, and the controller writes it into the map, within this.
SETTLED_S_MAX = 60.0
LOOK_EVERY_S = 0.5

# By number of the node.
Surveyed = Mapping[int, pb.SurveyResponse]


class NotRecoveredError(ClusterError):
    """A group was forced, and it does not serve yet."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "NOT_RECOVERED"


class UnreadableError(ClusterError):
    """What was to go on cannot be read. Nothing has changed."""

    reason = "COPY_UNREADABLE"


class StillLostError(ClusterError):
    """What is kept may be needed."""

    reason = "MAJORITY_LOST"


class NoSuchCopyError(ClusterError):
    """A copy was chosen that is not there."""

    reason = "NO_SUCH_COPY"


@dataclass(frozen=True, slots=True)
class Lost:
    """A group that cannot elect anybody. survivor None: nothing of it is left."""

    group: GroupId
    voters: tuple[ReplicaId, ...]
    able: int  # voters that could still vote
    survivor: pb.SurveyedReplica | None  # what goes on, replica or copy
    copies: Sequence[pb.SurveyedReplica]  # all that is left, replicas too: the furthest first
    committed: int  # up to where anybody that is left knows that the log is committed
    line: int = 0  # how often it was forced

    @property
    def others(self) -> Mapping[ReplicaId, int]:
        """The other replicas that answered, by how much less they have than what goes on."""
        best = self.survivor
        return {
            each.replica_id: best.last_index - each.last_index if best is not None else 0
            for each in self.copies
            if not each.copy and (best is None or each.replica_id != best.replica_id)
        }

    @property
    def given_up(self) -> list[int]:
        """Nodes whose replicas never count again, though some of them may answer."""
        kept = node_of(self.survivor.replica_id) if self.survivor is not None else 0
        members = {node_of(each) for each in (*self.voters, *self.others)}
        return sorted(members - {kept})


@dataclass(frozen=True, slots=True)
class Plan:
    """The meta group comes first: the other groups are recorded there."""

    map: cluster_pb2.ClusterMap
    lost: Sequence[Lost]
    silent: Sequence[int]  # nodes that do not answer
    unread: Sequence[tuple[int, pb.UnreadCopies]] = ()  # by node: copies that could not be read
    kept: Sequence[tuple[int, str]] = ()  # by node: what stays until an operator says so

    @property
    def recoverable(self) -> list[Lost]:
        return [each for each in self.lost if each.survivor is not None]

    @property
    def given_up(self) -> list[int]:
        """Nodes whose replicas are given up by this plan."""
        return sorted({node for each in self.recoverable for node in each.given_up})

    def choose(self, group: GroupId, node: int, copy: str) -> Plan:
        """Another copy than the furthest. Raises NoSuchCopyError."""
        for at, lost in enumerate(self.lost):
            for each in lost.copies if lost.group == group else ():
                if (node_of(each.replica_id), each.copy) == (node, copy) and each.last_term:
                    chosen = replace(lost, survivor=each)
                    return replace(self, lost=[*self.lost[:at], chosen, *self.lost[at + 1 :]])
        raise NoSuchCopyError(
            f"{f's{group}' if group else 'meta'} has not lost its majority, or "
            f"{self.place(node, copy)} has no copy of it that could go on",
            "see what there is: mailraft unsafe recover --dry-run",
        )

    def place(self, node: int, copy: str) -> str:
        """As `choose` is asked for it: n1, or n1:quarantine."""
        return f"{self.name(node)}:{copy}" if copy else self.name(node)

    def name(self, node: int) -> str:
        found = (each.name for each in self.map.nodes if each.id == node)
        return next(found, f"node {node}")


def plan(cluster_map: cluster_pb2.ClusterMap, surveys: Surveyed) -> Plan:
    """What to do, from the newest map that is left and from what the nodes answered."""
    there = [each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
    groups = [cluster_map.meta, *cluster_map.shards]
    found = [_judged(shard, surveys) for shard in groups]
    return Plan(
        cluster_map,
        [each for each in found if each is not None],
        [node.id for node in there if node.id not in surveys],
        [(node, each) for node in sorted(surveys) for each in surveys[node].unread],
        [(node, each) for node in sorted(surveys) for each in surveys[node].kept],
    )


def _judged(shard: cluster_pb2.Shard, surveys: Surveyed) -> Lost | None:
    """None: it has a leader, or can elect one."""
    replicas = [
        each
        for node in sorted(surveys)
        for each in surveys[node].replicas
        if each.group == shard.id
    ]
    running = [each for each in replicas if not each.stopped]
    if any(each.leader for each in running):
        return None
    newest = max(running, key=lambda each: each.configuration.version, default=None)
    version, voters = shard.configuration_version, [each.replica_id for each in shard.replicas]
    if newest is not None and newest.configuration.version >= version:
        version, voters = newest.configuration.version, list(newest.configuration.voters)
    able = [each for each in running if each.replica_id in voters and not each.amnesic]
    if len(able) > len(voters) // 2:
        return None
    aside = [
        each for node in sorted(surveys) for each in surveys[node].copies if each.group == shard.id
    ]
    left = sorted([*replicas, *aside], key=_worth, reverse=True)
    # Who missed that the group was forced before has a history that was given up then. Where
    # nothing was ever in the log, there is an empty disk.
    line = forcing.times_forced(version)
    able_to_go_on = [e for e in left if e.last_term and is_of(e, line)]
    committed = max((max(e.commit_index, e.applied_index) for e in able_to_go_on), default=0)
    best = next(iter(able_to_go_on), None)
    return Lost(shard.id, tuple(voters), len(able), best, left, committed, line)


def condition(copy: pb.SurveyedReplica, line: int) -> str:
    """In words. line: how often its group was forced by now."""
    if copy.copy:
        words = ["set aside"]
    elif copy.stopped:
        words = ["set aside" if copy.set_aside else "stopped"]
    elif copy.refilling:
        words = ["is being filled again after damage"]
    else:
        words = ["began on an empty disk" if copy.amnesic else "runs"]
    if copy.last_term and not is_of(copy, line):
        words.append("given up when the shard was recovered before")
    if not copy.last_term and not copy.damage:
        words.append("has no log")
    return ", ".join(words) + (f": {copy.damage}" if copy.damage else "")


def is_of(copy: pb.SurveyedReplica, line: int) -> bool:
    """Whether its group had been forced so often when it was written."""
    return forcing.times_forced(copy.configuration.version) == line


def _worth(copy: pb.SurveyedReplica) -> tuple[int, int, bool, bool, int]:
    """At the same place one that runs before one that was damaged, or has to be brought in."""
    whole = not copy.amnesic and not copy.refilling
    return copy.last_term, copy.last_index, not copy.stopped, whole, -copy.replica_id


# ---- asking and doing ----------------------------------------------------------------------------


class Recovery:
    """What is left of a cluster, asked of its nodes, and how it goes on."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self._map = nodes, nodes.map

    async def look(self) -> Plan:
        """Ask every node, and plan by the newest map among them."""
        until_s = time.monotonic() + READ_S_MAX
        found = await self._survey()
        while _reads(found) and time.monotonic() < until_s:
            await asyncio.sleep(LOOK_EVERY_S)
            found = await self._survey()
        newest = max(found.values(), key=lambda each: each.epoch, default=None)
        if newest is None:
            raise errors.QuorumUnavailableError("no node answers")
        if newest.epoch > self._map.epoch:
            self._map = await self._nodes.map_of(newest.node_id, ASK_S_MAX)
        return plan(self._map, found)

    async def force(self, lost: Lost) -> int:
        """Let its survivor go on alone, and wait until that is in the map and serves. Answers how
        many bodies of messages were lost with it.

        Raises JobConflictError if anything is no more as it was planned, NotRecoveredError,
        UnreadableError.
        """
        assert lost.survivor is not None
        node = node_of(lost.survivor.replica_id)
        request = pb.ForceRequest(
            cluster_id=self._map.cluster_id,
            group=lost.group,
            replica_id=lost.survivor.replica_id,
            last_index=lost.survivor.last_index,
            last_term=lost.survivor.last_term,
            copy=lost.survivor.copy,
        )
        timeout_s = FORCE_S_MAX + lost.survivor.store_bytes / BROUGHT_BYTES_PER_S
        stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
        try:
            answer: pb.ForceResponse = await stub.Force(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            refused = errors.from_rpc_error(error)
            if isinstance(refused, errors.DataLossError):
                raise UnreadableError(str(refused), "choose another copy with --copy") from None
            raise refused from None
        until_s = time.monotonic() + SETTLED_S_MAX
        while not await self._settled(node, lost.group, answer.replica_id):
            if time.monotonic() > until_s:
                raise NotRecoveredError(
                    f"shard {lost.group} was forced, and is not in the map after "
                    f"{SETTLED_S_MAX:.0f} s",
                    "see the log of its node, and run the command again",
                )
            await asyncio.sleep(LOOK_EVERY_S)
        return answer.lost_bodies

    async def drop(self, kept: Sequence[tuple[int, str]]) -> None:
        """Have nodes remove what they keep of before groups were forced. Raises MailraftError."""
        for node in sorted({node for node, _ in kept}):
            request = pb.DropCopiesRequest(
                cluster_id=self._map.cluster_id, copies=[name for at, name in kept if at == node]
            )
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
            try:
                await stub.DropCopies(request, timeout=DROP_S_MAX)
            except grpc.aio.AioRpcError as error:
                raise errors.from_rpc_error(error) from None

    async def _settled(self, node: int, group: GroupId, replica: ReplicaId) -> bool:
        """Whether a node leads a group alone, and its map says so."""
        try:
            current = await self._nodes.map_of(node, ASK_S_MAX)
        except grpc.aio.AioRpcError:
            return False
        shard = current.meta if group == META_GROUP else _shard(current.shards, group)
        leads = shard.leader.replica_id == replica
        return leads and replica in {each.replica_id for each in shard.replicas}

    async def _survey(self) -> Surveyed:
        request = pb.SurveyRequest(cluster_id=self._map.cluster_id)

        async def survey(node: int) -> pb.SurveyResponse:
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
            answer: pb.SurveyResponse = await stub.Survey(request, timeout=ASK_S_MAX)
            return answer

        found = await self._nodes.ask(survey)
        for node, error in found.errors.items():
            if isinstance(error, errors.UnimplementedError):
                raise ClusterError(
                    f"node {node} runs a version that does not know this command",
                    "bring it to this version first",
                )
        found.check()  # a node that refuses is there: taken for dead it would be given up
        return {each.node_id: each for each in found.answers.values()}


@asynccontextmanager
async def opened(operator: Operator, credentials: AnyCredentials) -> AsyncIterator[Recovery]:
    """For the cluster that the operator's process is of; that one's map names the nodes."""
    async with Nodes(await operator.map(), credentials) as nodes:
        yield Recovery(nodes)


def _reads(surveys: Surveyed) -> bool:
    """Whether a node has copies that it has not read yet."""
    return any(each.pending for node in surveys.values() for each in node.unread)  # tidy: a dict


def _shard(shards: Sequence[cluster_pb2.Shard], number: GroupId) -> cluster_pb2.Shard:
    return next(each for each in shards if each.id == number)
