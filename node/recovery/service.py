"""RecoveryService, which recovers groups that have permanently lost their majority.

It lists the remaining copies of each group, and forces one of them to continue as the only voter.
That can be the local replica or a quarantined copy. The service makes no decisions: an operator
chooses, based on the responses of all nodes (see cluster/ops/recovery.py).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

import grpc

from mailraft.internal.v1 import record_pb2, recovery_service_pb2, recovery_service_pb2_grpc
from mailraft.node.common.interfaces import (
    META_GROUP,
    AppendEntries,
    ClusterView,
    Configuration,
    GroupId,
    HardState,
    LogCorruptError,
    ReplicaId,
    SaveHardState,
    TruncateLog,
    Write,
    is_witness,
    replica_id,
)
from mailraft.node.common.recovery_point import LastRecoveryPoint
from mailraft.node.consensus import forcing
from mailraft.node.consensus.messages import DamagedEntryError
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.records import encode_configuration
from mailraft.node.engine.snapshot import SnapshotDamagedError
from mailraft.node.peers.identity import require_node_certificate
from mailraft.node.recovery import parent_copy, witness_log
from mailraft.node.recovery.copy_import import ImportedCopy, import_copy, neutralize_configuration
from mailraft.node.recovery.witness_log import WitnessLogSource, WitnessTail
from mailraft.node.repair.copies import KeptCopies, UnreadableCopyError
from mailraft.node.repair.copy_reader import to_surveyed_replica
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire import errors

log = logging.getLogger(__name__)

# A leader that made contact within this time, which exceeds every election timeout, may still be
# alive.
LEADER_CONTACT_S = 5.0

Context = grpc.aio.ServicerContext[Any, Any]


class RecoveryService(recovery_service_pb2_grpc.RecoveryServiceServicer):
    """The internal gRPC service for the forced recovery of shards that lost their quorum."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        hosting: ReplicaManager,
        copies: KeptCopies,
        version: str,
        witnesses: WitnessLogSource | None = None,
        record_missing: Callable[[GroupId], Awaitable[None]] | None = None,
        *,
        recovery_point: LastRecoveryPoint | None = None,
    ) -> None:
        """`record_missing` makes the node search for the bodies that a replica lacks."""
        self._recovery_point = recovery_point or LastRecoveryPoint(now_s)
        self._record_missing = record_missing
        self._witnesses = witnesses
        self._view, self._runtime, self._hosting = view, runtime, hosting
        self._copies, self._version = copies, version
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self._parents = parent_copy.ParentCopies(view, runtime, hosting)
        self._importing: set[GroupId] = set()

    async def Survey(  # noqa: N802  # the name of the RPC
        self, request: recovery_service_pb2.SurveyRequest, context: Context
    ) -> recovery_service_pb2.SurveyResponse:
        await self._require_same_cluster(request.cluster_id, context)
        return await self.build_survey()

    async def Force(  # noqa: N802  # the name of the RPC
        self, request: recovery_service_pb2.ForceRequest, context: Context
    ) -> recovery_service_pb2.ForceResponse:
        await self._require_same_cluster(request.cluster_id, context)
        try:
            response = await self.force_group(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return response

    async def ReadWitnessLog(  # noqa: N802  # the name of the RPC
        self, request: recovery_service_pb2.ReadWitnessLogRequest, context: Context
    ) -> AsyncIterator[recovery_service_pb2.ReadWitnessLogResponse]:
        await require_node_certificate(context, self._view)
        await self._require_same_cluster(request.cluster_id, context)
        try:
            async for response in witness_log.read_local_log(self._store, request):
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except (EngineError, LogCorruptError) as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))

    async def ListCopiedMail(  # noqa: N802  # the name of the RPC
        self, request: recovery_service_pb2.ListCopiedMailRequest, context: Context
    ) -> AsyncIterator[recovery_service_pb2.ListCopiedMailResponse]:
        await self._require_same_cluster(request.cluster_id, context)
        try:
            responses = self._copies.list_mail(
                request.copy, request.group, with_settings=request.with_settings
            )
            async with aclosing(responses):
                async for response in responses:
                    yield response
        except (UnreadableCopyError, OSError) as error:
            await errors.abort(context, errors.DataLossError(str(error)))

    async def DropCopies(  # noqa: N802  # the name of the RPC
        self, request: recovery_service_pb2.DropCopiesRequest, context: Context
    ) -> recovery_service_pb2.DropCopiesResponse:
        await self._require_same_cluster(request.cluster_id, context)
        await self._copies.drop(request.copies)
        log.warning("an operator has deleted these copies: %s", " ".join(request.copies))
        return recovery_service_pb2.DropCopiesResponse(copies=self._copies.kept_names)

    async def build_survey(self) -> recovery_service_pb2.SurveyResponse:
        """Return the response to Survey: this node's replicas and its quarantined and kept
        copies.
        """
        result = await self._copies.survey()
        for each in result.copies:  # An unreadable copy does not even reveal its replica id.
            each.replica_id = each.replica_id or replica_id(self._view.node, 0)
        return recovery_service_pb2.SurveyResponse(
            node_id=self._view.node,
            version=self._version,
            epoch=self._view.epoch,
            replicas=[self._survey_replica(each) for each in self._replicas.values()],
            copies=[*result.copies, *self._parents.survey()],
            unread=result.unread,
            kept=self._copies.kept_names,
            is_splitting=bool(self._store.forks.by_parent)
            or not all(map(self._view.members, self._replicas)),
        )

    async def force_group(
        self, request: recovery_service_pb2.ForceRequest
    ) -> recovery_service_pb2.ForceResponse:
        """Force a replica or a copy to become the only voter, and return the response to Force.

        If this raises MailraftError, nothing has changed.
        """
        replica = self._replicas.get(request.group)
        if is_witness(request.replica_id) or (replica is not None and replica.is_witness):
            raise errors.JobConflictError(
                f"shard {request.group} cannot continue from a witness, which stores no mail; "
                "recover from a full replica, or restore a backup"
            )
        lost_bodies, tail = 0, await self._fetch_witness_tail(request)
        if request.copy or (replica is not None and not self._is_running(request.group)):
            result, lost_bodies = await self._force_from_copy(request, tail)
        else:
            # The check and the change run between the same two Raft steps, so the check still
            # holds.
            result = await self._run_between_steps(lambda: self._force_local(request, tail))
        # Other copies may have these bodies, and must not be dropped before they were searched.
        if lost_bodies and self._record_missing is not None:
            await self._record_missing(request.group)
        await self._runtime.wait_durable()
        return recovery_service_pb2.ForceResponse(
            replica_id=result.voters[0],
            configuration=encode_configuration(result),
            lost_bodies=lost_bodies,
        )

    # ---- internals -------------------------------------------------------------------------------

    async def _require_same_cluster(self, cluster_id: str, context: Context) -> None:
        if cluster_id != self._view.cluster_id:
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION, "this node belongs to another cluster"
            )

    def _is_running(self, group: GroupId) -> bool:
        """Return whether consensus runs a replica, and has started it with its applied index."""
        is_unreadable = group in self._runtime.unreadable_replicas
        return not is_unreadable and self._host.status(group) is not None

    def _survey_replica(self, replica: Replica) -> recovery_service_pb2.SurveyedReplica:
        status = self._host.status(replica.group)
        configuration = self._host.configuration(replica.group)
        position = self._host.position(replica.group, replica.applied_index)
        is_running = self._is_running(replica.group)
        if not is_running or status is None or configuration is None or position is None:
            return self._survey_stored(replica)
        result = recovery_service_pb2.SurveyedReplica(
            group=replica.group,
            replica_id=replica.replica,
            stopped=replica.stopped,
            amnesic=position.rejoining,
            configuration=encode_configuration(configuration),
            term=status.term,
            commit_index=status.commit_index,
            leader=self._recent_leader(replica.group),
            applied_index=replica.applied_index,
            refilling=self._store.is_lost(replica.group),
        )
        if replica.is_witness:
            result.base_index = self._store.log_range(replica.group)[0]
        result.last_term, result.last_index = self._host.log_end(replica.group)
        heard_s = now_s() - self._host.leader_heard_s(replica.group)
        result.leader_heard_ms = 0 if status.leading else max(0, round(heard_s * 1000))
        age_ms = self._recovery_point.measure_age_ms(replica.group)
        # A replica that was created or emptied since then does not have that data.
        is_complete = replica.replica in configuration.voters and not result.amnesic
        if age_ms is not None and is_complete and not result.refilling:
            result.data_age_ms = age_ms
        clock = replica.view.get(keys.SHARD_CLOCK)
        if clock is not None:
            result.clock_ms = record_pb2.ClockRecord.FromString(clock).clock_ms
        return result

    def _survey_stored(self, replica: Replica) -> recovery_service_pb2.SurveyedReplica:
        """Describe a replica that consensus no longer runs, using only its stored data."""
        try:
            result = to_surveyed_replica(replica.group, self._store.measure_extent(replica.group))
            result.store_bytes = self._store.approximate_bytes()
        except (EngineError, LogCorruptError) as error:
            return recovery_service_pb2.SurveyedReplica(
                group=replica.group,
                replica_id=replica.replica,
                stopped=True,
                damage=f"it cannot be read: {error}",
            )
        return result

    def _recent_leader(self, group: GroupId) -> ReplicaId:
        """Return a group's leader, or 0 if the leader has not made contact recently.

        The time is checked because an isolated replica can still remember its last leader.
        """
        status = self._host.status(group)
        if status is None:
            return 0
        has_recent_contact = now_s() - self._host.leader_heard_s(group) < LEADER_CONTACT_S
        return status.leader if status.leading or has_recent_contact else 0

    def _check(self, request: recovery_service_pb2.ForceRequest) -> None:
        """Raise a MailraftError with the reason if the local replica cannot be forced as
        requested.
        """
        group, replica = request.group, self._replicas.get(request.group)
        if replica is None:
            raise errors.ShardNotFoundError(f"this node has no replica of shard {group}")
        if replica.replica != request.replica_id:
            raise errors.ReplicaNotFoundError(
                f"the replica of shard {group} on this node has the id {replica.replica:#x}"
            )
        if replica.stopped or self._host.status(group) is None:
            raise errors.JobConflictError(f"the replica of shard {group} on this node is stopped")
        self._require_no_leader(group)
        _check_successor(replica.replica)
        end = self._host.log_end(group)
        if end != (request.last_term, request.last_index):
            raise errors.JobConflictError(
                f"the log of shard {group} now ends at {end[1]}, not at {request.last_index}"
            )

    async def _fetch_witness_tail(
        self, request: recovery_service_pb2.ForceRequest
    ) -> WitnessTail | None:
        """Fetch the witness's entries that a request names, unless it was already executed."""
        configuration = self._host.configuration(request.group)
        is_done = configuration is not None and _is_done(request, configuration)
        if not request.HasField("witness") or (is_done and not request.copy):
            return None
        assert self._witnesses is not None, "this service cannot connect to other nodes"
        read = recovery_service_pb2.ReadWitnessLogRequest(
            cluster_id=self._view.cluster_id, group=request.group, span=request.witness
        )
        try:
            return await witness_log.fetch_tail(self._witnesses, read)
        except DamagedEntryError as error:
            raise errors.DataLossError(
                f"the witness's log of shard {request.group} is damaged, and nothing has "
                f"changed: {error}"
            ) from error

    def _build_tail_writes(self, group: GroupId, tail: WitnessTail) -> list[Write]:
        """Return the writes that continue the local log with that of a witness."""
        stored = self._store.load(group)
        if stored.applied_index > tail.after_index:
            raise errors.JobConflictError(
                f"shard {group} has applied more entries since the survey"
            )
        tail.check_continues(group, witness_log.get_term(self._store, group, tail.after_index))
        term = max(stored.hard_state.term, tail.entries[-1].term)
        conflicting = [TruncateLog(group, tail.after_index + 1)]
        return [
            *(conflicting if stored.last_index > tail.after_index else ()),
            SaveHardState(group, HardState(term + 1)),
            AppendEntries(group, tuple(map(neutralize_configuration, tail.entries))),
        ]

    def _force_local(
        self, request: recovery_service_pb2.ForceRequest, tail: WitnessTail | None
    ) -> Configuration:
        configuration = self._host.configuration(request.group)
        if configuration is not None and _is_done(request, configuration):
            return configuration
        self._check(request)
        if tail is not None:
            writes = self._build_tail_writes(request.group, tail)
            return self._hosting.force_with_copy(request.group, writes)
        return self._hosting.force(request.group)

    async def _run_between_steps[T](self, work: Callable[[], T]) -> T:
        """Run `work` between two Raft steps, and return its result or raise its error here.

        Otherwise the error would be raised in the runtime's loop.
        """
        outcome: list[T | Exception] = []

        def run_guarded() -> None:
            try:
                outcome.append(work())
            except (errors.MailraftError, EngineError, OSError) as error:
                outcome.append(error)

        await self._runtime.run_between_steps(run_guarded)
        [result] = outcome
        if isinstance(result, Exception):
            raise result
        return result

    # ---- from a copy -----------------------------------------------------------------------------

    async def _force_from_copy(
        self, request: recovery_service_pb2.ForceRequest, tail: WitnessTail | None
    ) -> tuple[Configuration, int]:
        """Force a group from a copy, and return the new configuration and the count of lost
        bodies.
        """
        group = request.group
        if group in self._importing:
            raise errors.JobConflictError(f"a copy of shard {group} is already being imported")
        self._importing.add(group)
        try:
            if request.copy == parent_copy.COPY_NAME:
                request = await self._fork_parent(group)
            imported = await self._import(request, tail)
            try:
                result = await self._run_between_steps(
                    lambda: self._force_imported(request, imported)
                )
            except BaseException:
                self._store.drop_generation(group, imported.generation)
                raise
        except (UnreadableCopyError, SnapshotDamagedError, DamagedEntryError) as error:
            raise errors.DataLossError(
                f"the copy of {_shard_name(group)} in {request.copy or 'the live store'} cannot be "
                f"read, and nothing has changed: {error}"
            ) from error
        except (EngineError, OSError) as error:
            raise errors.JobConflictError(
                f"the copy of {_shard_name(group)} cannot be imported, and nothing has "
                f"changed: {error}"
            ) from error
        finally:
            self._importing.discard(group)
        if imported.lost_bodies:
            log.error("shard %d: %d bodies could not be read", group, imported.lost_bodies)
        return result, imported.lost_bodies

    async def _fork_parent(self, group: GroupId) -> recovery_service_pb2.ForceRequest:
        """Create a quarantined replica from its parent, and return the request that forces it."""

        def begin() -> GroupId:
            self._require_no_leader(group)
            if group in self._replicas and self._store.measure_extent(group).last_term:
                self._keep_copy(group)
            return self._parents.begin(group)

        parent = await self._run_between_steps(begin)
        try:
            await self._parents.copy(parent)
            await self._run_between_steps(lambda: self._parents.adopt(group))
        finally:
            self._parents.end(parent)
        index, term, _ = self._store.applied(group)
        return recovery_service_pb2.ForceRequest(group=group, last_index=index, last_term=term)

    async def _import(
        self, request: recovery_service_pb2.ForceRequest, tail: WitnessTail | None
    ) -> ImportedCopy:
        group, name = request.group, request.copy
        self._require_no_leader(group)
        if not name:
            # A quarantined replica in the live store is first copied, and then read like any other
            # copy.
            name = await self._run_between_steps(lambda: self._keep_copy(group))
        was_hosted = group in self._replicas
        if not was_hosted:
            members = Configuration(0, (request.replica_id,))
            await self._run_between_steps(
                lambda: self._hosting.create_placeholder(group, request.replica_id, members)
            )
        end = request.last_term, request.last_index
        try:
            async with aclosing(self._copies.frames(name, group, end[1])) as frames:
                return await import_copy(self._runtime, group, frames, end, tail)
        except BaseException:
            if not was_hosted:
                await self._run_between_steps(lambda: self._hosting.remove(group))
            raise

    def _force_imported(
        self, request: recovery_service_pb2.ForceRequest, imported: ImportedCopy
    ) -> Configuration:
        group = request.group
        self._require_no_leader(group)
        local_extent = self._store.measure_extent(group)
        _check_successor(local_extent.replica)
        self._keep_copy(group)
        return self._hosting.force_with_copy(
            group, imported.build_writes(group, local_extent.configuration, local_extent.term)
        )

    def _keep_copy(self, group: GroupId) -> str:
        reason = f"shard {group}: an operator forced it to continue from another copy"
        return self._copies.keep(self._store, group, reason)

    def _require_no_leader(self, group: GroupId) -> None:
        leader = self._recent_leader(group)
        if leader:
            raise errors.JobConflictError(f"shard {group} has a leader, {leader:#x}")


def _shard_name(group: GroupId) -> str:
    """Return a shard's name as the command line spells it, such as "meta" or "s3"."""
    return "meta" if group == META_GROUP else f"s{group}"


def _check_successor(replica: ReplicaId) -> None:
    if not forcing.has_successor(replica):
        raise errors.JobConflictError(f"replica {replica:#x} has had too many forced recoveries")


def _is_done(request: recovery_service_pb2.ForceRequest, configuration: Configuration) -> bool:
    if not forcing.has_successor(request.replica_id):
        return False
    return configuration.voters == (forcing.successor_id(request.replica_id),)
