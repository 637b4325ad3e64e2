"""Assembles a storage node in stages: store, consensus, peers, replicas, repair and services."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Protocol

import grpc
from grpc_health.v1 import health
from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.common.background import (
    BackgroundRunner,
    BackgroundTask,
)
from mailraft.common.process_tasks import TASK_METRICS, export_task_metrics
from mailraft.internal.v1 import (
    audit_service_pb2_grpc,
    backup_service_pb2_grpc,
    clock_pb2_grpc,
    cold_storage_service_pb2_grpc,
    command_pb2,
    control_pb2_grpc,
    deletion_log_service_pb2_grpc,
    inspect_service_pb2_grpc,
    name_pointer_service_pb2_grpc,
    pack_service_pb2_grpc,
    peer_service_pb2_grpc,
    recovery_service_pb2_grpc,
    repair_pb2_grpc,
    restore_service_pb2_grpc,
    search_index_service_pb2_grpc,
    share_pointer_service_pb2_grpc,
)
from mailraft.node import services
from mailraft.node.admin.backup import BackupService
from mailraft.node.admin.backup_status import BackupStatusCollector, BackupStatusFile
from mailraft.node.admin.cold_storage import ColdState, ColdStateCollector, ColdStorageService
from mailraft.node.admin.collector import NodeCollector
from mailraft.node.admin.control import ControlService
from mailraft.node.admin.disk_probe import DiskProbe
from mailraft.node.admin.hot_spots import HotSpots
from mailraft.node.admin.inspect import InspectService
from mailraft.node.admin.last_backup import LastBackupTime
from mailraft.node.admin.packs import PackService
from mailraft.node.admin.readiness import check_readiness
from mailraft.node.admin.search_index import SearchIndexService
from mailraft.node.admin.shard_clocks import ShardClockKeeper, keeps_clock
from mailraft.node.admin.store_tokens import StoreTokens
from mailraft.node.admin.voting import VotingMonitor
from mailraft.node.audit.expiry import MAX_DAYS_DEFAULT, DeletionLogExpiry
from mailraft.node.audit.files import choose_directory
from mailraft.node.audit.recorder import observe_command
from mailraft.node.audit.service import DeletionLogService
from mailraft.node.audit.writer import MAX_BYTES_DEFAULT, DeletionLogWriter
from mailraft.node.cold.access import ColdAccess, ColdOptions
from mailraft.node.cold.disk_check import RESERVE_FACTOR
from mailraft.node.cold.monitor import AccessMonitor
from mailraft.node.cold.reader import ColdReader
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.cold.tasks import ColdTasks
from mailraft.node.common.command_policies import get_policy
from mailraft.node.common.interfaces import (
    MAP_FILE,
    META_GROUP,
    ClusterView,
    GroupId,
    ReplicaId,
    StateMachine,
)
from mailraft.node.common.leader_zones import list_preferred_nodes
from mailraft.node.common.limited_accounts import LimitedAccounts
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.recovery_point import LastRecoveryPoint
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.quorum_reads import ReplicaPosition
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.archive_holds import ArchiveHolds
from mailraft.node.engine.disk_space import (
    DiskReserve,
    DiskSpace,
    declare_disk_check,
    declare_garbage_collection,
)
from mailraft.node.engine.errors import DiskError, FileDamagedError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.options import StoreOptions
from mailraft.node.mailstore.splits import ownership
from mailraft.node.native.library import core
from mailraft.node.peers.agreement import Digests
from mailraft.node.peers.clocks import PeerClocks, declare_clock_check
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.peers.grpc_stream import PEER_OPTIONS
from mailraft.node.peers.identity import OwnName
from mailraft.node.peers.incoming import FrameReceiver
from mailraft.node.peers.listener import PeerListener
from mailraft.node.peers.positions import PositionExchange
from mailraft.node.peers.service import PeerService
from mailraft.node.peers.snapshot_receiver import SnapshotReceiver
from mailraft.node.peers.snapshot_sender import SnapshotSender
from mailraft.node.peers.streams import PeerStreams
from mailraft.node.peers.unknown_callers import UnknownCallers
from mailraft.node.query_index.cache import QUERY_CACHE_BYTES_DEFAULT, QueryCache
from mailraft.node.query_index.saver import TABLES_DIRECTORY, TableSaver
from mailraft.node.query_index.table_files import TableFiles
from mailraft.node.recovery.install import InstallService
from mailraft.node.recovery.map_changes import MapAdopter
from mailraft.node.recovery.removal import RemovalPolicy
from mailraft.node.recovery.service import RecoveryService
from mailraft.node.recovery.witness_log import connect_to_witnesses
from mailraft.node.repair.body_audit import AuditService
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.repair.files import FileRepairer
from mailraft.node.repair.pack_scrub import PackScrub
from mailraft.node.repair.peers import RepairClient
from mailraft.node.repair.rebuild import open_store
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.repair.scrub import SavedCopy, Scrub
from mailraft.node.repair.service import RepairService
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import ReplicaWorklist, is_mail_leader, is_mail_replica
from mailraft.node.runtime.deletion_markers import MarkerCompactor
from mailraft.node.runtime.dropped_replicas import DroppedReplicaReclaimer
from mailraft.node.runtime.erasure_schedule import ErasureScheduler, declare_wal_trimming
from mailraft.node.runtime.full_disk_purge import FullDiskPurger
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.housekeeper import STEP_MESSAGES, Housekeeper
from mailraft.node.runtime.log_expiry import LogExpiry
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.node.runtime.splitter import Splitter
from mailraft.node.runtime.timeouts import TimeoutAdopter, read_promise_bound_s
from mailraft.node.runtime.witness_disk import check_witness_space, declare_log_compaction
from mailraft.node.search_index.copying import LeaderIndexClient
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services.base import BoundService, HandlerWrapper
from mailraft.node.services.full_suppression_lists import FullSuppressionLists
from mailraft.node.services.leftovers.sweeper import LeftoverSweeper
from mailraft.node.services.names.pointers import NamePointers
from mailraft.node.services.names.service import NamePointerService
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.node.services.reading import pages
from mailraft.node.services.reading.local_summary import summarize_blob
from mailraft.node.services.reparse import Reparser
from mailraft.node.services.rights.pointer_service import SharePointerService
from mailraft.node.services.rights.pointers import SharePointerWriter
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import bodies, election_timeout, errors, expiry, feature_levels
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import (
    CONNECTIONS_MAX,
    AnyCredentials,
    add_port,
    build_server_options,
)
from mailraft.wire.memory import process_budget
from mailraft.wire.server.audit import AuditLog
from mailraft.wire.server.factory import create_server
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import AdmissionControl, CallerLimiter, CallerLimits
from mailraft.wire.server.revocation import RevocationList
from mailraft.wire.server.rpc_metrics import RpcMetrics
from mailraft.wire.server.slow_log import SlowLog
from mailraft.wire.slots import compute_slot

# The limits on concurrent calls and streams. Further callers receive OVERLOADED. One call may carry
# a batch of 256 requests.
CALLS_MAX = 4_096
STREAMS_MAX = 4_096
# A stopping node waits at most this long for other nodes to take over its leadership, which
# normally takes milliseconds.
LEADERSHIP_TRANSFER_S = 1.0
LOG_CACHE_RATIO = 0.04  # The cached log entries of all shards share this much of a memory budget.


class NodeMaps(ClusterView, services.Maps, Protocol):
    """The interface to the cluster map that a node and its services use."""

    revoked: RevocationList


@dataclass(frozen=True, slots=True)
class NodeOptions:
    data_dir: Path
    listen_address: str
    credentials: AnyCredentials
    store: StoreOptions = StoreOptions()  # noqa: RUF009  # immutable
    consensus: RaftSettings = RaftSettings()  # noqa: RUF009  # immutable
    reserve: DiskReserve = DiskReserve()  # noqa: RUF009  # immutable
    registry: CollectorRegistry = field(default_factory=lambda: REGISTRY)
    slow_call_ms: int = 0  # Slower calls are logged; 0 disables this.
    audit_file: Path | None = None  # None writes audit records to the normal log.
    # The key that pseudonymizes account ids, the same one that the log of this process uses.
    account_key: bytes = field(default_factory=lambda: secrets.token_bytes(32))
    page_cache_bytes: int = pages.CACHE_BYTES_DEFAULT  # 0 disables the cache.
    scrub_bytes_per_s: int | None = None  # None adapts the rate, and 0 disables automatic passes.
    connections_max: int = CONNECTIONS_MAX  # Further connections are closed.
    caller_limits: CallerLimits = CallerLimits()  # noqa: RUF009  # immutable
    search_index: bool = True
    search_index_on_demand: bool = False
    peer_address: str | None = None  # With None, peers send their Raft messages over gRPC.
    auto_rebalance: bool = False
    cold: ColdOptions = ColdOptions()  # noqa: RUF009  # immutable
    query_cache_bytes: int = QUERY_CACHE_BYTES_DEFAULT
    deletion_log_bytes: int = MAX_BYTES_DEFAULT
    deletion_log_days: int = MAX_DAYS_DEFAULT


class NodeServer:
    """A storage node that runs in this process, on the current event loop.

    It implements the node protocol that the handlers in services/base.py depend on. Construction
    either succeeds completely or releases everything that it opened. Components are stopped in the
    reverse order of their start.
    """

    def __init__(
        self,
        *,
        options: NodeOptions,
        maps: NodeMaps,
        meta: StateMachine | None = None,
        failed: asyncio.Future[None] | None = None,
    ) -> None:
        """Open the store and its replicas, without starting any task.

        `failed` receives the error if the node later cannot continue. Raises an engine error if,
        for example, the data directory belongs to another cluster, is locked by another process, or
        has lost writes.
        """
        directory, loop = options.data_dir, asyncio.get_running_loop()
        self._options, self.cluster, self._event_loop = options, maps, loop
        self._cached_name = -1, ""  # Caches this node's name for one map epoch.
        self._version, self.cold_access = version("mailraft"), ColdAccess(options.cold)
        self._hot_spots = HotSpots(lambda account: maps.shard_of_slot(compute_slot(account)), now_s)
        self.failed = failed if failed is not None else loop.create_future()
        self._stopping, self._grace_s, self._cleanups = asyncio.Event(), 0.0, AsyncExitStack()
        with ExitStack() as resources:
            # The log closes last, because replicas that stop still add records.
            self._deletion_log = self._new_deletion_log()
            resources.callback(self._deletion_log.close)
            # Open the store, and create the Raft host and its runtime.
            self._store = open_store(directory, maps, options.store)
            self._file_repairer: FileRepairer | None = None
            resources.callback(self._close_store)
            maps.restore_feature_level(self._store.feature_level)
            host = _new_raft_host(maps.node, options)
            self._metrics = metrics = _new_metrics(options.registry)
            export_task_metrics(options.registry)
            self.cold_reader = ColdReader(self.cold_access, metrics.cold, now_s)
            self._runtime = runtime = Runtime(
                self._store, host, options.consensus, metrics, options.reserve
            )
            resources.callback(runtime.close)
            runtime.observe_command = partial(observe_command, self._deletion_log)
            # Create the components that communicate with peers.
            self.timer, self._lag = runtime.timer, runtime.timer.lag
            self.budget = BackgroundBudget(self._lag.recent_lag_ms, self._store.get_stalled_s)
            self._space = DiskSpace(options.reserve, lambda: host.full_peers)
            self._space.update(self._store.disk_usage())
            self._clocks = PeerClocks(self.wall_ms, self.now_s, lambda: len(maps.peers()))
            metrics.clock_skew.set_function(lambda: self._clocks.skew_ms() / 1000)
            self._streams = PeerStreams(
                maps,
                options.credentials,
                runtime.submit,
                self._clocks,
                self._space,
                metrics.peer_transport,
                get_allowance_s=self._get_allowance_s,
                revoked=maps.revoked,
            )
            self._audit = AuditLog(options.audit_file, account_key=options.account_key)
            self._frames = FrameReceiver(maps, runtime, self._clocks, self._streams.reconnect_now)
            self._listener = PeerListener(
                self._frames,
                options.credentials,
                self._audit.record,
                options.connections_max,
                maps.revoked,
            )
            self._snapshots = SnapshotSender(
                maps, runtime, options.credentials, Throttle(self.budget)
            )
            self._snapshot_receiver = SnapshotReceiver(maps, runtime)
            self._channels = ChannelCache(options.credentials, cluster_id=maps.cluster_id)
            self._positions = PositionExchange(maps, runtime, self._channels)
            # Open the replicas, and the components that detect and repair their damage.
            rebuilds = quarantine.read_reason(directory) is not None
            self._hosting = hosting = ReplicaManager(maps, runtime, meta, rebuilds=rebuilds)
            self.digest_exchange = DigestExchange(
                maps, runtime, hosting, self._channels, metrics, self.archive_holds
            )
            self._copies = KeptCopies(directory)
            self._repairs = self._new_repairs()
            hosting.start()
            self.splitter = self._new_splitter()
            self.search_index = self._new_search_index(metrics)
            resources.callback(self.search_index.close)
            self.cold = self._new_cold_tasks(metrics)
            resources.callback(self.cold.close)
            self._scrub = self._new_scrub()
            self._cleanups.callback(resources.pop_all().close)

    @cached_property
    def _voting(self) -> VotingMonitor:
        disk = DiskProbe(self._options.data_dir, now_s)
        return VotingMonitor(
            self.cluster, self._runtime, disk, self._streams.is_revoked, self._channels
        )

    def _new_deletion_log(self) -> DeletionLogWriter:
        options = self._options
        return DeletionLogWriter(
            choose_directory(options.audit_file, options.data_dir, self.cluster.node),
            options.deletion_log_bytes,
            data_dir=options.data_dir,
            wall_ms=self.wall_ms,
            on_drop=lambda count: self._metrics.dropped_deletion_records.inc(count),  # noqa: PLW0108 - the metrics are created later
        )

    def _new_repairs(self) -> RepairManager:
        repairs = RepairManager(
            self._options.data_dir,
            self.cluster,
            self._runtime,
            self._hosting,
            self.digest_exchange,
            self._copies,
            peers=RepairClient(self.cluster, self._channels),
            budget=self.budget,
            abort=self._abort,
        )
        self._store.on_damage(repairs.on_file_damage)
        repairs.files.start()
        self._file_repairer = repairs.files
        self.digest_exchange.announce_missing = repairs.bodies.announce
        self.digest_exchange.on_missing = repairs.on_missing_elsewhere
        self._snapshots.approve_snapshot = repairs.snapshot_guard.approve
        self._snapshot_receiver.check_omitted = repairs.snapshot_guard.check_omitted
        return repairs

    def _new_splitter(self) -> Splitter:
        splitter = Splitter(
            self.cluster,
            self._runtime,
            self.budget,
            stamp_ms=self.stamp_ms,
        )
        self._hosting.on_split_changed = splitter.wake
        return splitter

    @cached_property
    def shard_clocks(self) -> ShardClockKeeper:
        """The keeper of the clocks of the groups that this node leads."""
        return ShardClockKeeper(
            self._runtime.replicas.values,
            self._clocks,
            now_s=self.now_s,
            set_conflict_s=self._metrics.clock_conflict.set,
            feature_level=lambda: self.cluster.feature_level,
            worklist=self._new_worklist(keeps_clock),
        )

    def _new_worklist(self, includes: Callable[[Replica], bool]) -> ReplicaWorklist:
        return ReplicaWorklist(
            self._runtime.replicas,
            self._runtime.changes,
            includes=includes,
            wall_ms=self.wall_ms,
            get_settings=lambda: (self.cluster.feature_level, self.policy()),
        )

    @cached_property
    def name_pointers(self) -> NamePointers:
        """The pointers that find the names of accounts and aliases in any spelling."""
        return NamePointers(self, self.cluster, self._channels, Throttle(self.budget))

    @cached_property
    def share_pointers(self) -> SharePointerWriter:
        """The writer of the pointers through which grantees find their shares."""
        return SharePointerWriter(
            self,
            PointerClient(self, self._channels),
            self._new_worklist(is_mail_leader),
            Throttle(self.budget),
            lambda: self.name_pointers.current_round,
        )

    @cached_property
    def leftover_sweeper(self) -> LeftoverSweeper:
        """The task that removes what deleted accounts, aliases and messages have left behind."""
        leaders = self._new_worklist(is_mail_leader)
        return LeftoverSweeper(
            self,
            PointerClient(self, self._channels),
            Throttle(self.budget),
            replicas=partial(self._replicas_to_maintain, leaders),
            dismiss=leaders.dismiss,
            is_ready=self._is_ready_for_sweep,
        )

    def _is_ready_for_sweep(self, replica: Replica) -> bool:
        is_restoring = self.cluster.current().HasField("restore")
        return not is_restoring and self.name_pointers.has_all_targets(replica)

    @cached_property
    def archive_holds(self) -> ArchiveHolds:
        """The log entries that are kept for the backup service."""
        return ArchiveHolds(self._store, now_s)

    def _new_search_index(self, metrics: NodeMetrics) -> SearchIndex:
        options = self._options
        index = SearchIndex(
            options.data_dir,
            self._store,
            self.replicas,
            metrics,
            enabled=options.search_index,
            cold_reader=self.cold_reader,
            budget=self.budget,
            leaders=LeaderIndexClient(self.cluster, self._channels),
            on_demand=options.search_index_on_demand,
            cold_after_ms=lambda: self.policy().cold_after_ms,
        )
        self._space.on_update = index.on_disk_space
        return index

    def _open_query_index(self) -> QueryCache:
        options = self._options
        files = TableFiles(options.data_dir / TABLES_DIRECTORY)
        self.query_cache = cache = QueryCache(
            options.query_cache_bytes, files, self._store.generation
        )
        self.table_saver = TableSaver(
            cache, files, self.replicas, lambda: self._space.full, Throttle(self.budget)
        )
        options.registry.register(cache)
        return cache

    def _new_cold_tasks(self, metrics: NodeMetrics) -> ColdTasks:
        worklist = self._new_worklist(is_mail_leader)
        return ColdTasks(
            self.cluster,
            self._runtime,
            self.cold_access,
            channels=self._channels,
            reserve=self._options.reserve,
            holds=self.archive_holds,
            metrics=metrics.cold,
            throttle=Throttle(self.budget),
            replicas=self.replicas,
            maintained=partial(self._replicas_to_maintain, worklist),
            dismiss=worklist.dismiss,
            settings=lambda: ColdSettings.from_policy(self.policy()),
            stamp_ms=self.stamp_ms,
            summarize=summarize_blob,
            report_damage=self._repairs.on_body_damage,
        )

    def _new_scrub(self) -> Scrub:
        options, replicas = self._options, self._runtime.replicas
        self.pack_scrub = PackScrub(self.cold.context, replicas)
        saved_map = SavedCopy(self.cluster.is_saved_map_intact, self.cluster.rewrite_saved_map)
        return Scrub(
            options.data_dir,
            self._store,
            bytes_per_s=options.scrub_bytes_per_s,
            budget=self.budget,
            findings=self._repairs,
            stopped=self._list_failed_groups,
            copies={options.data_dir / MAP_FILE: saved_map},
            check_packs=self.pack_scrub.scrub,
        )

    @cached_property
    def _stopped_replicas(self) -> ReplicaWorklist:
        """The replicas that have stopped, none of which is ever dismissed."""
        return self._new_worklist(lambda replica: replica.stopped)

    def _list_failed_groups(self) -> list[GroupId]:
        """Return the groups whose replicas have stopped for another reason than a failed read."""
        stopped = {each.group for each in self._stopped_replicas.list_pending()}
        return sorted(stopped - self._runtime.unreadable_replicas.keys())

    # ---- lifecycle -------------------------------------------------------------------------------

    async def start(
        self,
        extra: Sequence[BoundService] = (),
        wrap: HandlerWrapper | None = None,
        add_internal: Callable[[grpc.aio.Server], None] | None = None,
    ) -> str:
        """Start serving, including the `extra` services, and return the listening address.

        `add_internal` registers services outside the public API. Raises OSError if the port is in
        use, in which case everything is closed again.
        """
        try:
            return await self._start(extra, wrap, add_internal)
        except BaseException:
            await self.stop(0.0)
            raise

    async def _start(
        self,
        extra: Sequence[BoundService],
        wrap: HandlerWrapper | None,
        add_internal: Callable[[grpc.aio.Server], None] | None,
    ) -> str:
        options = self._options
        runtime = self._runtime
        server = self._new_server()
        page_cache = pages.PageCache(options.page_cache_bytes)
        options.registry.register(page_cache)
        options.registry.register(self._voting)
        limited_accounts = LimitedAccounts()
        full_lists = FullSuppressionLists(self)
        health_service = await services.register(
            server,
            self,
            self.cluster,
            self._version,
            self._stopping,
            extra=extra,
            wrap=wrap,
            index=self.search_index,
            pages=page_cache,
            query_cache=self._open_query_index(),
            limited_accounts=limited_accounts,
            full_lists=full_lists,
        )
        cold = self._add_cold_storage_service(server)
        peers = self._add_node_services(server, cold, limited_accounts, full_lists)
        if add_internal is not None:
            add_internal(server)
        if options.peer_address is not None:
            self._listener.start(options.peer_address)
            self._cleanups.push_async_callback(self._listener.stop)
        port = add_port(server, options.listen_address, options.credentials)
        options.registry.register(
            NodeCollector(
                runtime, self._snapshots.metrics, self._space, self._lag, self._scrub, self._repairs
            )
        )
        running = self._create_task(
            runtime.run(self._streams.send, self._snapshots.enqueue), "runtime"
        )
        self._cleanups.push_async_callback(asyncio.wait, [running])
        self._cleanups.push_async_callback(runtime.stop)
        self._cleanups.push_async_callback(self._channels.close)
        self._cleanups.push_async_callback(self._copies.close)
        self._cleanups.push_async_callback(self.cold_reader.close)
        # These tasks start first, so that they keep running while the node hands over leadership.
        for component in (self._snapshots, self._snapshot_receiver, self.digest_exchange):
            self.start_task(component.declare_task())
        self._cleanups.push_async_callback(self._streams.stop)
        await server.start()
        self._cleanups.push_async_callback(self._end_calls, server, health_service, peers)
        self._streams.refresh()
        for task in self._declare_tasks(cold):
            self.start_task(task)
        return f"{options.listen_address.rpartition(':')[0]}:{port}"

    def _declare_tasks(self, cold: ColdState) -> Iterable[BackgroundTask]:
        runtime = self._runtime
        maintained = self._replicas_to_maintain
        removal = RemovalPolicy(self.cluster, runtime, self.digest_exchange, self._copies)
        timeouts = TimeoutAdopter(runtime.host, self._options.data_dir, self.policy)
        timeouts.adopt()
        yield MapAdopter(
            self.cluster,
            runtime,
            self._hosting,
            removal,
            self._streams,
            listeners=(
                timeouts.adopt,
                self.search_index.refresh,
                self.splitter.wake,
                self._adopt_leader_zones,
            ),
        ).declare_task()
        yield timeouts.declare_task()
        yield self._deletion_log.declare_task()
        yield declare_clock_check(self._clocks, runtime.transfer_all_leadership)
        yield declare_disk_check(
            self._space, self._store.disk_usage, runtime.transfer_all_leadership
        )
        yield declare_garbage_collection(self._space, self._store.collect_garbage)
        yield DroppedReplicaReclaimer(self._store).declare_task()
        yield declare_log_compaction(runtime)
        yield self._scrub.declare_task()
        yield from self._repairs.declare_tasks()
        yield self.splitter.declare_task()
        yield runtime.copy_space.declare_task()
        yield self.splitter.prefetcher.declare_task()
        yield self.search_index.declare_task()
        yield self.table_saver.declare_task()
        yield self.table_saver.eraser.declare_task()
        yield cold.monitor.declare_task()
        untidy = self._new_worklist(is_mail_leader)
        housekeeper = Housekeeper(
            partial(self._replicas_to_maintain, untidy),
            now_s=self.now_s,
            stamp_ms=self.stamp_ms,
            settle=self.settle,
            feature_level=lambda: self.cluster.feature_level,
            policy=self.policy,
            dismiss=untidy.dismiss,
        )
        yield housekeeper.declare_task()
        yield from self._declare_purge_tasks(housekeeper)
        unparsed = self._new_worklist(is_mail_leader)
        yield Reparser(
            self,
            partial(self._replicas_to_maintain, unparsed),
            Throttle(self.budget),
            self._metrics.rederived,
            unparsed.dismiss,
        ).declare_task()
        if self.cold_access.is_configured:
            yield self.cold.scheduler.declare_task()
            yield self.cold.claims.declare_task(self.cold.context, maintained)
        yield self.cold.reclaimer.declare_task()

    def _declare_purge_tasks(self, housekeeper: Housekeeper) -> Iterable[BackgroundTask]:
        """Declare the tasks that remove deleted mail from the state, the logs and the files."""
        yield FullDiskPurger(
            self._list_full_shards,
            propose=housekeeper.propose,
            stamp_ms=self.stamp_ms,
            policy=self.policy,
            throttle=Throttle(self.budget),
        ).declare_task()
        yield LogExpiry(
            self._runtime,
            self.archive_holds,
            wall_ms=self.wall_ms,
            is_disk_full=lambda: self._space.full,
            are_peers_serving=self.digest_exchange.are_peers_serving,
        ).declare_task()
        yield declare_wal_trimming(self._store)
        yield DeletionLogExpiry(
            self._deletion_log,
            self._options.deletion_log_days,
            lambda: filter(is_mail_replica, self._replicas_to_maintain()),
            self.wall_ms,
        ).declare_task()
        yield self.leftover_sweeper.declare_task()
        replicas = self._new_worklist(is_mail_replica)
        yield MarkerCompactor(self._store, replicas, lambda: self._space.full).declare_task()
        yield ErasureScheduler(self._store, self.wall_ms, lambda: self._space.full).declare_task()

    def _list_full_shards(self) -> Iterable[Replica]:
        if self.cluster.feature_level < feature_levels.EARLY_PURGE:
            return
        if not (self._space.full or self._runtime.host.full_peers):
            return
        for replica in self._replicas_to_maintain():
            members = self._runtime.host.configuration(replica.group)
            if members and replica.leadership.leading and self._space.is_any_full(members.voters):
                yield replica

    async def stop(self, grace_s: float) -> None:
        """Transfer leadership away, finish running calls within `grace_s`, then flush and close."""
        self._grace_s = grace_s
        await self._cleanups.aclose()

    def checks(self) -> Mapping[str, str]:
        """Return the readiness checks by name, each with its reason for failing or "" if it
        passes.
        """
        return {
            "serving": "shutting down" if self._stopping.is_set() else "",
            "clock": "skewed against the clocks of its peers" if self._clocks.is_skewed else "",
            **check_readiness(self._runtime, self._voting),
        }

    def start_task(self, task: BackgroundTask) -> None:
        """Start a background task that is cancelled when the node stops."""
        runner = BackgroundRunner(TASK_METRICS, self.timer.sleep)
        running = self._create_task(runner.run(task), task.name)
        self._cleanups.push_async_callback(_cancel, running)

    def _create_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Create a task that the node depends on, so that an error in it fails the node."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, running: asyncio.Task[None]) -> None:
        if running.cancelled() or self.failed.done():
            return
        error = running.exception()
        if error is not None:
            self.failed.set_exception(error)

    def _abort(self, error: FileDamagedError) -> None:
        """Stop serving and fail the node because its store is damaged.

        Safe to call from any thread.
        """

        def end() -> None:
            for replica in self._runtime.replicas.values():
                replica.stop("the store of this node is damaged")
            self._runtime.halt()
            if not self.failed.done():
                self.failed.set_exception(error)

        self._event_loop.call_soon_threadsafe(end)

    async def _end_calls(
        self, server: grpc.aio.Server, health_service: health.aio.HealthServicer, peers: PeerService
    ) -> None:
        is_healthy = not self.failed.done()
        if is_healthy:
            transfer_s = LEADERSHIP_TRANSFER_S + self._get_allowance_s()
            await self._runtime.prepare_shutdown(deadline_s=now_s() + transfer_s)
        self._stopping.set()
        # All services report NOT_SERVING from here on.
        await health_service.enter_graceful_shutdown()
        stopping = asyncio.ensure_future(server.stop(self._grace_s))
        if is_healthy:
            # The new leaders commit the entries proposed here and report that on their streams, so
            # the peer streams are closed last.
            await self._runtime.wait_idle(deadline_s=now_s() + self._grace_s)
        peers.close()
        await self._listener.stop()
        await stopping

    def _close_store(self) -> None:
        # RocksDB cannot close a log that it failed to write. That failure was already reported as
        # the reason for stopping.
        is_clean = False
        try:
            if self._file_repairer is not None:
                self._file_repairer.prepare_close()
            with suppress(*(DiskError,) if self.failed.done() else ()):
                self._store.close()
            is_clean = not self.failed.done()
        finally:
            if self._file_repairer is not None:
                self._file_repairer.finish(is_clean=is_clean)

    # ---- services and background tasks -----------------------------------------------------------

    def _new_server(self) -> grpc.aio.Server:
        options = self._options
        calls = RpcMetrics(options.registry)
        slow = SlowLog(options.slow_call_ms, "handler", self._lag.get_worst_lag_ms)
        interceptor = Interceptor(
            self._audit.record,
            CallerLimiter(options.caller_limits),
            (calls.on_call_end, slow.on_call_end, self._hot_spots.on_call_end),
            (calls.on_stream_start,),
            admission=AdmissionControl(CALLS_MAX, STREAMS_MAX),
            revoked=self.cluster.revoked,
            is_callee=OwnName(self.cluster).matches,
        )
        self.admission = interceptor.admission
        return create_server(
            build_server_options(options.connections_max, PEER_OPTIONS), interceptor
        )

    def _add_cold_storage_service(self, server: grpc.aio.Server) -> ColdState:
        """Register the service and the metrics that report on cold storage."""
        access, options = self.cold_access, self._options
        monitor = AccessMonitor(access, self.replicas, lambda: bool(self.policy().cold_after_ms))
        state = ColdState(
            monitor,
            self.replicas,
            lambda replica: (
                self.pack_scrub.find_problem(replica.group)
                or self.cold.scheduler.get_problem(replica)
                or self.cold.claims.get_problem(replica)
            ),
            self.cold.claims.is_shared,
            lambda: access.is_configured,
        )

        def get_recall_space_bytes() -> int:
            usage = self._store.disk_usage()
            reserve_bytes = options.reserve.bytes_for(usage.total_bytes)
            return max(0, usage.free_bytes - RESERVE_FACTOR * reserve_bytes)

        service = ColdStorageService(
            self.cluster,
            access,
            self.cold.readiness,
            state,
            is_recalling=lambda: self.policy().cold_recall,
            get_recall_space_bytes=get_recall_space_bytes,
        )
        cold_storage_service_pb2_grpc.add_ColdStorageServiceServicer_to_server(service, server)
        options.registry.register(ColdStateCollector(state))
        return state

    def _add_node_services(
        self,
        server: grpc.aio.Server,
        cold: ColdState,
        limited_accounts: LimitedAccounts,
        full_lists: FullSuppressionLists,
    ) -> PeerService:
        """Register the internal services that peers, operators and the controller call."""
        view, runtime, options = self.cluster, self._runtime, self._options
        peers = PeerService(
            view,
            self._frames,
            self._listener,
            self._snapshot_receiver,
            self.digest_exchange,
            self._positions,
        )
        last_backup = LastBackupTime(options.data_dir)
        backup_status = BackupStatusFile(options.data_dir)
        options.registry.register(BackupStatusCollector(backup_status.read))
        recovery_point = LastRecoveryPoint(now_s)
        control = ControlService(
            view,
            runtime,
            lag=self._lag,
            clocks=self._clocks,
            shard_clocks=self.shard_clocks,
            space=self._space,
            digests=self.digest_exchange,
            repairs=self._repairs,
            cold=cold,
            splitter=self.splitter,
            version=self._version,
            voting=self._voting,
            auto_rebalance=self._options.auto_rebalance,
            disk_device=options.data_dir.stat().st_dev,
            last_backup=last_backup,
            backup_status=backup_status,
            limited_accounts=limited_accounts,
            full_lists=full_lists,
            recovery_point=recovery_point,
        )
        audit = AuditService(self._store, self._scrub, self._repairs, self.budget, self.pack_scrub)
        packs = PackService(
            self.cold.context,
            runtime.replicas,
            self.pack_scrub,
            self.cold.scheduler.get_shard,
            self.cold.claims,
            lambda: view.feature_level,
        )
        recovery = RecoveryService(
            view,
            runtime,
            self._hosting,
            self._copies,
            self._version,
            connect_to_witnesses(view, options.credentials),
            self._repairs.bodies.record_missing,
            recovery_point=recovery_point,
        )
        inspection = InspectService(
            view, self._hot_spots, options.credentials, options.data_dir, options.account_key
        )
        peer_service_pb2_grpc.add_PeerServiceServicer_to_server(peers, server)
        clock_pb2_grpc.add_ClockServiceServicer_to_server(self.shard_clocks, server)
        control_pb2_grpc.add_ControlServiceServicer_to_server(control, server)
        audit_service_pb2_grpc.add_AuditServiceServicer_to_server(audit, server)
        backup_service_pb2_grpc.add_BackupServiceServicer_to_server(
            BackupService(
                self,
                runtime,
                self.budget,
                self.cold_access,
                hold_log=self.archive_holds.record_read,
                tokens=StoreTokens(options.data_dir),
                last_backup=last_backup,
                backup_status=backup_status,
                on_log_read=self._metrics.backup_log_read.set_to_current_time,
            ),
            server,
        )
        pack_service_pb2_grpc.add_PackServiceServicer_to_server(packs, server)
        recovery_service_pb2_grpc.add_RecoveryServiceServicer_to_server(recovery, server)
        restore_service_pb2_grpc.add_InstallServiceServicer_to_server(
            InstallService(view, runtime, self._hosting), server
        )
        repair_pb2_grpc.add_RepairServiceServicer_to_server(
            RepairService(view, self._repairs), server
        )
        inspect_service_pb2_grpc.add_InspectServiceServicer_to_server(inspection, server)
        deletion_log_service_pb2_grpc.add_DeletionLogServiceServicer_to_server(
            DeletionLogService(self._deletion_log), server
        )
        search_index_service_pb2_grpc.add_SearchIndexServiceServicer_to_server(
            SearchIndexService(self.search_index, view), server
        )
        name_pointer_service_pb2_grpc.add_NamePointerServiceServicer_to_server(
            NamePointerService(self), server
        )
        share_pointer_service_pb2_grpc.add_SharePointerServiceServicer_to_server(
            SharePointerService(self), server
        )
        return peers

    def _replicas_to_maintain(self, worklist: ReplicaWorklist | None = None) -> Iterable[Replica]:
        """Return the replicas to maintain, or none until a majority agrees with the local clock.

        Much of the maintenance is irreversible, so it must not run with a wrong time. With a
        worklist, only its pending replicas are returned.
        """
        if self._clocks.is_skewed or not self._clocks.agreed_ms():
            return ()
        return self.replicas() if worklist is None else worklist.list_pending()

    # ---- the interface for the handlers (services/base.py) ---------------------------------------

    @property
    def node_name(self) -> str:
        cluster = self.cluster
        if self._cached_name[0] != cluster.epoch:
            names = (each.name for each in cluster.peers() if each.node == cluster.node)
            self._cached_name = cluster.epoch, next(names)
        return self._cached_name[1]

    def replica_for_account(self, account_id: str) -> Replica:
        self.budget.note_activity()
        slot = compute_slot(account_id)
        shard = self.cluster.shard_of_slot(slot)
        replica = self._runtime.replicas.get(shard)
        if replica is None and self.cluster.get_pending_attempt(shard):
            raise errors.NoLeaderError(f"shard {shard} is being restored from a backup")
        if replica is None or replica.is_witness:
            problem = "has no replica" if replica is None else "is only a witness"
        elif replica.stopped or slot in ownership.read_slots(replica.view):
            return replica
        else:
            problem = "awaits the cluster map that follows the split"
        raise errors.StaleRouteError(
            f"node {self.node_name} {problem} of shard {shard}",
            detail=error_pb2.StaleRoute(
                epoch=self.cluster.epoch, shard=shard, cluster_id=self.cluster.cluster_id
            ),
        )

    def replicas(self) -> Iterable[Replica]:
        """Return this node's full replicas of mail shards, which excludes the meta group."""
        replicas = self._runtime.replicas.items()
        return [each for group, each in replicas if group != META_GROUP and not each.is_witness]

    def get_replica(self, shard: GroupId) -> Replica | None:
        """Return the one of `replicas` that belongs to a shard, or None if there is none."""
        replica = self._runtime.replicas.get(shard)
        return None if replica is None or shard == META_GROUP or replica.is_witness else replica

    @property
    def role_version(self) -> int:
        """A number that rises when a replica opens, stops, or knows another leader or term."""
        return self._runtime.changes.role_version

    @property
    def unknown_callers(self) -> UnknownCallers:
        return self._frames.unknown_callers

    def may_have_newer_map(self, peer: int) -> bool:
        """Return whether a peer has announced a later epoch, or cannot announce any."""
        announced_epoch = self._frames.map_epochs.get(peer, 0)
        return announced_epoch > self.cluster.epoch or self._voting.is_silent(peer)

    def list_sole_groups(self) -> dict[GroupId, int]:
        return self._hosting.list_sole_groups()

    def witnesses(self) -> Iterable[Replica]:
        return [each for each in self._runtime.replicas.values() if each.is_witness]

    @property
    def meta(self) -> Replica | None:
        """This node's replica of the meta group, or None if it has none."""
        return self._runtime.replicas.get(META_GROUP)

    def body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        """Return a verified message body in its stored encoding, or None if missing or damaged.

        A damaged body is also scheduled for repair.
        """
        encoded = self._store.body(group, index, ordinal)
        if encoded is None or bodies.is_intact(encoded):
            return encoded
        self._repairs.on_body_damage(group, (index, ordinal))
        return None

    async def fetch_body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        return await self._repairs.bodies.fetch(group, (index, ordinal))

    def is_irreparable(self, error: Exception) -> bool:
        return isinstance(error, FileDamagedError) and self._repairs.is_irreparable(error.file_name)

    def digests(self, group: GroupId) -> Digests:
        return self.digest_exchange.digests(group)

    def differing(self, group: GroupId) -> Collection[ReplicaId]:
        return self.digest_exchange.differing(group)

    def position(self, group: GroupId) -> ReplicaPosition | None:
        return self._positions.local_position(group)

    async def other_positions(
        self, own: ReplicaPosition, group: GroupId, count: int, *, deadline_s: float
    ) -> list[ReplicaPosition]:
        return await self._positions.query_others(
            own, group, count, within_s=deadline_s - self.now_s()
        )

    def _adopt_leader_zones(self) -> None:
        self._runtime.host.prefer_leaders(list_preferred_nodes(self.cluster.current()))

    def policy(self) -> cluster_pb2.LevelPolicy:
        return self.cluster.current().policy

    def _get_allowance_s(self) -> float:
        return election_timeout.get_allowance_s(self.policy())

    def now_s(self) -> float:
        return now_s()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def stamp_ms(self) -> int:
        return self._clocks.stamp_ms()

    def settle(self, command: command_pb2.Command) -> None:
        level = self.cluster.feature_level
        if level >= feature_levels.UNDELETE_WINDOW:
            command.undelete_window_ms = self.policy().undelete_window_ms
        action = command.WhichOneof("action")
        if get_policy(command).small_steps and level >= feature_levels.SMALL_STEPS:
            command.step_messages = STEP_MESSAGES
        if command.HasField("do_chore") and level >= feature_levels.MODSEQ_FLOOR:
            command.do_chore.keep_modseq_floor = True
        if action == "update_account" and level >= feature_levels.WEB_SESSIONS:
            command.update_account.end_web_sessions = command.update_account.HasField("disabled")
        if action == "update_account" and level >= feature_levels.PUSH_SUBSCRIPTIONS:
            update = command.update_account
            update.end_push_subscriptions = update.HasField("disabled")
        if action == "update_account" and level >= feature_levels.LOGIN_REVOCATION:
            command.update_account.revoke_logins = command.update_account.HasField("disabled")
        command.record_marks = level >= feature_levels.JMAP
        # The native core of 1.0.0 leaves a command with this field to Python, so others omit it.
        changes_documents = action == "write_documents" or bool(command.append.document_changes)
        if changes_documents and level >= feature_levels.RESERVED_COLLECTIONS:
            command.collections_level = level
        has_attributes = action in (
            "create_account",
            "update_account",
            "create_mailbox",
            "update_mailbox",
        )
        if has_attributes and level >= feature_levels.RESERVED_ATTRIBUTES:
            command.attributes_level = level
        if level >= feature_levels.EXPIRY:
            if action == "do_chore":
                command.do_chore.keep_recoverable = True
            elif action == "update_mailbox" and command.update_mailbox.role in expiry.SETTINGS:
                command.update_mailbox.record_role_change = True

    def admit(self, replica: Replica, command: command_pb2.Command) -> None:
        self.shard_clocks.observe_request(command)
        check_witness_space(self._runtime.host, replica.group, command)
        members = self._runtime.host.configuration(replica.group)
        self._space.admit(command, members.voters if members is not None else ())


def _new_raft_host(node: int, options: NodeOptions) -> RaftHost:
    host = RaftHost(
        node,
        seed=secrets.randbits(64),
        settings=options.consensus,
        promise_bound_s=read_promise_bound_s(options.data_dir),
    )
    if process_budget.limit_bytes is not None:
        host.log_cache_max_bytes = int(process_budget.limit_bytes * LOG_CACHE_RATIO)
    process_budget.register(
        "raft_log_cache", host, RaftHost.measure_log_cache, host.log_cache_max_bytes
    )
    return host


def _new_metrics(registry: CollectorRegistry) -> NodeMetrics:
    metrics = NodeMetrics(registry)
    metrics.native_core.set(not core.unavailable_reason)
    return metrics


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
