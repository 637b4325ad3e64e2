"""Continuously archives the Raft log of a cluster, and takes base backups on a schedule."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from mailraft.cluster.backup.format.archive import Archive, Reach
from mailraft.cluster.backup.format.history import history_of
from mailraft.cluster.backup.format.manifest import Manifest, ShardBackup, backups
from mailraft.cluster.backup.format.store import BackupStore, StoreBusyError
from mailraft.cluster.backup.nodes import LogRead, Nodes
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.together import together
from mailraft.internal.v1 import raft_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

POLL_S = 2.0
# A segment is written at this interval, or earlier if the buffer reaches this size.
SEGMENT_S = 10.0
SEGMENT_BYTES = 16 * 1024 * 1024
# The number of shards that are polled concurrently.
CONCURRENT = 8
# The reasons for taking a base backup, as reported to the user.
BEGIN, GAP, DUE = (
    "initial backup",
    "the log was compacted before it was archived",
    "scheduled backup",
)
FORCED = (
    "a shard had a forced recovery; the data that it lost is archived up to this point: "
    "mailraft restore account ACCOUNT --before-recovery"
)


@dataclass(frozen=True, slots=True)
class Put:
    """A progress report that is sent after each write to the archive."""

    entries: int
    stored_bytes: int
    behind_s: float  # The lag of the furthest-behind shard; infinite if one was never read.
    failed: dict[int, str]  # The error of each shard that could not be read.


@dataclass(frozen=True, slots=True)
class Schedule:
    """The interval between scheduled base backups, and the number of backups to keep."""

    every_s: float = 0.0  # 0 disables scheduled backups.
    keep: int = 0  # 0 keeps all backups.


@dataclass(slots=True)
class Stream:
    """Archives the log of all shards.

    `run` continues until it is cancelled, and then writes the buffered entries.
    """

    nodes: Nodes
    store: BackupStore
    take: Callable[[], Awaitable[Manifest]]  # Takes a base backup.
    told: Callable[[Put], None] = lambda _: None
    took: Callable[[Manifest, str], None] = lambda *_: None  # Receives a new backup and its reason.
    schedule: Schedule = field(default_factory=Schedule)
    poll_s: float = POLL_S
    segment_s: float = SEGMENT_S
    bytes_per_s: int = 0
    _archive: Archive = field(init=False)
    _held: dict[int, list[raft_pb2.LogEntry]] = field(default_factory=dict)
    _reach: dict[int, Reach] = field(default_factory=dict)  # Includes the buffered entries.
    _failed: dict[int, str] = field(default_factory=dict)
    _held_bytes: int = 0
    _put_s: float = 0.0

    def __post_init__(self) -> None:
        self._archive = Archive(self.store, self.nodes.map.cluster_id)

    async def run(self) -> None:
        """Archive the log until cancelled.

        Node errors are reported and retried.

        Raises DamagedBackupError.
        """
        await self.begin()
        try:
            while True:
                began_s = time.monotonic()
                await self.step()
                await asyncio.sleep(max(0.0, began_s + self.poll_s - time.monotonic()))
        finally:
            self.finish()

    async def begin(self) -> None:
        """Resume at the end of the archive or after the newest backup, taking a first backup if
        needed.
        """
        self._archive.open()
        self._reach = dict(self._archive.reach)
        self._put_s = time.monotonic()
        known = backups(self.store, self.nodes.map.cluster_id)
        # A shard that is not yet archived starts after the newest backup.
        for shard in known[-1].shards if known else ():
            self._reach.setdefault(shard.group, _behind(known[-1], shard))
        missing = set(self.nodes.groups) - self._reach.keys()
        if missing or not known:
            await self._base(BEGIN, missing or set(self.nodes.groups))

    async def step(self) -> None:
        """Poll every shard once, then write a segment or take a backup if one is needed."""

        async def ask(group: int) -> tuple[int, LogRead | None]:
            return group, await self._read(group)

        if self._failed:
            await self.nodes.renew()
        found = await together((partial(ask, each) for each in self.nodes.groups), CONCURRENT)
        reads = {group: read for group, read in found if read is not None}
        forced = {group for group, read in reads.items() if _history(read) > self._history(group)}
        gaps = {group for group, read in reads.items() if read.gap} - forced
        for group in reads.keys() - forced - gaps:
            self._hold(group, reads[group])
        late = time.monotonic() - self._put_s >= self.segment_s
        if late or self._held_bytes >= SEGMENT_BYTES:
            self.finish()
        if forced or gaps:
            self.finish()
            await self._base(FORCED if forced else GAP, forced | gaps)
        elif self._due():
            await self._base(DUE, set())

    def finish(self) -> None:
        """Write the buffered entries to the archive and report progress."""
        count = sum(map(len, self._held.values()))
        stored = self._archive.add(self._held, self._reach)
        self._held, self._held_bytes, self._put_s = {}, 0, time.monotonic()
        self.told(Put(count, stored, self._behind_s(), dict(self._failed)))

    async def _read(self, group: int) -> LogRead | None:
        try:
            read = await self.nodes.read_log(group, self._reach[group].index, self.bytes_per_s)
        except errors.MailraftError as error:
            self._failed[group] = str(error)
            return None
        if _history(read) < self._history(group):
            self._failed[group] = (
                "the response came from a replica that was abandoned in a forced recovery"
            )
            return None
        self._failed.pop(group, None)
        return read

    def _history(self, group: int) -> int:
        """Return the history number of the shard's archived position."""
        return self._reach[group].history

    def _hold(self, group: int, read: LogRead) -> None:
        at = self._reach[group].index
        if read.entries and [each.index for each in read.entries] != list(
            range(at + 1, at + 1 + len(read.entries))
        ):
            raise AssertionError(f"shard {group}: entries do not follow {at}")
        if read.entries:
            self._held.setdefault(group, []).extend(read.entries)
            self._held_bytes += sum(each.ByteSize() for each in read.entries)
            at = read.entries[-1].index
        # A replica that lags behind the archive cannot show that the archive is current.
        if read.applied_index >= at:
            self._reach[group] = Reach(at, read.time_ms, read.configuration_version)

    async def _base(self, why: str, groups: set[int]) -> None:
        """Take a base backup, and restart the archive of the given shards from its position."""
        try:
            manifest = await self.take()
        except (StoreBusyError, errors.MailraftError) as error:
            if not self._reach.keys() >= set(self.nodes.groups):
                raise  # There is no earlier position to continue from.
            log.warning("could not take a backup: %s", error)
            return
        if why == FORCED:
            # Record how far the previous history is complete, because the next head file will not.
            self._archive.add({}, self._reach, times=True)
        for group in groups:
            shard = manifest.shard(group)
            if shard is not None:
                self._reach[group] = _behind(manifest, shard)
        self._archive.add({}, self._reach, times=bool(groups))
        self.took(manifest, why)
        if self.schedule.keep:
            prune(self.store, manifest.cluster_id, self.schedule.keep)

    def _due(self) -> bool:
        if not self.schedule.every_s:
            return False
        newest = backups(self.store, self.nodes.map.cluster_id)[-1]
        return time.time() - newest.began_ms / 1000 >= self.schedule.every_s

    def _behind_s(self) -> float:
        oldest_ms = min((each.time_ms for each in self._reach.values()), default=0)
        return max(0.0, time.time() - oldest_ms / 1000) if oldest_ms else float("inf")


def _behind(manifest: Manifest, shard: ShardBackup) -> Reach:
    return Reach(shard.index, manifest.began_ms, manifest.configuration_version(shard.group))


def _history(read: LogRead) -> int:
    return history_of(read.applied_index, read.configuration_version)
