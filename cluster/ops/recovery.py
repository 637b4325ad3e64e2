"""Recovers Raft groups that have permanently lost a majority of their voters.

`plan` is a pure function that chooses the copy to continue from and determines what may be lost.
Every acknowledged write is stored on a majority of the voters. Among the surviving copies, on any
node and in any condition, the one with the most up-to-date log (by term, then index) contains every
entry that any of them knows to be committed (Raft section 5.4.1). Entries that only the lost
replicas stored cannot be detected. No write is lost if the complete log of every voter is among the
copies, and none is ahead of the chosen one.

A witness has no state, so a group never continues from one. If its log is more up to date than that
of the chosen copy, its entries are added to that copy.

The meta group is recovered first.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import grpc

from mailraft.cluster.control import damage
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.ops.damage_reports import fetch_damage
from mailraft.cluster.ops.nodes import QUERY_TIMEOUT_S, NodePool
from mailraft.cluster.ops.operator import AdminClient
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import recovery_service_pb2_grpc
from mailraft.node.common.interfaces import (
    META_GROUP,
    GroupId,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.node.consensus import forcing
from mailraft.node.engine.files.quarantine import LOST_WRITES_REASON, QUARANTINE_DIRECTORY
from mailraft.node.recovery import parent_copy
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.relay import NodeCredentials

FORCE_S_MAX = 20.0
DROP_S_MAX = 60.0
WITNESS_S_MAX = 1_200.0  # The additional time for fetching and applying the entries of a witness.
# The assumed speed of importing a quarantined copy, by which the timeout is extended.
IMPORT_BYTES_PER_S = 4 * 1024 * 1024
# How long to wait for nodes that are still reading their copies.
READ_S_MAX = 150.0
# How long to wait for the single-replica group to elect itself and appear in the cluster map.
SETTLED_S_MAX = 60.0
POLL_INTERVAL_S = 0.5

# The survey responses by node number.
Surveys = Mapping[int, pb.SurveyResponse]


class NotRecoveredError(ClusterError):
    """A group was forced to a single replica but is not serving yet."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "NOT_RECOVERED"


class UnreadableError(ClusterError):
    """The copy that was chosen for recovery cannot be read. Nothing was changed."""

    reason = "COPY_UNREADABLE"


class QuorumStillLostError(ClusterError):
    """The kept copies cannot be dropped, because a group still lacks a quorum and may need them."""

    reason = "MAJORITY_LOST"


class CopiesNeededError(ClusterError):
    """The kept copies cannot be dropped, because a repair may still fetch bodies from them."""

    reason = "COPIES_NEEDED"


class WitnessEntriesError(ClusterError):
    """A recovery would discard entries that a witness has. Nothing was changed."""

    reason = "WITNESS_ENTRIES"


class NoSuchCopyError(ClusterError):
    """The copy that the operator chose does not exist or is unusable."""

    reason = "NO_SUCH_COPY"


@dataclass(frozen=True, slots=True)
class LostGroup:
    """A Raft group that cannot elect a leader. `survivor` is None if no usable copy remains."""

    group: GroupId
    voters: tuple[ReplicaId, ...]
    available_voters: int  # The number of voters that can still vote.
    survivor: pb.SurveyedReplica | None  # The replica or quarantined copy to continue from.
    # All remaining replicas and copies, the most up-to-date first.
    copies: Sequence[pb.SurveyedReplica]
    committed: int  # The highest index that any remaining copy knows to be committed.
    generation: int = 0  # The number of earlier forced recoveries of the group.
    ignores_witness: bool = False  # The operator has agreed to discard the witness's entries.
    damaged_witness: int = 0  # The node of a witness whose log may extend beyond what is readable.

    @property
    def leading_witness(self) -> pb.SurveyedReplica | None:
        """The witness with the most up-to-date log, if that is ahead of the survivor's."""
        best = self.survivor
        for each in self.copies if best is not None else ():
            assert best is not None
            is_ahead = (each.last_term, each.last_index) > (best.last_term, best.last_index)
            if (
                is_witness(each.replica_id)
                and is_ahead
                and is_from_generation(each, self.generation)
            ):
                return each
        return None

    @property
    def witness_span(self) -> pb.WitnessSpan | None:
        """The witness's entries that will be added to the survivor, or None if there are none."""
        best, witness = self.survivor, self.leading_witness
        if best is None or witness is None or witness.stopped or witness.copy:
            return None
        # The survivor's committed entries are never replaced.
        after_index = max(best.applied_index, best.commit_index, witness.base_index)
        if self.ignores_witness or after_index > min(best.last_index, witness.last_index - 1):
            return None
        return pb.WitnessSpan(
            replica_id=witness.replica_id,
            after_index=after_index,
            last_index=witness.last_index,
            last_term=witness.last_term,
        )

    @property
    def discards_witness_entries(self) -> bool:
        """Whether a witness has entries, possibly acknowledged, that the recovery cannot use."""
        is_ahead = self.leading_witness is not None and self.witness_span is None
        return is_ahead or bool(self.damaged_witness)

    @property
    def keeps_all_writes(self) -> bool:
        """Whether the recovered log provably has every acknowledged write."""
        if self.survivor is None or self.discards_witness_entries:
            return False
        end = self.witness_span or self.survivor
        current = [each for each in self.copies if is_from_generation(each, self.generation)]
        if end.last_index < self.committed or any(
            (each.last_term, each.last_index) > (end.last_term, end.last_index) for each in current
        ):
            return False
        return all(self._has_complete_log(each) for each in self.voters)

    def _has_complete_log(self, voter: ReplicaId) -> bool:
        """Return whether some copy has every entry that a voter has ever acknowledged."""
        copies = {each.copy: each for each in self.copies if each.replica_id == voter}
        live = copies.get("")
        if live is None:
            return False
        log = live
        if live.refilling:
            # A replica that was recreated empty has acknowledged nothing since its quarantine. One
            # that has lost writes is not behind the quarantined copy, which is then older.
            log = copies.get(QUARANTINE_DIRECTORY, live)
            if (log.last_term, log.last_index) <= (live.last_term, live.last_index):
                return False
        if log.amnesic or log.refilling or not log.last_term:
            return False
        return is_from_generation(log, self.generation) and not _may_lack_entries(log)

    @property
    def data_age_ms(self) -> int | None:
        """The age above which the survivor has every acknowledged write, or None if unknown."""
        if self.survivor is None or not self.survivor.HasField("data_age_ms"):
            return None
        return self.survivor.data_age_ms

    @property
    def other_replicas(self) -> Mapping[ReplicaId, int]:
        """The other responding replicas, each with the number of entries that it lags the
        survivor.
        """
        best = self.survivor
        return {
            each.replica_id: best.last_index - each.last_index if best is not None else 0
            for each in self.copies
            if not each.copy and (best is None or each.replica_id != best.replica_id)
        }

    @property
    def abandoned_nodes(self) -> list[int]:
        """The nodes whose replicas are excluded permanently, even if those nodes still respond."""
        survivor_node = (
            get_node_number(self.survivor.replica_id) if self.survivor is not None else 0
        )
        members = {get_node_number(each) for each in (*self.voters, *self.other_replicas)}
        return sorted(members - {survivor_node})


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """A recovery plan.

    The meta group comes first in `lost`, because the recovery of the other groups is recorded in
    it.
    """

    map: cluster_pb2.ClusterMap
    lost: Sequence[LostGroup]
    unreachable: Sequence[int]  # The nodes that did not respond.
    # The copies that could not be read, with their nodes.
    unread: Sequence[tuple[int, pb.UnreadCopies]] = ()
    kept: Sequence[tuple[int, str]] = ()  # The copies that nodes keep until an operator drops them.
    has_splits: bool = False  # A recovery may reveal a child that needs a recovery too.

    def awaits_parent(self, group: GroupId) -> bool:
        """Return whether a group was split off one that this plan recovers."""
        parents = {each.group for each in self.recoverable} - {META_GROUP}
        return any(s.id == group and s.origin.parent_shard in parents for s in self.map.shards)

    @property
    def recoverable(self) -> list[LostGroup]:
        return [each for each in self.lost if each.survivor is not None]

    @property
    def abandoned_nodes(self) -> list[int]:
        """The nodes whose replicas this forced recovery drops from the group."""
        return sorted({node for each in self.recoverable for node in each.abandoned_nodes})

    def choose(self, group: GroupId, node: int, copy: str) -> RecoveryPlan:
        """Return a plan that recovers the group from the given copy instead of the most up-to-date
        one.

        Raises NoSuchCopyError if the group needs no recovery or the copy is unusable.
        """
        for index, lost in enumerate(self.lost):
            for each in lost.copies if lost.group == group else ():
                if (get_node_number(each.replica_id), each.copy) == (node, copy) and _is_usable(
                    each
                ):
                    chosen = replace(lost, survivor=each)
                    return replace(self, lost=[*self.lost[:index], chosen, *self.lost[index + 1 :]])
        raise NoSuchCopyError(
            f"{f's{group}' if group else 'meta'} has not lost its majority, or "
            f"{self.format_location(node, copy)} has no usable copy of it",
            "list the copies: mailraft unsafe recover --dry-run",
        )

    def ignore_witnesses(self, groups: Sequence[GroupId]) -> RecoveryPlan:
        """Return a plan that recovers these groups without the entries of their witnesses."""
        lost = [replace(each, ignores_witness=each.group in groups) for each in self.lost]
        return replace(self, lost=lost)

    def check_witness_entries(self) -> None:
        """Raise WitnessEntriesError if entries would be lost without the operator's consent."""
        for lost in self.recoverable:
            if lost.discards_witness_entries and not lost.ignores_witness:
                raise WitnessEntriesError(
                    f"the witness of s{lost.group} may have entries that were acknowledged, "
                    "but its log is damaged or does not continue the chosen copy",
                    "bring back a newer full replica, or accept the loss with "
                    f"--discard-witness-log s{lost.group}",
                )

    def format_location(self, node: int, copy: str) -> str:
        """Format the location of a copy as --copy accepts it: n1, or n1:quarantine."""
        return f"{self.name(node)}:{copy}" if copy else self.name(node)

    def name(self, node: int) -> str:
        names = (each.name for each in self.map.nodes if each.id == node)
        return next(names, f"node {node}")


def plan(cluster_map: cluster_pb2.ClusterMap, surveys: Surveys) -> RecoveryPlan:
    """Compute a recovery plan from the newest surviving cluster map and the nodes' reports of their
    stored copies of shards.
    """
    members = [each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
    groups = [cluster_map.meta, *cluster_map.shards]
    assessments = [_assess_group(shard, surveys) for shard in groups]
    return RecoveryPlan(
        cluster_map,
        [each for each in assessments if each is not None],
        [node.id for node in members if node.id not in surveys],
        [(node, each) for node in sorted(surveys) for each in surveys[node].unread],
        [(node, each) for node in sorted(surveys) for each in surveys[node].kept],
        any(each.HasField("origin") for each in groups)
        or any(surveys[n].is_splitting for n in surveys),
    )


def _assess_group(shard: cluster_pb2.Shard, surveys: Surveys) -> LostGroup | None:
    """Assess one group, and return None if it has a leader or can elect one."""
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
    available_voters = [each for each in running if each.replica_id in voters and not each.amnesic]
    if len(available_voters) > len(voters) // 2:
        return None
    quarantined = [
        each for node in sorted(surveys) for each in surveys[node].copies if each.group == shard.id
    ]
    remaining = sorted([*replicas, *quarantined], key=_rank_copy, reverse=True)
    # A copy that missed an earlier forced recovery belongs to an abandoned history. A copy whose
    # log was always empty comes from an empty disk. Neither can be the survivor.
    generation = forcing.count_forced_recoveries(version)
    candidates = [e for e in remaining if e.last_term and is_from_generation(e, generation)]
    committed = max((max(e.commit_index, e.applied_index) for e in candidates), default=0)
    best = next(filter(_is_usable, candidates), None)
    witness_nodes = [get_node_number(each) for each in voters if is_witness(each)]
    damaged = [
        node
        for node in witness_nodes
        if node in surveys and _has_damaged_log(surveys[node], shard.id, generation)
    ]
    return LostGroup(
        shard.id,
        tuple(voters),
        len(available_voters),
        best,
        remaining,
        committed,
        generation,
        damaged_witness=min(damaged, default=0),
    )


def _has_damaged_log(survey: pb.SurveyResponse, group: GroupId, generation: int) -> bool:
    """Return whether the node of a witness has a damaged log of a group, and no complete one.

    A damaged log is surveyed only up to the damage, so its reported end proves nothing.
    """
    hosted = [each for each in survey.replicas if each.group == group]
    if any(not each.stopped and not each.amnesic for each in hosted):
        return False
    quarantined = [e for e in survey.copies if e.group == group and e.copy == QUARANTINE_DIRECTORY]
    # A witness that has lost the end of its log runs with all the entries that can still be read.
    is_running = any(not each.stopped and each.last_term for each in hosted)
    if is_running and any(each.damage == LOST_WRITES_REASON for each in quarantined):
        return False
    return any(each.copy == QUARANTINE_DIRECTORY for each in survey.unread) or any(
        each.damage and (not each.last_term or is_from_generation(each, generation))
        for each in (*hosted, *quarantined)
    )


def _may_lack_entries(copy: pb.SurveyedReplica) -> bool:
    """Return whether a copy's log may have been longer than what was surveyed."""
    if not copy.copy:
        return bool(copy.damage)
    # For a copy, a node reports the reason for its quarantine, and then any damage to its log.
    reason, _, log_damage = copy.damage.partition("; ")
    return bool(log_damage) or "lost writes" in reason


def _is_usable(copy: pb.SurveyedReplica) -> bool:
    return bool(copy.last_term) and not is_witness(copy.replica_id)


def describe_condition(copy: pb.SurveyedReplica, generation: int) -> str:
    """Describe the condition of a copy.

    `generation` is the number of forced recoveries that its group has had.
    """
    if copy.copy == parent_copy.COPY_NAME:
        words = ["is in its parent shard, without the writes since the split"]
    elif copy.copy:
        words = ["quarantined"]
    elif copy.stopped:
        words = ["quarantined" if copy.set_aside else "stopped"]
    elif copy.refilling:
        words = ["is being rebuilt after damage"]
    else:
        words = ["started with an empty disk" if copy.amnesic else "runs"]
    if is_witness(copy.replica_id):
        words.append("is a witness")
    if copy.last_term and not is_from_generation(copy, generation):
        words.append("abandoned in an earlier recovery")
    if not copy.last_term and not copy.damage:
        words.append("has no log")
    return ", ".join(words) + (f": {copy.damage}" if copy.damage else "")


def is_from_generation(copy: pb.SurveyedReplica, generation: int) -> bool:
    """Return whether the copy was written after exactly `generation` forced recoveries of its
    group.
    """
    return forcing.count_forced_recoveries(copy.configuration.version) == generation


def _rank_copy(copy: pb.SurveyedReplica) -> tuple[int, int, bool, bool, int]:
    """Return the sort key of a copy.

    Among equally up-to-date logs, a running and intact replica ranks above one that was damaged or
    must be imported.
    """
    intact = not copy.amnesic and not copy.refilling
    return copy.last_term, copy.last_index, not copy.stopped, intact, -copy.replica_id


# ---- surveying and forcing -----------------------------------------------------------------------


class ForcedRecovery:
    """Surveys the surviving nodes of a cluster and forces groups to continue without a quorum."""

    def __init__(self, nodes: NodePool) -> None:
        self._nodes, self._map = nodes, nodes.map

    async def make_plan(self) -> RecoveryPlan:
        """Survey every node and compute a recovery plan from the newest cluster map among them."""
        deadline_s = time.monotonic() + READ_S_MAX
        surveys = await self._survey()
        while _is_still_reading(surveys) and time.monotonic() < deadline_s:
            await asyncio.sleep(POLL_INTERVAL_S)
            surveys = await self._survey()
        newest = max(surveys.values(), key=lambda each: each.epoch, default=None)
        if newest is None:
            raise errors.QuorumUnavailableError("no node responds")
        if newest.epoch > self._map.epoch:
            self._map = await self._nodes.fetch_map(newest.node_id, QUERY_TIMEOUT_S)
        return plan(self._map, surveys)

    async def force(self, lost: LostGroup) -> int:
        """Make the group's survivor its only voter, and wait until it leads and is in the cluster
        map.

        Returns the number of message bodies that were lost. Raises JobConflictError if the state
        has changed since planning, NotRecoveredError on timeout, and UnreadableError if the copy
        cannot be read.
        """
        assert lost.survivor is not None
        node = get_node_number(lost.survivor.replica_id)
        request = pb.ForceRequest(
            cluster_id=self._map.cluster_id,
            group=lost.group,
            replica_id=lost.survivor.replica_id,
            last_index=lost.survivor.last_index,
            last_term=lost.survivor.last_term,
            copy=lost.survivor.copy,
            witness=lost.witness_span,
        )
        timeout_s = FORCE_S_MAX + lost.survivor.store_bytes / IMPORT_BYTES_PER_S
        hint = "choose another copy with --copy"
        if request.HasField("witness"):
            timeout_s += WITNESS_S_MAX
            hint += f", or discard the witness's entries with --discard-witness-log s{lost.group}"
        stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
        try:
            response: pb.ForceResponse = await stub.Force(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            rejection = errors.from_rpc_error(error)
            if isinstance(rejection, errors.DataLossError):
                raise UnreadableError(str(rejection), hint) from None
            raise rejection from None
        deadline_s = time.monotonic() + SETTLED_S_MAX
        while not await self._is_recovered(node, lost.group, response.replica_id):
            if time.monotonic() > deadline_s:
                raise NotRecoveredError(
                    f"shard {lost.group} was forced to one replica, but the cluster map does "
                    f"not show it after {SETTLED_S_MAX:.0f} s",
                    "check the log of its node, and run the command again",
                )
            await asyncio.sleep(POLL_INTERVAL_S)
        return response.lost_bodies

    async def check_copies_unneeded(self) -> None:
        """Raise CopiesNeededError unless all nodes respond, and no repair may need a kept copy."""
        reports = await fetch_damage(self._nodes)
        reports.check()
        names = self._nodes.names
        if reports.errors:
            raise CopiesNeededError(
                "a node that does not respond may need bodies that only the copies have: "
                + " ".join(names[node] for node in reports.errors),
                "start it, or remove it with `mailraft node remove NODE --force`",
            )
        reasons = []
        for node, report in reports.responses.items():
            # A body that counts as lost has already been searched for in all copies.
            needy = [
                each
                for each in report.damaged_replicas
                if damage.is_repair_pending(each) or each.state == damage.IRREPARABLE
            ]
            if needy:
                reasons.append(f"{names[node]} {damage.describe_damage(needy)}")
        if reasons:
            raise CopiesNeededError(
                f"a repair may need the copies: {'; '.join(reasons)}",
                "wait until `mailraft check repair` has finished the repair",
            )

    async def drop(self, copies: Sequence[tuple[int, str]]) -> None:
        """Make nodes delete the copies that they kept from before a recovery.

        Raises MailraftError.
        """
        for node in sorted({node for node, _ in copies}):
            request = pb.DropCopiesRequest(
                cluster_id=self._map.cluster_id,
                copies=[name for index, name in copies if index == node],
            )
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
            try:
                await stub.DropCopies(request, timeout=DROP_S_MAX)
            except grpc.aio.AioRpcError as error:
                raise errors.from_rpc_error(error) from None

    async def _is_recovered(self, node: int, group: GroupId, replica: ReplicaId) -> bool:
        """Return whether the node's cluster map lists the replica as a member and leader of the
        group.
        """
        try:
            current = await self._nodes.fetch_map(node, QUERY_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return False
        shard = current.meta if group == META_GROUP else _find_shard(current.shards, group)
        leads = shard.leader.replica_id == replica
        return leads and replica in {each.replica_id for each in shard.replicas}

    async def _survey(self) -> Surveys:
        request = pb.SurveyRequest(cluster_id=self._map.cluster_id)

        async def survey(node: int) -> pb.SurveyResponse:
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(self._nodes.channel(node))
            response: pb.SurveyResponse = await stub.Survey(request, timeout=QUERY_TIMEOUT_S)
            return response

        start_s = time.monotonic()
        results = await self._nodes.call_all(survey)
        # The calls to the lost nodes time out long after the others have responded.
        elapsed_ms = round((time.monotonic() - start_s) * 1000)
        for response in results.responses.values():
            _add_elapsed_time(response, elapsed_ms)
        for node, error in results.errors.items():
            if isinstance(error, errors.UnimplementedError):
                raise ClusterError(
                    f"node {node} runs a version that does not support this command",
                    "upgrade it to this version first",
                )
        # A node that rejects the call is alive, and must not be abandoned as if it were dead.
        results.check()
        return {each.node_id: each for each in results.responses.values()}


@asynccontextmanager
async def open_recovery(
    operator: AdminClient, credentials: NodeCredentials
) -> AsyncIterator[ForcedRecovery]:
    """Open a ForcedRecovery for the nodes in the cluster map that `operator` returns."""
    async with NodePool(await operator.map(), credentials) as nodes:
        yield ForcedRecovery(nodes)


def _add_elapsed_time(survey: pb.SurveyResponse, elapsed_ms: int) -> None:
    for replica in survey.replicas:
        if replica.HasField("data_age_ms"):
            replica.data_age_ms += elapsed_ms
        if replica.leader_heard_ms:
            replica.leader_heard_ms += elapsed_ms


def _is_still_reading(surveys: Surveys) -> bool:
    """Return whether any node is still inspecting its stored copies of shards."""
    return any(each.pending for node in surveys.values() for each in node.unread)  # tidy: a dict


def _find_shard(shards: Sequence[cluster_pb2.Shard], number: GroupId) -> cluster_pb2.Shard:
    return next(each for each in shards if each.id == number)
