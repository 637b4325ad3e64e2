"""Continuously archives the Raft log of a cluster, and takes base backups on a schedule.

The child of a split is archived from its first entry. If the parent has a forced recovery before
the split is archived, both shards have a gap until the next base backup.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.archive import IDLE_HEAD_S, ArchivePosition, LogArchive
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardBackup, list_intact_backups
from mailraft.cluster.backup.format.store import BackupStore, StoreBusyError, StoreUnavailableError
from mailraft.cluster.backup.node_client import BackupNodeClient, LogRead
from mailraft.cluster.backup.ownership import StoreOwnership, StoreSharedError
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.shard_map import collect_origins
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import raft_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

POLL_S = 2.0
# A segment is written at this interval, or earlier if the buffer reaches this size.
SEGMENT_S = 10.0
SEGMENT_BYTES = 16 * 1024 * 1024
PRUNE_RETRY_S = 60.0
# A copy of a busy cluster is refused by the store if it is older than this.
RENEW_TOKEN_S = 60.0
BACKUP_RETRY_S = 300.0  # The delay after a scheduled backup could not read a shard.
# The number of shards that are polled concurrently.
CONCURRENT = 8
# The reasons for taking a base backup, as reported to the user.
BEGIN, GAP, SCHEDULED = (
    "initial backup",
    "the log was compacted before it was archived",
    "scheduled backup",
)
FORCED = (
    "a shard had a forced recovery; the data that it lost is archived up to this point: "
    "mailraft restore account ACCOUNT --before-recovery"
)


@dataclass(frozen=True, slots=True)
class ArchiveProgress:
    """A progress report that is sent after each write to the archive."""

    entries: int
    stored_bytes: int
    behind_s: float  # The lag of the furthest-behind shard; infinite if one was never read.
    failed: dict[int, str]  # The error of each shard that could not be read.


@dataclass(frozen=True, slots=True)
class BackupSchedule:
    """The interval between scheduled base backups, and the number of backups to keep."""

    every_s: float = 0.0  # 0 disables scheduled backups.
    keep: int = 0  # 0 keeps all backups.


@dataclass(slots=True)
class LogArchiver:
    """Archives the log of all shards.

    `run` continues until it is cancelled, and then writes the buffered entries.
    """

    nodes: BackupNodeClient
    store: BackupStore
    take_backup: Callable[[], Awaitable[BackupManifest]]  # Takes a base backup.
    on_progress: Callable[[ArchiveProgress], None] = lambda _: None
    # Receives a new backup and its reason.
    on_backup: Callable[[BackupManifest, str], None] = lambda *_: None
    schedule: BackupSchedule = field(default_factory=BackupSchedule)
    poll_s: float = POLL_S
    segment_s: float = SEGMENT_S
    bytes_per_s: int = 0
    _archive: LogArchive = field(init=False)
    _ownership: StoreOwnership = field(init=False)
    _buffered: dict[int, list[raft_pb2.LogEntry]] = field(default_factory=dict)
    # Includes the buffered entries.
    _positions: dict[int, ArchivePosition] = field(default_factory=dict)
    _failed: dict[int, str] = field(default_factory=dict)
    _buffered_bytes: int = 0
    _last_write_s: float = 0.0
    _newest_backup_ms: int = 0
    _next_attempt_s: float = 0.0  # No scheduled backup begins before this time.
    _prune_retry_s: float = math.inf

    def __post_init__(self) -> None:
        self._archive = LogArchive(self.store, self.nodes.map.cluster_id)
        self._ownership = StoreOwnership(self.nodes, self.store)

    async def run(self) -> None:
        """Archive the log until cancelled.

        Node errors are reported and retried.

        Raises DamagedBackupError, StoreSharedError or StoreUnavailableError.
        """
        await self.begin()
        is_available = True
        try:
            while True:
                start_s = time.monotonic()
                await self.step()
                await asyncio.sleep(max(0.0, start_s + self.poll_s - time.monotonic()))
        except (StoreSharedError, StoreUnavailableError):
            # The next run reads the buffered entries from the nodes again.
            is_available = False
            raise
        finally:
            if is_available:
                await self._confirm_and_flush(force_head=True)

    async def begin(self) -> None:
        """Resume at the end of the archive or after the newest backup, taking a first backup if
        needed.
        """
        await self._ownership.confirm()
        await call_store(self.store, self._archive.open)
        self._positions = dict(self._archive.positions)
        self._last_write_s = time.monotonic()
        manifests = await self._list_backups()
        self._add_children()
        # A shard that is not yet archived starts after the newest backup.
        for shard in manifests[-1].shards if manifests else ():
            self._positions.setdefault(shard.group, _get_backup_position(manifests[-1], shard))
        self._add_children()
        missing = set(self.nodes.groups) - self._positions.keys()
        if missing or not manifests:
            await self._take_base_backup(BEGIN, missing or set(self.nodes.groups))

    async def step(self) -> None:
        """Poll every shard once, then write a segment or take a backup if one is needed."""
        reads = await self._poll()
        forced = {
            group
            for group, read in reads.items()
            if _get_read_history(read) > self._get_archived_history(group)
        }
        gaps = {group for group, read in reads.items() if read.gap} - forced
        gaps |= set(self.nodes.groups) - self._positions.keys()
        for group in reads.keys() - forced - gaps:
            self._buffer(group, reads[group])
        is_segment_due = time.monotonic() - self._last_write_s >= self.segment_s
        if is_segment_due or self._buffered_bytes >= SEGMENT_BYTES:
            await self._confirm_and_flush()
        if forced or gaps:
            await self._confirm_and_flush()
            await self._take_base_backup(FORCED if forced else GAP, forced | gaps)
        elif await self._is_backup_due():
            await self._take_base_backup(SCHEDULED, set())
        elif time.monotonic() >= self._prune_retry_s:
            await self._prune()

    def flush(self, *, force_head: bool = False) -> None:
        """Write the buffered entries to the archive and report progress."""
        count = sum(map(len, self._buffered.values()))
        stored = self._archive.add(self._buffered, self._positions, force_head=force_head)
        self._buffered, self._buffered_bytes, self._last_write_s = {}, 0, time.monotonic()
        self.on_progress(ArchiveProgress(count, stored, self._compute_lag_s(), dict(self._failed)))

    async def _confirm_and_flush(self, *, force_head: bool = False) -> None:
        await self._ownership.confirm(RENEW_TOKEN_S if self._buffered else IDLE_HEAD_S)
        await call_store(self.store, partial(self.flush, force_head=force_head))

    async def _poll(self) -> dict[int, LogRead]:
        """Read the new entries of all shards, including the children that they reveal."""

        async def poll(group: int) -> tuple[int, LogRead | None]:
            return group, await self._read(group)

        if self._failed:
            await self.nodes.refresh_map()
        self._add_children()
        reads, polled = dict[int, LogRead](), set[int]()
        while groups := sorted((self._positions.keys() & self.nodes.groups) - polled):
            polled.update(groups)
            results = await run_concurrently((partial(poll, each) for each in groups), CONCURRENT)
            reads |= {group: read for group, read in results if read is not None}
            if self._find_unknown_splits(reads):
                await self.nodes.refresh_map()
                self._add_children()
        # The archive would otherwise seem complete without the child's mail. The parent keeps its
        # log until the split is in the map.
        for group in self._find_unknown_splits(reads):
            self._failed[group] = "the shard was split, and the new shard cannot be archived yet"
            del reads[group]
        return reads

    def _find_unknown_splits(self, reads: dict[int, LogRead]) -> set[int]:
        """Return the shards that have given slots to a child that has no archive position."""
        origins = self._archive.origins
        parents = {origins[child].parent_shard for child in origins.keys() - self._positions.keys()}
        return {
            each.shard
            for each in self.nodes.map.slots
            if each.shard in reads
            and (each.shard in parents or each.last_slot > reads[each.shard].last_slot)
        }

    def _add_children(self) -> None:
        """Start the archive of each new child in the map at the beginning of its log."""
        self._archive.origins |= collect_origins(self.nodes.map)
        for shard in sorted(self.nodes.map.shards, key=lambda each: each.id):
            origin, parent = shard.origin, self._positions.get(shard.origin.parent_shard)
            # If a forced recovery took the parent past the commit, the child needs a base backup.
            if shard.id not in self._positions and parent and parent.index < origin.split_index:
                # Either side may have had a forced recovery that the other does not share.
                version = min(parent.configuration_version, shard.configuration_version)
                position = ArchivePosition(origin.split_index + 1, parent.time_ms, version)
                self._positions[shard.id] = position

    async def _read(self, group: int) -> LogRead | None:
        try:
            read = await self.nodes.read_log(group, self._positions[group].index, self.bytes_per_s)
        except errors.MailraftError as error:
            self._failed[group] = str(error)
            return None
        if _get_read_history(read) < self._get_archived_history(group):
            self._failed[group] = (
                "the response came from a replica that was abandoned in a forced recovery"
            )
            return None
        self._failed.pop(group, None)
        return read

    def _get_archived_history(self, group: int) -> int:
        """Return how many forced recoveries precede the end of the shard's archived log."""
        return self._positions[group].history

    def _buffer(self, group: int, read: LogRead) -> None:
        index = self._positions[group].index
        if read.entries and [each.index for each in read.entries] != list(
            range(index + 1, index + 1 + len(read.entries))
        ):
            raise AssertionError(
                f"shard {group}: the received log entries do not follow index {index}"
            )
        if read.entries:
            self._buffered.setdefault(group, []).extend(read.entries)
            self._buffered_bytes += sum(each.ByteSize() for each in read.entries)
            index = read.entries[-1].index
        # A replica that lags behind the archive cannot show that the archive is current.
        if read.applied_index >= index:
            self._positions[group] = ArchivePosition(
                index, read.time_ms, read.configuration_version
            )

    async def _take_base_backup(self, reason: str, groups: set[int]) -> None:
        """Take a base backup, and restart the archive of the given shards from its position."""
        # The head file that is written below must not claim entries that are only buffered.
        if self._buffered:
            await self._confirm_and_flush()
        try:
            manifest = await self.take_backup()
        except (StoreBusyError, errors.MailraftError) as error:
            if reason == BEGIN and not self._positions.keys() >= set(self.nodes.groups):
                raise  # There is no earlier position to continue from.
            log.warning("could not take a backup: %s", error)
            # The log is not polled during an attempt, which may wait minutes for cold storage.
            if isinstance(error, errors.MailraftError):
                self._next_attempt_s = time.monotonic() + BACKUP_RETRY_S
            return
        self._add_children()
        if reason == FORCED:
            # Record how far the previous history is complete, because the next head file will not.
            await self._write_positions(force_segment=True)
        for shard in manifest.shards:
            if shard.group in groups or shard.group not in self._positions:
                self._positions[shard.group] = _get_backup_position(manifest, shard)
        await self._write_positions(force_segment=bool(groups))
        self.on_backup(manifest, reason)
        if self.schedule.keep:
            await self._prune()

    async def _prune(self) -> None:
        """Prune the store, or schedule another attempt if another process has locked it."""
        self._prune_retry_s = math.inf
        try:
            cluster_id = self.nodes.map.cluster_id
            await call_store(self.store, prune, self.store, cluster_id, self.schedule.keep)
        except StoreBusyError as error:
            log.warning("could not prune the backup store, and will try again: %s", error)
            self._prune_retry_s = time.monotonic() + PRUNE_RETRY_S
        except (StoreSharedError, DamagedBackupError) as error:
            # A traceback adds nothing.
            log.error("nothing was pruned: %s; see docs/backup.md", error)  # noqa: TRY400

    async def _write_positions(self, *, force_segment: bool) -> None:
        add = partial(
            self._archive.add, {}, self._positions, force_segment=force_segment, force_head=True
        )
        await call_store(self.store, add)

    async def _list_backups(self) -> list[BackupManifest]:
        """Return the intact backups. Each base backup and each prune reports the damaged ones."""
        cluster_id = self.nodes.map.cluster_id
        return (await call_store(self.store, list_intact_backups, self.store, cluster_id))[0]

    async def _is_backup_due(self) -> bool:
        if not self.schedule.every_s or time.monotonic() < self._next_attempt_s:
            return False
        due_ms = (time.time() - self.schedule.every_s) * 1000
        # This runs at every poll, so the manifests are read only when a backup seems to be due.
        if self._newest_backup_ms <= due_ms:
            manifests = await self._list_backups()
            self._newest_backup_ms = manifests[-1].began_ms if manifests else 0
        return self._newest_backup_ms <= due_ms

    def _compute_lag_s(self) -> float:
        oldest_ms = min((each.time_ms for each in self._positions.values()), default=0)
        return max(0.0, time.time() - oldest_ms / 1000) if oldest_ms else float("inf")


def _get_backup_position(manifest: BackupManifest, shard: ShardBackup) -> ArchivePosition:
    return ArchivePosition(
        shard.index, manifest.began_ms, manifest.configuration_version(shard.group)
    )


def _get_read_history(read: LogRead) -> int:
    return compute_history(read.applied_index, read.configuration_version)
