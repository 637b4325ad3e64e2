"""Runs the scrub of a backup store at a bounded rate, and rewrites lost segments from the nodes.

All other damage to the current state is left to a new base backup, which rewrites lost chunks.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    LogArchive,
    encode_segment,
    get_position,
    parse_segment_time_ms,
)
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, format_log_prefix
from mailraft.cluster.backup.format.segment_name import generate_segment_name, parse_link
from mailraft.cluster.backup.format.store import NotStoredError
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.scrub import LogHole, StoreScrubber, collect_positions
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.wire import errors

log = logging.getLogger(__name__)

VERIFY_BYTES_PER_S = 4 * 1024 * 1024
# A pass is followed by a pause of this multiple of its duration, so that a small store is not
# downloaded over and over. Surveys are spaced in the same way.
PAUSE_FACTOR = 20
PAUSE_S_MIN = 10.0
PAUSE_S_MAX = 24 * 3600.0
SURVEY_S_MIN = 60.0
# Listing a bucket costs money, and a versioned bucket keeps every record of the position.
REMOTE_INTERVAL_S = 600.0
REFILL_BYTES_MAX = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class StoreFindings:
    """What the scrub has found and could not repair."""

    lost_files: list[str] = field(default_factory=list)
    damaged: set[int] = field(default_factory=set)  # The shards that those files belong to.
    unrestorable: set[int] = field(default_factory=set)  # These shards need a base backup.
    gaps: Counter[int] = field(default_factory=Counter)  # By shard.


class StoreRepair:
    """Verifies and repairs a backup store in short steps. Call `step` when `due_s` is reached."""

    def __init__(
        self,
        nodes: BackupNodeClient,
        archive: LogArchive,
        append_segment: Callable[[], Awaitable[None]],
        *,
        verify_bytes_per_s: int,
        node_bytes_per_s: int,
    ) -> None:
        """Prepare the scrub. `append_segment` makes the archiver write a segment at once."""
        self._nodes = nodes
        self._archive = archive
        self._store = archive.store
        self._append_segment = append_segment
        self._verify_bytes_per_s = verify_bytes_per_s
        self._node_bytes_per_s = node_bytes_per_s
        self._scrubber = StoreScrubber(archive.store, archive.cluster_id)
        self.findings = StoreFindings()
        self.due_s = -math.inf
        self._survey_due_s = -math.inf
        self._pass_due_s = -math.inf
        self._save_due_s = -math.inf
        self._is_outdated = True
        self._pass_bytes = 0
        self._last_segment = ""  # The end of the archive before the last survey.
        self._is_damage_confirmed = False  # A survey has followed its discovery.
        self._unfillable: set[tuple[str, str]] = set()

    @property
    def manifests(self) -> list[BackupManifest]:
        """The intact backups that the last survey has found, oldest first."""
        return self._scrubber.manifests

    async def load(self) -> None:
        await call_in_thread(self._scrubber.load)

    async def save(self) -> None:
        await call_in_thread(self._scrubber.save)
        self._save_due_s = time.monotonic() + self._get_interval_s()

    def request_survey(self) -> None:
        """Make the next step list the store, because files were added or removed."""
        self._is_outdated = True
        self._survey_due_s = -math.inf

    def record_backup(self) -> None:
        """Take note of a new base backup, from which every shard can be restored."""
        self.findings = replace(self.findings, unrestorable=set())
        self.request_survey()

    async def step(self) -> None:
        """Read the files of about one second, repair what is possible, and update `findings`."""
        scrubber = self._scrubber
        start_s = time.monotonic()
        is_pass_due = start_s >= self._pass_due_s
        # A survey restarts the reading of the suspects, which must be allowed to finish.
        is_survey_due = start_s >= self._survey_due_s and not scrubber.suspects
        if is_survey_due or (is_pass_due and not self._pass_bytes):
            try:
                await self._survey()
            except NotStoredError, FileNotFoundError:  # Another process is pruning the store.
                self.due_s = time.monotonic() + 1
                return
        elif not is_pass_due and not scrubber.suspects:
            self.due_s = start_s + 1
            return
        spent_bytes = await call_in_thread(scrubber.check, self._verify_bytes_per_s, is_pass_due)
        self.due_s = start_s + spent_bytes / self._verify_bytes_per_s
        if is_pass_due:
            self._count_progress(spent_bytes)
        if not scrubber.suspects and not self._is_outdated:
            await self._repair()
        if time.monotonic() >= self._save_due_s:
            await self.save()

    def _get_interval_s(self) -> float:
        return REMOTE_INTERVAL_S if self._store.is_remote else SURVEY_S_MIN

    def _count_progress(self, spent_bytes: int) -> None:
        self._pass_bytes += spent_bytes
        if self._scrubber.is_pass_complete:
            pause_s = PAUSE_FACTOR * self._pass_bytes / self._verify_bytes_per_s
            self._pass_due_s = time.monotonic() + min(max(pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
            self._pass_bytes = 0

    async def _survey(self) -> None:
        start_s = time.monotonic()
        self._last_segment = self._archive.last_name
        self._is_damage_confirmed = bool(self._scrubber.list_lost_files())
        await call_in_thread(self._scrubber.survey)
        self._is_outdated = False
        pause_s = PAUSE_FACTOR * (time.monotonic() - start_s)
        self._survey_due_s = time.monotonic() + max(pause_s, self._get_interval_s())

    async def _repair(self) -> None:
        scrubber = self._scrubber
        if self._last_segment and not scrubber.has_segment(self._last_segment):
            await self._append_segment()  # A hole needs a segment at its end.
            self._last_segment = ""
            self.request_survey()
            return
        lost = scrubber.list_lost_files()
        if lost and not self._is_damage_confirmed:
            self.request_survey()  # A prune of another process may have removed these files.
            return
        self._unfillable &= {
            (each.before_name, each.after_name) for each in scrubber.holes.values()
        }
        for hole in scrubber.holes.values():
            with suppress(errors.MailraftError):  # The next survey leads to another attempt.
                if await self._refill(hole):
                    self.request_survey()
                    return
        for name in sorted(set(lost).difference(self.findings.lost_files)):
            log.warning("%s is missing or damaged", name)
            self._save_due_s = -math.inf
        self.findings = await call_in_thread(self._collect_findings, list(self._nodes.groups))

    def _collect_findings(self, groups: list[int]) -> StoreFindings:
        scrubber = self._scrubber
        return StoreFindings(
            scrubber.list_lost_files(),
            scrubber.find_damaged_groups(groups),
            scrubber.find_unrestorable_groups(groups),
            Counter(group for hole in scrubber.holes.values() for group in hole.groups),
        )

    async def _refill(self, hole: LogHole) -> bool:
        """Fill a hole with one segment if the nodes have its entries. Raises MailraftError."""
        key = (hole.before_name, hole.after_name)
        # A link to an intact predecessor means that the archiver has skipped these entries.
        is_skipped = not hole.lost and parse_link(hole.after_name) is not None
        if is_skipped or key in self._unfillable:
            return False
        after_ms = parse_segment_time_ms(hole.after_name)
        time_ms = max(map(parse_segment_time_ms, hole.lost), default=after_ms - 1)
        if not hole.before_name:
            # The archive may have begun at any of the backups.
            candidates = [
                hole.starts | collect_positions(each) for each in self._scrubber.manifests
            ]
        elif parse_segment_time_ms(hole.before_name) < time_ms:
            candidates = [hole.starts]
        else:
            candidates = []
        for starts in candidates:
            if (segment := await self._read_entries(hole, starts)) is not None:
                await call_in_thread(self._write_segment, hole, segment, time_ms)
                return True
        self._unfillable.add(key)
        return False

    async def _read_entries(
        self, hole: LogHole, starts: dict[int, ArchivePosition]
    ) -> pb.LogSegment | None:
        segment = pb.LogSegment(shards=hole.ends.values())
        for shard in segment.shards:
            end = get_position(shard)
            start = starts.get(shard.group, end)
            # Across a forced recovery, the same index may belong to other mail.
            if start.history != end.history or not end.configuration_version:
                return None
            if start.index > end.index or shard.group not in self._nodes.groups:
                return None
            shard.time_ms = start.time_ms
            if count := end.index - start.index:
                read = await self._nodes.read_log(
                    shard.group, start.index, self._node_bytes_per_s, bytes_max=REFILL_BYTES_MAX
                )
                history = compute_history(read.applied_index, read.configuration_version)
                if read.gap or history != end.history or len(read.entries) < count:
                    return None
                shard.entries.extend(read.entries[:count])
                if segment.ByteSize() > REFILL_BYTES_MAX:
                    return None
        return segment

    def _write_segment(self, hole: LogHole, segment: pb.LogSegment, time_ms: int) -> None:
        name = generate_segment_name(format_log_prefix(self._archive.cluster_id), time_ms)
        self._store.put(name, encode_segment(segment))
        self._store.delete(*(each for each in hole.lost if not each.endswith("*")))
        log.warning("rewrote a lost part of the archived log as %s", name)
