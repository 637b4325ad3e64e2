"""ControlService, with which the controller gets reports, changes members and moves leaders.

Only nodes of this cluster may call it, as verified by their certificates (see
node/peers/identity.py).
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from mailraft.common.saturation import process_saturation
from mailraft.internal.v1 import control_pb2, control_pb2_grpc
from mailraft.node.admin.backup_status import BackupStatusFile
from mailraft.node.admin.cold_storage import ColdState
from mailraft.node.admin.last_backup import LastBackupTime
from mailraft.node.admin.replica_reports import ReplicaReports
from mailraft.node.admin.replica_sizes import divide_store, measure_live_bytes
from mailraft.node.admin.shard_clocks import ShardClockKeeper
from mailraft.node.admin.voting import VotingMonitor
from mailraft.node.common.interfaces import META_GROUP, ClusterView, GroupId
from mailraft.node.common.limited_accounts import LimitedAccounts
from mailraft.node.common.recovery_point import LastRecoveryPoint
from mailraft.node.common.throttle import LoopLag
from mailraft.node.engine.disk_space import DiskSpace
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.peers.identity import require_node_certificate
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.node.runtime.splitter import Splitter
from mailraft.node.services.full_suppression_lists import FullSuppressionLists
from mailraft.wire import errors, feature_levels

DEADLINE_MAX_S = 30.0
SIZE_AGE_S = 10.0  # Listing the data directory is too slow to do for every report.

Context = grpc.aio.ServicerContext[Any, Any]


class ControlService(control_pb2_grpc.ControlServiceServicer):
    """The internal gRPC service through which the controller manages a node's replicas."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        *,
        lag: LoopLag,
        clocks: PeerClocks,
        shard_clocks: ShardClockKeeper,
        space: DiskSpace,
        digests: DigestExchange,
        repairs: RepairManager,
        cold: ColdState,
        splitter: Splitter,
        voting: VotingMonitor,
        version: str,
        auto_rebalance: bool,
        disk_device: int,
        last_backup: LastBackupTime,
        backup_status: BackupStatusFile,
        limited_accounts: LimitedAccounts,
        full_lists: FullSuppressionLists,
        recovery_point: LastRecoveryPoint,
    ) -> None:
        self._recovery_point = recovery_point
        self._shard_clocks = shard_clocks
        self._view, self._runtime = view, runtime
        self._store, self._replicas = runtime.store, runtime.replicas
        self._lag, self._clocks, self._space = lag, clocks, space
        self._repairs, self._version, self._auto_rebalance = repairs, version, auto_rebalance
        self._cold, self._splitter, self._last_backup = cold, splitter, last_backup
        self._backup_status = backup_status
        self._limited_accounts = limited_accounts
        self._full_lists = full_lists
        self._used_bytes, self._used_s = 0, float("-inf")
        self._disk_device = disk_device
        self._copy_space = runtime.copy_space
        self._reports = ReplicaReports(runtime, digests, splitter)
        self._estimated_for = (0, 0)  # The version of the reports and the size of the store.
        self._voting = voting

    async def Report(  # noqa: N802  # the name of the RPC
        self, request: control_pb2.ReportRequest, context: Context
    ) -> control_pb2.ReportResponse:
        await require_node_certificate(context, self._view)
        if request.HasField("recovery_point"):
            self._recovery_point.record(request.recovery_point)
        voting = await self._voting.verify() if request.verify else self._voting.report()
        usage = self._store.disk_usage()
        if now_s() - self._used_s > SIZE_AGE_S:
            self._used_s = now_s()
            self._used_bytes = await asyncio.to_thread(self._store.approximate_bytes)
        self._reports.update(rebuilds_all=request.verify)
        stalled = self._cold.list_problems()
        report = control_pb2.ReportResponse(
            node_id=self._view.node,
            version=self._version,
            # The leader may run a later version, which must not take an open level for complete.
            feature_level=max(feature_levels.get_allowed_level(), self._view.feature_level),
            epoch=self._view.epoch,
            replicas_version=self._reports.version,
            disk_used_bytes=self._used_bytes,
            disk_free_bytes=usage.free_bytes,
            disk_total_bytes=usage.total_bytes,
            disk_full=self._space.full,
            disk_reserve_bytes=self._copy_space.reserve.bytes_for(usage.total_bytes),
            disk_live_bytes=measure_live_bytes(self._store),
            disk_device=self._disk_device,
            disk_reclaiming=self._store.has_retired or bool(self._store.list_dropped()),
            clocks=self._shard_clocks.build_report(),
            clock_ahead_ms=self._clocks.skew_ms(),
            monotonic_ms=int(now_s() * 1000),
            loop_lag_ms=self._lag.worst_ms,
            saturation_percent=process_saturation.percent,
            flush_ms=self._runtime.flush_ms,
            voting=voting,
            repairing=self._repairs.quarantine_reason,
            damage=self._repairs.damage,
            damaged_replicas=self._repairs.list_damage(),
            kept_copies=self._repairs.copies.kept_names,
            auto_rebalance=self._auto_rebalance,
            last_backup_time_ms=self._last_backup.time_ms,
            backup_status=self._backup_status.read(),
            limited_accounts=self._limited_accounts.list_current(),
            full_suppression_lists=self._full_lists.list_current(),
            cold_problem=self._cold.monitor.problem,
            cold_stalled_shards=sorted(stalled),
            cold_shared_shards=self._cold.list_shared(),
            cold_stall_cause=stalled[min(stalled)] if stalled else "",
            address=next(p.address for p in self._view.peers() if p.node == self._view.node),
        )
        self._estimate_sizes(report)
        if request.known_replicas_version != report.replicas_version:
            report.replicas.extend(self._reports.get_all())
        return report

    async def ChangeMembers(  # noqa: N802  # the name of the RPC
        self, request: control_pb2.ChangeMembersRequest, context: Context
    ) -> control_pb2.ChangeMembersResponse:
        await require_node_certificate(context, self._view)
        try:
            self._require_leader(request.group)
            index = await self._runtime.change_members(
                request.group,
                request.expected_version,
                tuple(sorted(request.voters)),
                tuple(sorted(request.learners)),
                deadline_s=now_s() + _timeout_s(context),
            )
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return control_pb2.ChangeMembersResponse(index=index)

    async def HandOver(  # noqa: N802  # the name of the RPC
        self, request: control_pb2.HandOverRequest, context: Context
    ) -> control_pb2.HandOverResponse:
        await require_node_certificate(context, self._view)
        try:
            self._require_leader(request.group)
            deadline_s = now_s() + _timeout_s(context)
            if not await self._runtime.transfer(
                request.group, request.replica_id, deadline_s=deadline_s
            ):
                raise errors.ReplicaLaggingError(
                    f"shard {request.group}: no other replica took over leadership in time"
                )
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return control_pb2.HandOverResponse()

    async def ChangeSplit(  # noqa: N802  # the name of the RPC
        self, request: control_pb2.ChangeSplitRequest, context: Context
    ) -> control_pb2.ChangeSplitResponse:
        await require_node_certificate(context, self._view)
        if request.group == META_GROUP:
            await errors.abort(context, errors.JobConflictError("the meta group cannot be split"))
        try:
            replica, deadline_s = self._require_leader(request.group), now_s() + _timeout_s(context)
            record = await self._splitter.propose(replica, request.command, deadline_s)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return control_pb2.ChangeSplitResponse(split=record)

    # ---- internals -------------------------------------------------------------------------------

    def _estimate_sizes(self, report: control_pb2.ReportResponse) -> None:
        """Tell the copies how much disk space each replica needs, if that may have changed."""
        live_bytes = report.disk_live_bytes or report.disk_used_bytes
        if (report.replicas_version, live_bytes) != self._estimated_for:
            self._estimated_for = report.replicas_version, live_bytes
            self._copy_space.set_replica_sizes(divide_store(live_bytes, self._reports.get_all()))

    def _require_leader(self, group: GroupId) -> Replica:
        replica = self._replicas.get(group)
        if replica is None:
            raise errors.ShardNotFoundError(f"this node has no replica of shard {group}")
        if not replica.leadership.leading:
            raise replica.not_leader_error()
        return replica


def _timeout_s(context: Context) -> float:
    remaining_s: float | None = context.time_remaining()
    return DEADLINE_MAX_S if remaining_s is None else min(remaining_s * 0.9, DEADLINE_MAX_S)
