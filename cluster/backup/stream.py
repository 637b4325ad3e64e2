"""Continuously archives the Raft log of a cluster, and takes base backups on a schedule.

Four tasks run side by side. One archives the log, one takes backups and prunes and verifies the
store, one restores the bodies that the cluster has lost, and one reports to the nodes, which raise
the alarms.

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

from mailraft.cluster.backup.body_restorer import LostBodyRestorer
from mailraft.cluster.backup.completion import BackupCompletion
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.archive import IDLE_HEAD_S, ArchivePosition, LogArchive
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.forced_marks import write_forced_marks
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, list_intact_backups
from mailraft.cluster.backup.format.outage_mark import delete_outage_mark, write_outage_mark
from mailraft.cluster.backup.format.store import BackupStore, StoreBusyError, StoreUnavailableError
from mailraft.cluster.backup.node_client import BackupNodeClient, LogRead
from mailraft.cluster.backup.ownership import StoreOwnership, StoreSharedError
from mailraft.cluster.backup.repair import VERIFY_BYTES_PER_S, StoreRepair
from mailraft.cluster.backup.schedule import BackupSchedule, BackupTimer, ScheduledPrune
from mailraft.cluster.backup.scrub import collect_positions, is_before
from mailraft.cluster.backup.shard_map import collect_origins
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import backup_status_pb2, raft_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

POLL_S = 2.0
# A segment is written at this interval, or earlier if the buffer reaches this size.
SEGMENT_S = 10.0
SEGMENT_BYTES = 16 * 1024 * 1024
REPORT_S = 5.0
PROBLEM_CHARACTERS_MAX = 500
# A copy of a busy cluster is refused by the store if it is older than this.
RENEW_TOKEN_S = 60.0
BACKUP_RETRY_S = 300.0  # The delay after a scheduled backup could not read a shard.
# The delay between backups that fail or leave the store unusable doubles between these limits.
BACKOFF_S_MIN = 2.0
BACKOFF_S_MAX = 600.0
# The number of shards that are polled concurrently.
CONCURRENT = 8
# The reasons for taking a base backup, as reported to the user.
BEGIN, GAP, SCHEDULED = (
    "initial backup",
    "the log was compacted before it was archived",
    "scheduled backup",
)
UNREADABLE = "no replica could read a part of the log"
INCOMPLETE = "bodies that the last backup omits are readable again"
DAMAGED = "the store could not restore the current state"
FORCED = (
    "a shard had a forced recovery; the data that it lost is archived up to this point: "
    "mailraft restore account ACCOUNT --before-recovery"
)
_AWAITS_BACKUP = "the shard's log cannot be archived until a base backup succeeds"


@dataclass(frozen=True, slots=True)
class ArchiveProgress:
    """A progress report that is sent after each write to the archive."""

    entries: int
    stored_bytes: int
    behind_s: float  # The lag of the furthest-behind shard; infinite if one was never read.
    failed: dict[int, str]  # For each shard whose new mail is not restorable, the reason.
    # For each shard of which the newest backup omits bodies, their number.
    omitted_bodies: dict[int, int] = field(default_factory=dict)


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
    verify_bytes_per_s: int = VERIFY_BYTES_PER_S
    restorer: LostBodyRestorer | None = None
    _archive: LogArchive = field(init=False)
    _timer: BackupTimer = field(init=False)
    _pruning: ScheduledPrune = field(init=False)
    _repair: StoreRepair = field(init=False)
    _completion: BackupCompletion = field(init=False)
    # This protects the positions and the buffer, which the end of a base backup changes too.
    _mutex: asyncio.Lock = field(default_factory=asyncio.Lock)
    _ownership: StoreOwnership = field(init=False)
    _buffered: dict[int, list[raft_pb2.LogEntry]] = field(default_factory=dict)
    # Includes the buffered entries.
    _positions: dict[int, ArchivePosition] = field(default_factory=dict)
    _failed: dict[int, str] = field(default_factory=dict)
    _buffered_bytes: int = 0
    _has_backlog: bool = False  # The last poll has not reached the end of some log.
    _last_write_s: float = 0.0
    _next_attempt_s: float = 0.0  # No scheduled backup begins before this time.
    _backup_problem: str = ""
    # The shards whose archive can continue only after a base backup.
    _forced: set[int] = field(default_factory=set)
    _stalled: set[int] = field(default_factory=set)
    # The shards with a log entry that no replica can read, for example because its body is lost.
    _unreadable: set[int] = field(default_factory=set)
    # Where the archive has continued after a gap that no base backup has ended yet.
    _gap_ends: dict[int, ArchivePosition] = field(default_factory=dict)
    # The monotonic times up to which each shard is buffered, and up to which it is stored.
    _read_s: dict[int, float] = field(default_factory=dict)
    _archived_s: dict[int, float] = field(default_factory=dict)
    # The shards whose last response reached the end of their log, and those that do not respond.
    _caught_up: set[int] = field(default_factory=set)
    _silent: set[int] = field(default_factory=set)
    _has_outage_mark: bool | None = None  # At first, the store may have that of an earlier run.

    def __post_init__(self) -> None:
        cluster_id = self.nodes.map.cluster_id
        self._archive = LogArchive(self.store, cluster_id)
        self._ownership = StoreOwnership(self.nodes, self.store)
        self._timer = BackupTimer(self.store, cluster_id, self._ownership.clock)
        self._pruning = ScheduledPrune(self.store, cluster_id, lambda: bool(self._forced))
        self._completion = BackupCompletion(self.nodes)
        self._repair = StoreRepair(
            self.nodes,
            self._archive,
            self._append_segment,
            verify_bytes_per_s=self.verify_bytes_per_s,
            node_bytes_per_s=self.bytes_per_s,
        )

    async def run(self) -> None:
        """Archive the log until cancelled.

        Node errors are reported and retried. Raises StoreSharedError, StoreUnavailableError,
        ClusterReplacedError, or the error of the first backup.
        """
        await self._open()
        tasks = [self._serve, self._report_forever]
        if self.restorer is not None:
            tasks.append(self.restorer.run)
        try:
            await run_concurrently(tasks, len(tasks))
        finally:
            await self.nodes.record_status(self.build_status())

    async def begin(self) -> None:
        """Resume at the end of the archive or after the newest backup, taking a first backup if
        needed.
        """
        await self._open()
        if self._stalled:
            await self._take_base_backup(BEGIN)

    async def step(self) -> None:
        """Poll every shard once, then write a segment or take a backup if one is needed."""
        await self._archive_once()
        await self._maintain_once()

    async def archive_remaining(self) -> None:
        """Archive what has been acknowledged since the last poll, after `run` has ended."""
        if self._positions:
            await self._archive_once()
            await self._confirm_and_flush(force_head=True)

    async def verify_step(self) -> None:
        """Verify the next files of the store. A later `step` takes a backup if that is needed."""
        await self._repair.step()
        for manifest in self._repair.manifests[-1:]:  # Another process may have taken a backup.
            self._completion.record(manifest)

    def build_status(self) -> backup_status_pb2.BackupStatus:
        findings = self._repair.findings
        newest = self._completion.newest
        omission = "" if newest is None else newest.describe_omission()[:PROBLEM_CHARACTERS_MAX]
        omitted = self._completion.count_omitted()
        status = backup_status_pb2.BackupStatus(
            prune_problem=self._pruning.problem[:PROBLEM_CHARACTERS_MAX],
            backup_problem=self._backup_problem[:PROBLEM_CHARACTERS_MAX] or omission,
            omission=omission,
            damaged_files=len(findings.lost_files),
            damaged_name=next(iter(findings.lost_files), ""),
        )
        unrestorable = {*self._forced, *self._stalled, *self._gap_ends, *findings.unrestorable}
        now_s = time.monotonic()
        for group in self.nodes.groups:
            # The lag of a new shard counts from its first report.
            archived_s = self._archived_s.setdefault(group, now_s)
            status.shards.add(
                group=group,
                lag_ms=int((now_s - archived_s) * 1000),
                has_open_gap=group in unrestorable,
                gaps=findings.gaps[group],
                is_damaged=group in findings.damaged,
                omitted_bodies=omitted.get(group, 0),
            )
        return status

    async def _open(self) -> None:
        store = self.store
        await self._ownership.confirm()
        await call_store(store, self._archive.open)
        self._positions = dict(self._archive.positions)
        self._last_write_s = time.monotonic()
        manifests, damaged = await call_store(
            store, list_intact_backups, store, self._archive.cluster_id
        )
        await self._pruning.resume(has_damaged_manifest=bool(damaged))
        await self._repair.load()
        self._add_children()
        if manifests:
            self._completion.record(manifests[-1])
            # A shard that is not yet archived starts after the newest backup.
            self._positions = collect_positions(manifests[-1]) | self._positions
        self._add_children()
        self._stalled = set(self.nodes.groups)
        if manifests:
            self._stalled -= self._positions.keys()
        for group, position in self._positions.items():
            age_ms = max(0, self._ownership.clock.now_ms() - position.time_ms)
            self._archived_s[group] = time.monotonic() - age_ms / 1000

    async def _serve(self) -> None:
        if not self._positions:
            await self._take_base_backup(BEGIN)
        is_available = True
        try:
            await run_concurrently([self._archive_forever, self._maintain_forever], 2)
        except StoreSharedError, StoreUnavailableError:
            # The next run reads the buffered entries from the nodes again.
            is_available = False
            raise
        finally:
            if is_available:
                await self._confirm_and_flush(force_head=True)
                await self._repair.save()

    async def _report_forever(self) -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            await self.nodes.record_status(self.build_status())

    async def _archive_forever(self) -> None:
        while True:
            start_s = time.monotonic()
            await self._archive_once()
            interval_s = 0.0 if self._has_backlog else self.poll_s
            await asyncio.sleep(max(0.0, start_s + interval_s - time.monotonic()))

    async def _maintain_forever(self) -> None:
        backoff_s = 0.0
        allowed_s = -math.inf
        while True:
            start_s = time.monotonic()
            if start_s >= allowed_s:
                is_urgent = bool(self._find_backup_reason())
                await self._maintain_once()
                if is_urgent:
                    if start_s > allowed_s + BACKOFF_S_MAX:
                        backoff_s = 0.0
                    backoff_s = min(max(2 * backoff_s, BACKOFF_S_MIN), BACKOFF_S_MAX)
                    allowed_s = time.monotonic() + backoff_s
            if time.monotonic() >= self._repair.due_s:
                await self.verify_step()
            await asyncio.sleep(min(self.poll_s, max(0.0, self._repair.due_s - time.monotonic())))

    async def _archive_once(self) -> None:
        async with self._mutex:
            start_s = time.monotonic()
            reads = await self._poll()
            await self._find_forced(reads)
            gaps = {group for group, read in reads.items() if read.gap} - self._forced
            self._has_backlog = False
            for group in reads.keys() - self._forced - gaps:
                self._buffer(group, reads[group], start_s)
            # Nodes before release 0.7.0 do not say where their log ends.
            skipped = {group: reads[group] for group in gaps if reads[group].applied_index}
            unknown = set(self.nodes.groups) - self._positions.keys()
            self._stalled = (gaps - skipped.keys()) | unknown | self._unreadable
            is_segment_due = time.monotonic() - self._last_write_s >= self.segment_s
            if skipped or self._forced or is_segment_due or self._buffered_bytes >= SEGMENT_BYTES:
                await self._confirm_and_flush()
            if skipped:
                await self._skip_gaps(skipped)
            await self._update_outage_mark()

    async def _update_outage_mark(self) -> None:
        """Mark the archive as complete for as long as the whole cluster is down."""
        groups = set(self.nodes.groups)
        cluster_id = self._archive.cluster_id
        if not groups <= self._silent:
            if self._has_outage_mark is not False and self._caught_up:
                await call_store(self.store, delete_outage_mark, self.store, cluster_id)
                self._has_outage_mark = False
        elif groups <= self._caught_up and not self._gap_ends and not self._has_outage_mark:
            await self._confirm_and_flush(force_head=True)
            positions = self._archive.positions
            await call_store(self.store, write_outage_mark, self.store, cluster_id, positions)
            self._has_outage_mark = True

    async def _find_forced(self, reads: dict[int, LogRead]) -> None:
        """Update `_forced`, and mark each new forced recovery in the store."""
        histories = {
            group: _get_read_history(read)
            for group, read in reads.items()
            if _get_read_history(read) > self._get_archived_history(group)
        }
        new = {group: each for group, each in histories.items() if group not in self._forced}
        self._forced = set(histories)
        if new:
            await self._ownership.confirm(RENEW_TOKEN_S)
            cluster_id = self._archive.cluster_id
            await call_store(self.store, write_forced_marks, self.store, cluster_id, new)

    async def _skip_gaps(self, reads: dict[int, LogRead]) -> None:
        """Continue the archive of shards at the current ends of their logs.

        If it waited for the base backup, a busy shard would have another gap by then.
        """
        # Record how far the log is complete, because the next head file will not.
        await self._write_positions(force_segment=True)
        for group, read in reads.items():
            end = ArchivePosition(read.applied_index, read.time_ms, read.configuration_version)
            self._positions[group] = end
            self._gap_ends[group] = end
        await self._write_positions(force_segment=True)

    def _find_backup_reason(self) -> str:
        """Return why the current state cannot be restored without a base backup, or ""."""
        if self._forced:
            return FORCED
        if self._unreadable and self._unreadable == self._stalled:
            return UNREADABLE
        if self._stalled or self._gap_ends:
            return GAP
        return DAMAGED if self._repair.findings.unrestorable else ""

    async def _maintain_once(self) -> None:
        may_be_scheduled = time.monotonic() >= self._next_attempt_s
        if reason := self._find_backup_reason():
            await self._take_base_backup(reason)
        elif may_be_scheduled and await self._timer.is_due(self.schedule.every_s):
            await self._take_base_backup(SCHEDULED)
        elif may_be_scheduled and await self._completion.is_due():
            await self._take_base_backup(INCOMPLETE)
        else:
            if may_be_scheduled:
                self._backup_problem = ""  # Another process may have taken the backup.
            if time.monotonic() >= self._pruning.retry_s:
                await self._pruning.run(self.schedule)
                self._repair.request_survey()

    def flush(self, *, force_head: bool = False) -> None:
        """Write the buffered entries to the archive and report progress."""
        count = sum(map(len, self._buffered.values()))
        stored = self._archive.add(self._buffered, self._positions, force_head=force_head)
        self._buffered = {}
        self._buffered_bytes = 0
        self._last_write_s = time.monotonic()
        self._archived_s |= self._read_s
        failed = dict.fromkeys(self._gap_ends, GAP)
        failed |= dict.fromkeys(self._stalled | self._forced, _AWAITS_BACKUP)
        failed |= self._failed
        omitted = self._completion.count_omitted()
        self.on_progress(ArchiveProgress(count, stored, self._compute_lag_s(), failed, omitted))

    async def _confirm_and_flush(self, *, force_head: bool = False) -> None:
        await self._ownership.confirm(RENEW_TOKEN_S if self._buffered else IDLE_HEAD_S)
        await call_store(self.store, partial(self.flush, force_head=force_head))

    async def _poll(self) -> dict[int, LogRead]:
        """Read the new entries of all shards, including the children that they reveal.

        Once a segment's worth has arrived, each further shard sends only one response. This bounds
        the memory for a backlog, while every shard still makes progress.
        """
        remaining_bytes = SEGMENT_BYTES

        async def poll(group: int) -> tuple[int, LogRead | None]:
            nonlocal remaining_bytes
            read = await self._read(group, max(1, remaining_bytes))
            if read is not None:
                remaining_bytes -= sum(each.ByteSize() for each in read.entries)
            return group, read

        had_failed = bool(self._failed)
        if had_failed:
            await self.nodes.refresh_map()
        self._add_children()
        reads, polled = dict[int, LogRead](), set[int]()
        while groups := sorted((self._positions.keys() & self.nodes.groups) - polled):
            polled.update(groups)
            results = await run_concurrently((partial(poll, each) for each in groups), CONCURRENT)
            reads |= {group: read for group, read in results if read is not None}
            # After an outage, only the map reveals a replaced cluster behind a router or old nodes.
            if (had_failed and reads) or self._find_unknown_splits(reads):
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

    async def _read(self, group: int, bytes_max: int) -> LogRead | None:
        index = self._positions[group].index
        # The next run needs the buffered entries again if this one cannot store them.
        archived_index = index - len(self._buffered.get(group, ()))
        self._unreadable.discard(group)
        self._silent.discard(group)
        was_caught_up = group in self._caught_up
        self._caught_up.discard(group)
        try:
            read = await self.nodes.read_log(
                group, index, self.bytes_per_s, bytes_max=bytes_max, archived_index=archived_index
            )
        except errors.MailraftError as error:
            self._failed[group] = str(error)
            if isinstance(error, errors.DataLossError):
                self._unreadable.add(group)
            if isinstance(error, errors.UnavailableError | errors.DeadlineExceededError):
                self._silent.add(group)
                if was_caught_up:
                    self._caught_up.add(group)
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

    def _buffer(self, group: int, read: LogRead, read_s: float) -> None:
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
        if read.applied_index > index:
            self._has_backlog = True
            # The time of the read would claim the entries that have yet to be read.
            time_ms = self._positions[group].time_ms
            self._positions[group] = ArchivePosition(index, time_ms, read.configuration_version)
        # A replica that lags behind the archive cannot show that the archive is current.
        elif read.applied_index == index:
            self._read_s[group] = read_s
            self._caught_up.add(group)
            # The stored time of an idle shard may be old enough for an alarm after a restart.
            if group not in self._buffered:
                self._archived_s[group] = read_s
            self._positions[group] = ArchivePosition(
                index, read.time_ms, read.configuration_version
            )

    async def _take_base_backup(self, reason: str) -> None:
        """Take a base backup, restart the archive of the shards that waited for it, and prune."""
        groups = self._forced | self._stalled
        began_s = time.monotonic()
        try:
            manifest = await self.take_backup()
        except (StoreBusyError, DamagedBackupError, errors.MailraftError) as error:
            self._backup_problem = str(error)
            if reason == BEGIN and not self._positions.keys() >= set(self.nodes.groups):
                raise  # There is no earlier position to continue from.
            log.warning("could not take a backup: %s", error)
            delay_s = self.poll_s if isinstance(error, StoreBusyError) else BACKUP_RETRY_S
            self._next_attempt_s = time.monotonic() + delay_s
            return
        self._backup_problem = ""
        self._timer.record(manifest.id, began_s)
        self._repair.record_backup()
        self._completion.record(manifest)
        async with self._mutex:
            await self._continue_after(manifest, groups)
        self.on_backup(manifest, reason)
        # A store that has just lost files may have lost the rewritten ones too.
        await self._pruning.run(self.schedule, "" if reason == DAMAGED else manifest.id)

    async def _continue_after(self, manifest: BackupManifest, groups: set[int]) -> None:
        # The head file that is written below must not claim entries that are only buffered.
        if self._buffered:
            await self._confirm_and_flush()
        self._add_children()
        if self._forced:
            # Record how far the previous history is complete, because the next head file will not.
            await self._write_positions(force_segment=True)
        for group, position in collect_positions(manifest).items():
            current = self._positions.get(group)
            # The archive may have passed the backup while that was being taken.
            if current is None or (group in groups and is_before(current, position)):
                self._positions[group] = position
            if group in self._gap_ends and not is_before(position, self._gap_ends[group]):
                del self._gap_ends[group]
        self._forced -= groups
        self._stalled -= groups
        self._unreadable -= groups
        await self._write_positions(force_segment=bool(groups))

    async def _append_segment(self) -> None:
        async with self._mutex:
            await self._confirm_and_flush()
            await self._write_positions(force_segment=True)

    async def _write_positions(self, *, force_segment: bool) -> None:
        add = partial(
            self._archive.add, {}, self._positions, force_segment=force_segment, force_head=True
        )
        await call_store(self.store, add)

    def _compute_lag_s(self) -> float:
        oldest_ms = min((each.time_ms for each in self._positions.values()), default=0)
        if not oldest_ms:
            return math.inf
        return max(0, self._ownership.clock.now_ms() - oldest_ms) / 1000


def _get_read_history(read: LogRead) -> int:
    return compute_history(read.applied_index, read.configuration_version)
