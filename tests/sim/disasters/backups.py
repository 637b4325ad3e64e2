"""The backup store of a history, and the states that its backups must restore."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.disasters.account_model import CorruptAccountError, is_omitted, list_accounts
from tests.sim.disasters.nodes import GROUP
from tests.sim.disasters.timeline import Accounts, ShardMoment
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind, describe_differences

from mailraft.cluster.backup import create
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.restore import (
    ClusterRestoreResult,
    RestoreTarget,
    restore_cluster,
)
from mailraft.cluster.backup.restoring.shard_state import OMITTED
from mailraft.cluster.backup.stream import ArchiveProgress, LogArchiver
from mailraft.cluster.backup.verify import VerificationResult, verify
from mailraft.node.consensus.forcing import count_forced_recoveries

if TYPE_CHECKING:
    from tests.sim.disasters.history import DisasterHistory


class HistoryBackups:
    """Runs `backup create`, `backup stream` and `backup verify`, and checks their results."""

    def __init__(self, history: DisasterHistory) -> None:
        self._history = history
        self.store = DirectoryStore(history.world.directory / "backups", create=True)
        self.scratch = history.world.directory / "scratch"
        self.scratch.mkdir(exist_ok=True)
        self.cold_pack_bytes = 0  # If this is set, a cluster restore moves formerly cold bodies.
        # The state that each backup must restore, by backup ID; "" stands for the newest backup.
        self.promised: dict[str, ShardMoment] = {}
        # The state that --before-recovery must restore, if a backup or the archive contains one.
        self.before_recovery: ShardMoment | None = None
        self.omitted_messages: set[int] = set()  # The state that was compared last lacks these.
        self._incomplete_ids: list[str] = []
        self._has_wrong_time = False  # A backup was taken while a clock was wrong.
        self._stream: LogArchiver | None = None
        self._progress: list[ArchiveProgress] = []

    def check_omissions(self, manifest: BackupManifest, bucket_faults: int) -> None:
        """Fail if a backup omits bodies. It began after this many faults of the bucket."""
        if omission := manifest.describe_omission():
            raise GuaranteeViolation(ViolationKind.DETECTED_BAD_BACKUP, omission)

    def count_bucket_faults(self) -> int:
        return 0

    async def take(self, *, full: bool = False) -> BackupManifest:
        manifest = await self._create(full=full)
        self._record(manifest)
        return manifest

    async def start_stream(self) -> None:
        """Start a `backup stream` that writes a segment after every poll."""
        self._stream = None
        stream = LogArchiver(
            self._history.cluster.connect_backup(),
            self.store,
            self._create,
            on_progress=self._progress.append,
            on_backup=self._on_stream_backup,
            segment_s=0.0,
        )
        await stream.begin()
        self._stream = stream

    async def poll(self) -> None:
        """Let `backup stream`, if it is running, archive the new log entries."""
        if self._stream is None or not await self._history.cluster.settle():
            return
        # After a gap or a forced recovery, one step takes a base backup and the next one reports.
        for _ in range(3):
            moment = self._history.timeline.now
            self._progress.clear()
            await self._stream.step()
            if self._progress and not self._progress[-1].failed:
                # After a clock was set back, the stream overstates its lag for a minute.
                if self._progress[-1].behind_s < 1:
                    self.promised[""] = moment
                return
        if self._history.cluster.is_level and not self._history.clock.is_wrong:
            raise GuaranteeViolation(ViolationKind.STUCK, f"the stream reports {self._progress}")

    async def restore_cluster(self, target: RestoreTarget) -> ClusterRestoreResult:
        return await restore_cluster(
            self.store,
            self._history.cluster.id,
            target,
            scratch_directory=self.scratch,
            cold_pack_bytes=self.cold_pack_bytes,
        )

    def on_forced(self, lost_history: list[ShardMoment], first_index: int) -> None:
        """Record what a restore can fetch from the history that a recovery is about to end."""
        promised = self.promised.get("")
        is_of_lost = promised in lost_history and promised.index >= first_index
        self.before_recovery = promised if is_of_lost else None

    async def _create(self, *, full: bool = False) -> BackupManifest:
        faults = self.count_bucket_faults()
        nodes = self._history.cluster.connect_backup()
        manifest = await create.create(nodes, self.store, full=full, allow_incomplete=True)
        self.check_omissions(manifest, faults)
        self._has_wrong_time |= self._history.clock.is_wrong
        if manifest.describe_omission():
            self._incomplete_ids.append(manifest.id)
        return manifest

    def _on_stream_backup(self, manifest: BackupManifest, reason: str) -> None:
        self._record(manifest)
        self._history.log(f"the stream takes {self.format_name(manifest.id)}: {reason}")

    def _record(self, manifest: BackupManifest) -> None:
        self.promised[""] = self._history.timeline.now
        self.promised[manifest.id] = self._history.timeline.now

    # ---- checks ----------------------------------------------------------------------------------

    def check_all(self) -> None:
        """Check that every backup restores the expected state, and that `verify` agrees."""
        if not self.promised:
            return
        result = self._verify()
        for backup in self.promised:
            self.compare(None, backup)
            is_named = len(result.unreadable.get(backup, ())) >= len(self.omitted_messages)
            if backup and not is_named:
                description = f"verify does not name the messages {sorted(self.omitted_messages)}"
                raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description)
            if not backup and self.omitted_messages and result.status == "OK":
                description = "verify accepts a newest backup that lacks messages"
                raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description)
        # A body that a backup omits may have been deleted before another backup could add it.
        incomplete = tuple(self._incomplete_ids)
        false = [e for e in result.problems if not (e.startswith(incomplete) and OMITTED in e)]
        if false:
            raise GuaranteeViolation(ViolationKind.FALSE_ALARM, "; ".join(false))

    def compare(
        self, at_ms: int | None, backup: str = "", *, before_recovery: bool = False
    ) -> Accounts:
        """Check that a restore would read an expected state, and return the accounts it reads.

        Raise NotArchivedError if the requested state is not in the backups.
        """
        history = self._history
        before_history = 0
        if before_recovery:
            name = "the state before the recovery"
            moments = list(history.timeline.iter_previous_history(self.before_recovery))
            before_history = count_forced_recoveries(history.cluster.configuration.version)
        elif at_ms is None:
            name = self.format_name(backup)
            moments = list(history.timeline.since(self.promised[backup]))
        else:
            name = f"the time {history.format_time(at_ms)}"
            moments = history.timeline.get_states_at(at_ms)
        try:
            with reconstruct_shard(
                self.store,
                history.cluster.id,
                GROUP,
                at_ms,
                backup=backup,
                before_history=before_history,
                scratch_directory=self.scratch,
            ) as shard:
                actual = history.read_all_accounts(shard)
                self.omitted_messages = self._list_omitted(shard)
        except (CorruptAccountError, DamagedBackupError) as error:
            # A backup that is dated in the future cannot bridge a gap for an earlier time.
            if at_ms is not None and self._has_wrong_time and "the log has a gap" in str(error):
                raise NotArchivedError(str(error)) from None
            raise GuaranteeViolation(self._classify_bad_backup(), f"{name}: {error}", 1) from None
        if all(actual != each.accounts for each in moments):
            # The candidate with the shortest difference is most likely the intended state.
            nearest = min(moments, key=lambda e: len(describe_differences(e.accounts, actual)))
            raise GuaranteeViolation.from_difference(
                self._classify_bad_backup(), nearest.accounts, actual, f"{name}: "
            )
        return actual

    def format_name(self, backup: str) -> str:
        """Return a short name for a backup."""
        return f"backup {list(self.promised).index(backup)}" if backup else "the newest backup"

    def _list_omitted(self, shard: RestoredShard) -> set[int]:
        if not shard.omitted:
            return set()
        read = self._history.message_factory.read_account
        readings = [read(shard, name, bodies=False) for name in list_accounts(shard)]
        bodies = [each for reading in readings for each in reading.bodies.items()]
        return {number for number, position in bodies if is_omitted(shard, position)}

    def _verify(self) -> VerificationResult:
        return verify(self.store, self._history.cluster.id, scratch_directory=self.scratch)

    def _classify_bad_backup(self) -> ViolationKind:
        if self._verify().problems:
            return ViolationKind.DETECTED_BAD_BACKUP
        return ViolationKind.UNDETECTED_BAD_BACKUP
