"""A history in which old bodies move to a faulty bucket."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from random import Random
from typing import Any
from unittest import mock

import grpc
from tests.sim.cold.monitor import PackMonitor, describe, read_positions
from tests.sim.cold.storage import (
    UNDELETE_WINDOW_MS,
    SimulatedAccess,
    SimulatedColdStorage,
    use_small_commands,
)
from tests.sim.disasters.account_model import LiveShard, ReadableShard
from tests.sim.disasters.backups import HistoryBackups
from tests.sim.disasters.clock import HOUR_MS, MINUTE_MS
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.cold_nodes import ColdObserver, SuspendableWorker
from tests.sim.disasters.history import DisasterHistory
from tests.sim.disasters.nodes import GROUP, SimulatedNode, format_address
from tests.sim.disasters.processes import SimulatedProcess
from tests.sim.disasters.timeline import Accounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind
from tests.sim.disasters.world import SimulatedWorld

from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.restoring.cold_messages import ColdMoveError
from mailraft.cluster.backup.restoring.restore import ClusterRestoreResult, RestoreTarget
from mailraft.node import server
from mailraft.node.admin.shard_clocks import ShardClockKeeper
from mailraft.node.cold import pack, tasks
from mailraft.node.cold.claims import ClaimKeeper
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.v1 import blob_pb2, blob_pb2_grpc, common_pb2
from mailraft.wire import errors, feature_levels, tokens
from mailraft.wire.credentials import Insecure, open_channel

WAIT_S = 0.5  # A reader waits this long for a replica that may be cut off.


class ColdHistory(DisasterHistory):
    """The state on which the steps in cold_steps.py operate, in addition to all others."""

    def __init__(self, world: SimulatedWorld, *, witness: bool = False) -> None:
        super().__init__(world, witness=witness)
        self.storage = SimulatedColdStorage(world.seed)
        self.bucket = self.storage.bucket
        self.bucket.on_delete = self._on_delete
        self.counts.details = self.storage.counts
        rng = Random(f"settings {world.seed}")
        self.bucket.fault_rate = rng.choice((0.0, 0.03, 0.1))
        self.initial_settings = ColdSettings(
            after_ms=rng.choice((1, MINUTE_MS, HOUR_MS)),
            grace_ms=rng.choice((1, 24)) * HOUR_MS,
            repack_after_ms=rng.choice((1, 24)) * HOUR_MS,
            pack_bytes=rng.choice((150, 300, 4096)),
            pack_wait_ms=rng.choice((1, HOUR_MS)),
        )
        self.backups = _ColdBackups(self)
        self.backups.cold_pack_bytes = rng.choice((0, self.initial_settings.pack_bytes))
        # The intact content of each object that was deleted or damaged.
        self.former_objects: dict[str, bytes] = {}
        self.damaged: set[str] = set()
        # The objects that a history deleted before a forced recovery had abandoned and fenced it.
        self.deleted_by_lost_history: set[str] = set()
        self.lost_monitors: list[PackMonitor] = []
        # The nodes that a forced recovery has left out, if they still run.
        self.old_majority: SimulatedCluster | None = None
        self.fenced_packs: set[str] | None = None  # The old majority must not delete these.
        self._workers: dict[SimulatedProcess, SuspendableWorker] = {}

    @property
    def monitor(self) -> PackMonitor:
        return self.cluster.observer.monitor

    def get_worker(self, node: SimulatedNode) -> SuspendableWorker:
        """Return the worker of a node's latest process."""
        return self._workers.setdefault(node.process, SuspendableWorker(node))

    @contextmanager
    def patch_nodes(self) -> Iterator[None]:
        get_node = self.world.get_calling_node
        with ExitStack() as patches:
            patches.enter_context(use_small_commands())
            for target, name, value in (
                (server, "ColdAccess", lambda _: SimulatedAccess(self.storage, get_node().number)),
                (tasks, "WorkerThread", lambda _: self.get_worker(get_node())),
                # The histories check the rules that must hold even without claims.
                (tasks, "ClaimKeeper", lambda *_: ClaimKeeper(lambda: feature_levels.COLD_STORAGE)),
                # The shard would record the skipped days as jumps, which end no grace period.
                (ShardClockKeeper, "run_round", mock.AsyncMock(return_value=False)),
            ):
                patches.enter_context(mock.patch.object(target, name, value))
            yield

    def create_cluster(self, name: str, **options: Any) -> SimulatedCluster:
        cluster = super().create_cluster(name, **options)
        monitor = PackMonitor(self.storage, self.initial_settings.grace_ms)
        cluster.observer = ColdObserver(monitor, cluster.observer)
        cluster.observer.on_branch = self._on_forced
        self.set_recall(cluster, is_recalling=False)
        return cluster

    def set_recall(self, cluster: SimulatedCluster, *, is_recalling: bool) -> None:
        """Publish the settings that `mailraft cold recall` or `mailraft cold enable` leaves."""
        settings = self.initial_settings
        if is_recalling:
            settings = replace(settings, after_ms=0, recall=True)
        policy = cluster.edit_map().policy
        policy.undelete_window_ms = UNDELETE_WINDOW_MS
        policy.cold_after_ms = settings.after_ms
        policy.cold_recall = settings.recall
        policy.cold_grace_ms = settings.grace_ms
        policy.cold_repack_after_ms = settings.repack_after_ms
        policy.cold_pack_bytes = settings.pack_bytes
        policy.cold_pack_wait_ms = settings.pack_wait_ms

    # ---- checks of requests ----------------------------------------------------------------------

    def _on_delete(self, name: str) -> None:
        owner = self.world.get_calling_node().cluster
        owner.observer.monitor.on_delete(name, self.clock.latest_ms)
        if owner is self.old_majority:
            if name in (self.fenced_packs or ()):
                description = f"the old majority deletes {describe(name)} despite the recovery"
                raise GuaranteeViolation(ViolationKind.UNSAFE_DELETION, description)
            self.deleted_by_lost_history.add(name)
        if name in self.bucket.objects:
            self.former_objects.setdefault(name, self.bucket.objects[name])

    def _on_forced(self, lost: PackMonitor) -> None:
        self.lost_monitors.append(lost)
        self.deleted_by_lost_history |= self.former_objects.keys() - self.damaged
        self.counts.details["forced recoveries with cold bodies"] += bool(lost.locations)

    def list_lost_packs(self) -> set[str]:
        """Return the needed objects that are missing or damaged, each for a permitted reason."""
        lost = self.monitor.needed - (self.bucket.objects.keys() - self.damaged)
        for name in sorted(lost - self.damaged - self.deleted_by_lost_history):
            raise GuaranteeViolation(ViolationKind.LOST, f"{describe(name)} is missing", 1)
        return lost

    @contextmanager
    def suspend_bucket_faults(self) -> Iterator[None]:
        self.clock.skip_ms(MINUTE_MS)  # A node remembers a failed check for a few seconds.
        with mock.patch.multiple(self.bucket, fault_rate=0.0, is_down=False):
            yield

    def put_back_lost_packs(self) -> bool:
        names = self.list_lost_packs()
        self.put_back(names)
        return bool(names)

    def put_back(self, names: Iterable[str]) -> None:
        """Restore needed objects as if the bucket kept old versions."""
        for name in sorted(names):
            self.damaged.discard(name)
            if name in self.monitor.needed or name in self.bucket.objects:
                self.log(f"{describe(name)} is put back")
                self.bucket.objects[name] = self.former_objects[name]

    def check_loss_is_permitted(self, position: Position, name: str) -> None:
        """Check a body that the product could not find again in the bucket."""
        unneeded = self.bucket.objects.keys() - self.monitor.needed
        # A cluster that was restored into the same bucket has other bodies at the same positions.
        cluster_directory = name.partition("/")[0]
        own = [each for each in unneeded if each.startswith(f"{cluster_directory}/")]
        if any(position in read_positions(self.storage, each) for each in own):
            description = f"body {position} is not salvaged, although the bucket has a copy"
            raise GuaranteeViolation(ViolationKind.UNREADABLE, description)
        if any(position in each.deleted for each in self.lost_monitors):
            self.counts.details["bodies that only a lost history had deleted"] += 1
        elif any(position in each.recalled for each in self.lost_monitors):
            self.counts.details["bodies that only a lost history had recalled"] += 1
        else:
            description = f"no copy remains of body {position}, which was in {describe(name)}"
            raise GuaranteeViolation(ViolationKind.LOST, description, 1)

    # ---- reads -----------------------------------------------------------------------------------

    async def fetch(self, node: SimulatedNode, account: str, number: int) -> None:
        """Read a message from a node, and check the bytes or the error."""
        reading = self.model.readings[account]
        position = reading.bodies[number]
        name = self.monitor.locations.get(position)
        faults = self.bucket.faults
        where = f"message {number} on n{node.number}"
        was_level = self.cluster.is_level and not self.cluster.unreachable
        try:
            raw = await _get_blob(node, account, reading.messages[number], is_patient=was_level)
        except errors.MailraftError as error:
            if isinstance(error, errors.BlobCorruptError):
                is_permitted = self.bucket.faults > faults or name in self.list_lost_packs()
            elif isinstance(error, errors.ColdStorageUnavailableError):
                is_permitted = name is not None and self.bucket.faults > 0
            else:
                is_late = isinstance(error, errors.UnavailableError | errors.TimedOutError)
                is_permitted = is_late and not was_level
            if not is_permitted:
                raise GuaranteeViolation(ViolationKind.UNREADABLE, f"{where}: {error!r}") from None
            self.counts.details["reads that failed with the cause"] += 1
            return
        if raw != self.message_factory.get_raw(number):
            raise GuaranteeViolation(ViolationKind.LOST, f"{where} has the wrong content", 1)
        is_local = node.store.body(GROUP, *position) is not None
        self.counts.details["reads of local bodies" if is_local else "reads of cold bodies"] += 1

    def read_all_accounts(self, shard: ReadableShard) -> Accounts:
        if isinstance(shard, LiveShard):
            shard = _ShardWithBucket(shard, self.storage)
        return super().read_all_accounts(shard)


class _ShardWithBucket(LiveShard):
    """Reads cold bodies by the tables of their packs, independently of the product's reader."""

    def __init__(self, shard: LiveShard, storage: SimulatedColdStorage) -> None:
        super().__init__(shard._store, GROUP)
        self._storage = storage

    def body(self, index: int, ordinal: int) -> bytes | None:
        location = rows.read_body(self.view, index, ordinal)
        if location is None:
            return super().body(index, ordinal)
        record = rows.read_pack(self.view, location.pack)
        if record is None or not read_positions(self._storage, record.name):
            return None
        data = self._storage.bucket.objects[record.name]
        content = pack.open_pack(self._storage.keys, record.name, data)
        return next((stored for e, stored in content if e[:2] == (index, ordinal)), None)


class _ColdBackups(HistoryBackups):
    """The backups of a history whose bucket may keep them from reading or writing cold bodies."""

    _history: ColdHistory

    def count_bucket_faults(self) -> int:
        return self._history.bucket.faults

    def check_omissions(self, manifest: BackupManifest, bucket_faults: int) -> None:
        """Fail if a backup omits a body that is local, or whose pack it could have read."""
        history = self._history
        has_faults = history.bucket.faults > bucket_faults
        excused = history.monitor.needed if has_faults else history.list_lost_packs()
        # A purge may have deleted a body while the backup was running.
        omitted = [
            each for each in manifest.shard(GROUP).omitted if each not in history.monitor.deleted
        ]
        if wrong := [
            each for each in omitted if history.monitor.locations.get(each) not in excused
        ]:
            description = f"a backup omits the readable bodies {wrong}"
            raise GuaranteeViolation(ViolationKind.DETECTED_BAD_BACKUP, description)
        if omitted:
            history.counts.details["backups that omit cold bodies"] += 1
            history.log(f"a backup omits {len(omitted)} cold bodies")

    async def restore_cluster(self, target: RestoreTarget) -> ClusterRestoreResult:
        history = self._history
        faults = history.bucket.faults
        try:
            return await super().restore_cluster(target)
        except ColdMoveError:
            if history.bucket.faults == faults:
                raise
            history.log("the bucket interrupts the restore, which is repeated")
            with history.suspend_bucket_faults():
                return await super().restore_cluster(target)


async def _get_blob(node: SimulatedNode, account: str, message: int, *, is_patient: bool) -> bytes:
    request = blob_pb2.GetBlobRequest(
        account_id=account, message_id=tokens.format_message_id(message)
    )
    request.read_options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
    stub = blob_pb2_grpc.BlobServiceStub(open_channel(format_address(node.number), Insecure()))
    try:
        return (await stub.GetBlob(request, timeout=10.0 if is_patient else WAIT_S)).content.raw
    except grpc.aio.AioRpcError as error:
        raise errors.from_rpc_error(error) from None
