"""BackupService, which reads shards and logs for a backup and recreates restored accounts.

A shard is read in the same way as a snapshot: from iterators that are created within one event loop
iteration, one pack at a time, and throttled. The log is read only up to the applied index, so every
entry that is sent is committed. See docs/design/recovery.md.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Protocol

import grpc

from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import backup_service_pb2_grpc, command_pb2, record_pb2
from mailraft.node.admin.backup_source import BackupSource
from mailraft.node.admin.backup_status import BackupStatusFile
from mailraft.node.admin.last_backup import LastBackupTime
from mailraft.node.admin.store_tokens import StoreTokens
from mailraft.node.cold.access import ColdAccess, ColdOptions
from mailraft.node.cold.readiness import RunInThread
from mailraft.node.common.interfaces import ClusterView, Entry, GroupId, LogCorruptError, View
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, EngineError
from mailraft.node.mailstore import divergence_points
from mailraft.node.mailstore.accounts.name_pointers import list_forwarding_targets
from mailraft.node.mailstore.splits import ownership
from mailraft.node.repair.account_history import iter_history
from mailraft.node.repair.body_repair import LocalBodyRepair
from mailraft.node.replica import disk_reads
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.node.runtime.snapshot_frames import end_to_wire, pack_to_wire
from mailraft.node.services import convert, validate
from mailraft.node.services.accounts import first_ids
from mailraft.node.services.names.pointers import prepare_name
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import IdCounters
from mailraft.wire import errors, feature_levels
from mailraft.wire.slots import compute_slot

# The limit of one read step of the log.
STEP_BYTES = 256 * 1024
# The number of messages per ReadContents response.
CONTENTS_PER_RESPONSE = 200
WANTED_BODIES_MAX = 20_000
READ_S, PROPOSE_S = 10.0, 10.0
_LINEARIZABLE = common_pb2.CONSISTENCY_LINEARIZABLE

Context = grpc.aio.ServicerContext[Any, Any]


class BackupHost(Protocol):
    """The methods of the storage node that BackupService uses."""

    @property
    def cluster(self) -> ClusterView: ...

    def replica_for_account(self, account_id: str) -> Replica: ...

    def stamp_ms(self) -> int: ...

    def settle(self, command: command_pb2.Command) -> None: ...

    def admit(self, replica: Replica, command: command_pb2.Command) -> None: ...


class BackupService(backup_service_pb2_grpc.BackupServiceServicer):
    """The internal gRPC service through which backup tools access a node's shards."""

    def __init__(
        self,
        node: BackupHost,
        runtime: Runtime,
        budget: BackgroundBudget,
        cold: ColdAccess | None = None,
        run_in_thread: RunInThread = asyncio.to_thread,
        hold_log: Callable[[GroupId, int], None] = lambda _group, _index: None,
        tokens: StoreTokens | None = None,
        last_backup: LastBackupTime | None = None,
        on_log_read: Callable[[], None] = lambda: None,
        backup_status: BackupStatusFile | None = None,
    ) -> None:
        """Create the service.

        `hold_log` receives the index through which the backup service has archived a log.
        `on_log_read` is called when that service has read to the end of the log.
        """
        self._node, self._budget, self._hold_log = node, budget, hold_log
        self._cold, self._run_in_thread = cold or ColdAccess(ColdOptions()), run_in_thread
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self._tokens, self._last_backup, self._busy = tokens, last_backup, False
        self._on_log_read = on_log_read
        self._backup_status = backup_status
        self._runtime = runtime
        self._was_bucket_down = False

    async def ReadShard(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadShardRequest, context: Context
    ) -> AsyncIterator[pb.ReadShardResponse]:
        if self._busy:
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED, "another backup is running on this node"
            )
        self._busy = True
        try:
            if len(request.wanted_bodies) > WANTED_BODIES_MAX:
                raise errors.BadFieldError(
                    f"wanted_bodies: at most {WANTED_BODIES_MAX} are allowed"
                )
            time_ms = await self._catch_up(request.group)
            last_slot = self._read_last_slot(request)
            throttle = Throttle(self._budget, request.bytes_per_s)
            source = BackupSource(
                self._store,
                request,
                self._cold,
                self._run_in_thread,
                sizer=throttle.sizer,
                suspects_outage=self._was_bucket_down,
            )
            applied = source.snapshot.applied
            begin = pb.ReadShardBegin(
                index=applied.index,
                term=applied.term,
                digest=applied.digest,
                time_ms=time_ms,
                configuration_version=self._version(request.group),
                last_slot=last_slot,
            )
            yield pb.ReadShardResponse(begin=begin)
            async for pack in source.iter_packs():
                yield pb.ReadShardResponse(pack=pack_to_wire(pack))
                await throttle.pace(pack.size_bytes)
            if source.is_bucket_down is not None:
                self._was_bucket_down = source.is_bucket_down
            # A caller of an earlier release would take this frame for a damaged pack.
            if source.omission is not None and request.omit_unreadable_bodies:
                yield pb.ReadShardResponse(omission=source.omission)
            yield pb.ReadShardResponse(end=end_to_wire(source.snapshot))
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        finally:
            self._busy = False

    async def ReadLog(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadLogRequest, context: Context
    ) -> AsyncIterator[pb.ReadLogResponse]:
        try:
            async for response in self._read_entries(request):
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except (LogCorruptError, CorruptionError) as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))

    async def ReadDivergencePoints(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadDivergencePointsRequest, context: Context
    ) -> pb.ReadDivergencePointsResponse:
        response = pb.ReadDivergencePointsResponse()
        try:
            count_max = divergence_points.ACCOUNTS_PER_READ_MAX
            if len(request.account_ids) > count_max:
                raise errors.BadFieldError(f"account_ids: must have at most {count_max} items")
            await self._catch_up(request.group)
            view = self._store.view(request.group)
            for account_id in request.account_ids:
                validate.check_account_id(account_id)
                self._check_owned(request.group, account_id)
                response.accounts.add(points=divergence_points.read_points(view, account_id))
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        return response

    async def ReadContents(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadContentsRequest, context: Context
    ) -> AsyncIterator[pb.ReadContentsResponse]:
        try:
            validate.check_account_id(request.account_id)
            await self._catch_up(request.group)
            self._check_owned(request.group, request.account_id)
            throttle = Throttle(self._budget)
            view = self._store.view(request.group).pin(bulk=True)
            batches = _iter_contents(view, request.account_id)
            async for batch in disk_reads.iterate(self._store.readers, batches):
                yield pb.ReadContentsResponse(messages=batch)
                await throttle.pace(STEP_BYTES)
            # A split may have pruned the rows during the call.
            self._check_owned(request.group, request.account_id)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))

    async def ReadHistory(  # noqa: N802  # the name of the RPC
        self, request: pb.ReadHistoryRequest, context: Context
    ) -> AsyncIterator[pb.ReadHistoryResponse]:
        try:
            validate.check_account_id(request.account_id)
            await self._catch_up(request.group)
            self._check_owned(request.group, request.account_id)
            throttle = Throttle(self._budget)
            view = self._store.view(request.group).pin(bulk=True)
            parts = iter_history(view, request.account_id, request.after_modseq)
            async for part in disk_reads.iterate(self._store.readers, parts):
                yield pb.ReadHistoryResponse(history=part)
                await throttle.pace(STEP_BYTES)
            # A split may have pruned the rows during the call.
            self._check_owned(request.group, request.account_id)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))

    async def RepairBodies(  # noqa: N802  # the name of the RPC
        self, request: pb.RepairBodiesRequest, context: Context
    ) -> pb.RepairBodiesResponse:
        try:
            validate.check_account_id(request.account_id)
            await self._catch_up(request.group)
            throttle = Throttle(self._budget)
            repair = LocalBodyRepair(self._store, request.group, self._run_in_thread, throttle)
            response = await repair.run(request)
            # After a split, the messages would seem not to exist.
            self._check_owned(request.group, request.account_id)
            if request.copies:
                await self._runtime.wait_durable()
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        return response

    async def ReplaceBodies(  # noqa: N802  # the name of the RPC
        self, request: pb.ReplaceBodiesRequest, context: Context
    ) -> pb.ReplaceBodiesResponse:
        try:
            self._replica(request.group)
            throttle = Throttle(self._budget)
            repair = LocalBodyRepair(self._store, request.group, self._run_in_thread, throttle)
            response = await repair.replace(request)
            await self._runtime.wait_durable()
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        return response

    async def RenewStoreToken(  # noqa: N802  # the name of the RPC
        self, request: pb.RenewStoreTokenRequest, context: Context
    ) -> pb.RenewStoreTokenResponse:
        if self._tokens is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "this node stores no tokens")
        try:
            return await asyncio.to_thread(self._tokens.renew, request)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except OSError as error:
            await errors.abort(context, errors.UnavailableError(f"cannot store the token: {error}"))

    async def RecordBackup(  # noqa: N802  # the name of the RPC
        self, request: pb.RecordBackupRequest, context: Context
    ) -> pb.RecordBackupResponse:
        try:
            if self._last_backup is not None:
                await asyncio.to_thread(self._last_backup.record, time.time_ns() // 1_000_000)
        except OSError as error:
            await errors.abort(context, errors.UnavailableError(f"cannot store the time: {error}"))
        return pb.RecordBackupResponse()

    async def RecordStatus(  # noqa: N802  # the name of the RPC
        self, request: pb.RecordStatusRequest, context: Context
    ) -> pb.RecordStatusResponse:
        try:
            if self._backup_status is not None:
                await asyncio.to_thread(self._backup_status.record, request.status)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        except OSError as error:
            await errors.abort(
                context, errors.UnavailableError(f"cannot store the status: {error}")
            )
        return pb.RecordStatusResponse()

    async def CreateRestored(  # noqa: N802  # the name of the RPC
        self, request: pb.CreateRestoredRequest, context: Context
    ) -> pb.CreateRestoredResponse:
        try:
            if not request.validate_only:
                await self._create(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return pb.CreateRestoredResponse()

    # ---- internals -------------------------------------------------------------------------------

    async def _catch_up(self, group: GroupId) -> int:
        """Return the current wall clock time, after applying every write acknowledged before it."""
        time_ms = time.time_ns() // 1_000_000
        await self._replica(group).read(_LINEARIZABLE, deadline_s=now_s() + READ_S)
        return time_ms

    def _replica(self, group: GroupId) -> Replica:
        replica = self._replicas.get(group)
        if replica is None:
            raise errors.ShardNotFoundError(f"this node has no replica of shard {group}")
        if replica.is_witness:
            raise errors.ShardNotFoundError(f"this node is only a witness of shard {group}")
        return replica

    def _read_last_slot(self, request: pb.ReadShardRequest | pb.ReadLogRequest) -> int:
        """Return the highest slot that a shard may own, or refuse a caller that would ignore it."""
        record = ownership.read_split(self._store.view(request.group))
        if record.split_index and not request.follows_splits:
            raise errors.JobConflictError(
                f"shard {request.group} was part of a split, so its backup needs release 0.6.0 or "
                "later; upgrade mailraft on the backup host"
            )
        return record.last_slot

    def _check_owned(self, group: GroupId, account_id: str) -> None:
        slots = ownership.read_slots(self._store.view(group))
        if compute_slot(account_id) not in slots:
            raise errors.StaleRouteError(
                f"shard {group} was split, and another one has this account"
            )

    def _version(self, group: GroupId) -> int:
        """Return a local replica's configuration version, which also counts how often it was
        forced.
        """
        configuration = self._host.configuration(group)
        return configuration.version if configuration is not None else 0

    async def _read_entries(self, request: pb.ReadLogRequest) -> AsyncIterator[pb.ReadLogResponse]:
        group, index = request.group, request.after_index
        time_ms = await self._catch_up(group)
        last_slot = self._read_last_slot(request)
        if not request.keep_position:
            archived = request.archived_index if request.HasField("archived_index") else index
            self._hold_log(group, archived)
        last, version = self._store.applied(group)[0], self._version(group)
        throttle = Throttle(self._budget, request.bytes_per_s)
        remaining_bytes = request.bytes_max or math.inf
        while index < last and remaining_bytes > 0:
            step_bytes = int(
                min(throttle.sizer.scale * STEP_BYTES, max(STEP_BYTES, remaining_bytes))
            )
            entries = await disk_reads.read_entries(
                self._store, group, index + 1, last, step_bytes, throttle.sizer
            )
            # The entries were compacted, possibly during this call.
            if not entries or entries[0].index != index + 1:
                yield pb.ReadLogResponse(
                    complete=True,
                    gap=True,
                    applied_index=last,
                    last_slot=last_slot,
                    time_ms=time_ms,
                    configuration_version=version,
                )
                return
            index = entries[-1].index
            for batch in _divide_entries(entries):
                yield pb.ReadLogResponse(entries=map(entry_to_wire, batch))
            size_bytes = sum(entry.size_bytes for entry in entries)
            remaining_bytes -= size_bytes
            await throttle.pace(size_bytes)
        if index >= last and not request.keep_position:
            self._on_log_read()
        yield pb.ReadLogResponse(
            complete=True,
            time_ms=time_ms,
            applied_index=last,
            configuration_version=version,
            last_slot=last_slot,
        )

    async def _create(self, request: pb.CreateRestoredRequest) -> None:
        validate.check_account_id(request.account_id)
        validate.check_request_id(request.request_id)
        source = IdCounters(next_message=request.next_message, next_mailbox=request.next_mailbox)
        first_ids.check_source(source)
        action = command_pb2.CreateAccount(
            account_id=request.account_id,
            quota_bytes=request.quota_bytes,
            quota_messages=request.quota_messages,
            attributes=request.attributes,
            undelete_window_ms=request.undelete_window_ms,
            restore_epoch=request.restore_epoch,
            last_uid_validity=request.last_uid_validity,
        )
        command = command_pb2.Command(
            time_ms=self._node.stamp_ms(),
            request_id=request.request_id,
            fingerprint=mutations.compute_fingerprint(
                "create_account", action.SerializeToString(deterministic=True)
            ),
            create_account=action,
        )
        if self._node.cluster.feature_level >= feature_levels.UNIQUE_IDS:
            first_ids.set_first_numbers(command.create_account, source, command.time_ms)
        deadline_s = now_s() + PROPOSE_S
        command.create_account.pointer_round = await prepare_name(
            self._node, request.account_id, deadline_s, list_forwarding_targets(action.attributes)
        )
        replica = self._node.replica_for_account(request.account_id)
        self._node.settle(command)
        self._node.admit(replica, command)
        committed = await replica.propose(command, deadline_s=deadline_s)
        reply = mutations.unwrap_reply(committed)
        if reply.WhichOneof("outcome") == "refusal":
            raise convert.to_api_error(reply.refusal)


def _divide_entries(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Divide the entries of a step among responses, because a gRPC message has a size limit."""
    batch = []
    size_bytes = 0
    for entry in entries:
        batch.append(entry)
        size_bytes += entry.size_bytes
        if size_bytes >= STEP_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch


def _iter_contents(view: View, account_id: str) -> Iterator[list[pb.MessageContent]]:
    """Yield the messages of an account in batches. Raises AccountNotFoundError."""
    prefix = keys.account_prefix(compute_slot(account_id), account_id.encode())
    if view.get(keys.account_record(prefix)) is None:
        raise errors.AccountNotFoundError(f"there is no account {account_id!r}")
    live_rows = view.scan(keys.message_record(prefix), keys.message_record(prefix, keys.INDEX_END))
    expunged_rows = view.scan(
        keys.expunged_record(prefix), keys.expunged_record(prefix, keys.INDEX_END)
    )
    rows = chain(
        (_to_content(record_pb2.MessageRecord.FromString(value)) for _, value in live_rows),
        (
            _to_content(record_pb2.ExpungedRecord.FromString(value).message, expunged=True)
            for _, value in expunged_rows
        ),
    )
    while batch := list(islice(rows, CONTENTS_PER_RESPONSE)):
        yield batch


def _to_content(record: record_pb2.MessageRecord, *, expunged: bool = False) -> pb.MessageContent:
    return pb.MessageContent(
        message=record.message,
        sha256=record.sha256,
        expunged=expunged,
        internal_time_ms=record.internal_time_ms,
    )
