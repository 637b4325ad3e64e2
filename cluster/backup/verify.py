"""Verifies that a backup store can be restored.

It reads all files, restores each shard of each backup into a temporary engine, and replays the
archived log that follows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from google.protobuf.json_format import ParseError
from google.protobuf.message import DecodeError

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.coverage import StoreCoverage, compute_coverage
from mailraft.cluster.backup.format.archive import (
    read_segment,
    verify_entries,
)
from mailraft.cluster.backup.format.chunks import find_damage
from mailraft.cluster.backup.format.envelope import DamagedBackupError, NewerBackupError
from mailraft.cluster.backup.format.manifest import (
    BackupManifest,
    ShardBackup,
    ShardSelector,
    SlotOwner,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.inventory import StoreInventory
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import BaseBackups
from mailraft.cluster.backup.restoring.other_copies import load_other_copies
from mailraft.cluster.backup.restoring.replay import (
    SCRATCH_OPTION,
    RestoredShard,
    load_shard,
    replay_and_compare,
    require_space_for_shard,
)
from mailraft.cluster.backup.shard_checks import (
    RowCounter,
    UnreadableMessage,
    check_bodies,
    find_unreadable,
)
from mailraft.cluster.backup.time_format import format_time
from mailraft.common.temporary_files import TemporarySpace
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.v1 import cluster_pb2

LISTED_MESSAGES_MAX = 10_000  # This is the limit for each backup.
_DAMAGE_ERRORS = (DamagedBackupError, NewerBackupError, NotStoredError, DecodeError)


@dataclass(slots=True)
class VerificationResult:
    """The amounts of data that a verification read, and the problems that it found."""

    backups: int = 0
    shards: int = 0
    segments: int = 0
    entries: int = 0
    rows: int = 0
    bodies: int = 0
    size_bytes: int = 0
    problems: list[str] = field(default_factory=list)
    coverage: StoreCoverage = field(default_factory=StoreCoverage)
    # Why the newest backup, or a selected one, is not a complete backup of the cluster's mail.
    incomplete: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # These do not make the verification fail.
    # The messages that cannot be restored from each backup, by its ID, and the number of others.
    unreadable: dict[str, list[UnreadableMessage]] = field(default_factory=dict)
    unlisted_messages: int = 0

    @property
    def status(self) -> str:
        if self.problems:
            return "DAMAGED"
        return "INCOMPLETE" if self.incomplete else "OK"

    def add_unreadable(self, backup_id: str, message: UnreadableMessage) -> None:
        messages = self.unreadable.setdefault(backup_id, [])
        if len(messages) < LISTED_MESSAGES_MAX:
            messages.append(message)
        else:
            self.unlisted_messages += 1


def verify(
    store: BackupStore,
    cluster_id: str,
    ids: tuple[str, ...] = (),
    on_progress: Callable[[int], None] = lambda _: None,
    *,
    scratch_directory: Path | None = None,
) -> VerificationResult:
    """Verify the backups with the given IDs, or all of them, and the entire archived log.

    Verification continues after damage is found. Temporary engines are created in
    `scratch_directory`, one shard at a time. Raises TemporarySpaceError.
    """
    try:
        inventory = StoreInventory(store, cluster_id)
        return _BackupVerifier(inventory, on_progress, scratch_directory).run(ids)
    except NewerBackupError as error:
        return VerificationResult(problems=[str(error)])


class _BackupVerifier:
    def __init__(
        self,
        inventory: StoreInventory,
        on_progress: Callable[[int], None],
        scratch_directory: Path | None,
    ) -> None:
        self._inventory = inventory
        self._store = inventory.store
        self._on_progress, self._scratch_directory = on_progress, scratch_directory
        self._result = VerificationResult()
        self._manifests: list[BackupManifest] = []
        self._origins: dict[int, cluster_pb2.ShardOrigin] = {}  # By child.

    def run(self, ids: tuple[str, ...]) -> VerificationResult:
        result = self._result
        self._require_space(ids)
        self._verify_log()
        manifests = list(self._read_manifests())
        selected = [each for each in manifests if not ids or each.id in ids]
        result.backups = len(selected)
        if not manifests and not result.problems and not self._inventory.backups.lost:
            result.problems.append("there is no backup, and the log cannot be restored without one")
        self._manifests = manifests
        groups = {shard.group for each in selected for shard in each.shards}
        for group in sorted(groups):
            bases = BaseBackups(manifests, self._store, group)
            for manifest in selected:
                shard = manifest.shard(group)
                if shard is not None:
                    self._verify_shard(bases, manifest, shard)
        result.coverage = compute_coverage(self._inventory)
        # The chunks are reported with the selected backups that need them.
        damaged = self._inventory.damaged.items()
        result.problems[:0] = [text for name, text in damaged if not name.startswith("chunks/")]
        # A gap adds to the problems only if its cause is not among them.
        known = {*self._inventory.damaged.values(), *self._inventory.failed.values()}
        result.problems += result.coverage.list_problems(known)
        result.incomplete = self._inventory.list_incomplete(ids)
        result.warnings = [
            text
            for each in selected
            if (text := each.describe_omission()) and text not in result.incomplete
        ]
        if self._inventory.segments:  # Otherwise the operator has chosen to archive no log.
            result.warnings += result.coverage.list_warnings()
        return result

    def _require_space(self, ids: tuple[str, ...]) -> None:
        """Fail at once if the largest shard would not fit, and not after hours of work."""
        space = TemporarySpace.choose(self._scratch_directory, SCRATCH_OPTION)
        selected = (each for each in self._inventory.backups.manifests if not ids or each.id in ids)
        shards = [shard for each in selected for shard in each.shards]
        if shards:
            require_space_for_shard(space, max(shards, key=lambda each: each.size_bytes))

    def _read_manifests(self) -> Iterator[BackupManifest]:
        """Yield the readable manifests, oldest first, and record problems with the others."""
        for manifest in self._inventory.backups.manifests:
            try:
                cluster_map = manifest.parse_map()
            except ParseError as error:
                self._result.problems.append(str(error))
                continue
            groups = {each.group for each in manifest.shards}
            missing = {each.id for each in cluster_map.shards} - groups
            if missing - {0}:
                self._result.problems.append(f"{manifest.id}: shards {sorted(missing)} are missing")
            yield manifest

    def _verify_log(self) -> None:
        """Verify every log segment, with its entries and their bodies."""
        names = list(self._inventory.segments)
        segments = read_ahead(self._store, self._try_read_segment, names)
        for name, segment in zip(names, segments, strict=True):
            try:
                if isinstance(segment, Exception):
                    raise segment
                shards = segment.shards
                for shard in shards:
                    for entry in verify_entries(name, shard):
                        check_bodies(entry)
                        self._result.entries += 1
                        self._result.size_bytes += entry.size_bytes
            except _DAMAGE_ERRORS as error:
                problem = str(error) if name in str(error) else f"{name}: {error}"
                self._inventory.damaged[name] = problem
            else:
                for each in shards:
                    if each.HasField("origin") and each.group not in self._origins:
                        # A reference would keep the whole segment in memory.
                        self._origins[each.group] = deepcopy(each.origin)
                self._result.segments += 1

    def _try_read_segment(self, name: str) -> pb.LogSegment | Exception:
        """Return a segment or its damage, which must not end the reading of later segments."""
        try:
            return read_segment(self._store, name)
        except _DAMAGE_ERRORS as error:
            return error

    def _verify_shard(
        self, bases: BaseBackups, manifest: BackupManifest, shard: ShardBackup
    ) -> None:
        """Verify one shard of a backup, then replay the log up to the next backup or to its end."""
        result, problems = self._result, list[str]()
        rows = RowCounter(manifest.collect_slots(shard.group))
        result.shards += 1
        load = partial(
            load_shard,
            self._store,
            manifest,
            shard.group,
            scratch_directory=self._scratch_directory,
        )
        try:
            with load(on_progress=self._on_progress, on_pack=rows.add) as state:
                rows.finish(shard)
                load_other_copies(self._store, self._manifests, state)
                on_message = partial(result.add_unreadable, manifest.id)
                problems += [*state.lost_bodies.values(), *rows.problems]
                problems += find_unreadable(state, on_message=on_message)
                if problems:
                    self._inventory.failed[manifest.name, shard.group] = problems[0]
                log = self._open_log(manifest, state)
                matches_next = self._replay_matches(bases, manifest, state, log, shard.group)
                problems += find_unreadable(state, shard.index, on_message)
                clock_ms = state.clock_ms
            if not matches_next and log.is_doubtful:
                with load() as state:
                    log = self._open_log(manifest, state, trust=False)
                    matches_next = self._replay_matches(bases, manifest, state, log, shard.group)
                    clock_ms = state.clock_ms
            if log.is_mixed:
                problems.append(_describe_mixed_history(bases, log, clock_ms))
            elif not matches_next:
                problems.append("replaying the log after it does not lead to the next backup")
            problems += self._verify_children(manifest, shard, (shard.group,), log.index)
        except _DAMAGE_ERRORS as error:
            # The load has stopped at the first damaged chunk, and there may be more.
            others = (find_damage(self._store, *each) for each in shard.iter_files())
            problems += dict.fromkeys([str(error), *filter(None, others)])
            self._inventory.failed[manifest.name, shard.group] = str(error)
        result.problems += [f"{manifest.id} shard {shard.group}: {problem}" for problem in problems]
        result.rows += rows.rows
        result.bodies += rows.bodies
        result.size_bytes += rows.size_bytes

    def _verify_children(
        self, manifest: BackupManifest, shard: ShardBackup, lineage: tuple[int, ...], index: int
    ) -> Iterator[str]:
        """Replay each shard that was split off between a backup and `index`, and yield problems.

        `lineage` leads from the shard of the backup to the parent of those shards.
        """
        for child, origin in self._origins.items():
            if origin.parent_shard != lineage[-1] or not shard.index < origin.split_index <= index:
                continue
            owner, groups = SlotOwner(origin.split_slot), (*lineage, child)
            bases = BaseBackups(self._manifests, self._store, owner)
            log = LogAfterBackup(self._store, manifest, owner)
            with load_shard(
                self._store, manifest, owner, scratch_directory=self._scratch_directory
            ) as state:
                if not self._replay_matches(bases, manifest, state, log, owner):
                    yield f"replaying the log of shard {child} does not lead to the next backup"
                for problem in find_unreadable(state, origin.split_index):
                    yield f"after the split, in shard {child}: {problem}"
            yield from self._verify_children(manifest, shard, groups, log.index)

    def _open_log(
        self, base: BackupManifest, state: RestoredShard, *, trust: bool = True
    ) -> LogAfterBackup:
        return LogAfterBackup(self._store, base, state.group, trust=trust)

    def _replay_matches(
        self,
        bases: BaseBackups,
        base: BackupManifest,
        state: RestoredShard,
        log: LogAfterBackup,
        group: ShardSelector,
    ) -> bool:
        """Replay the log, and return whether the result matches the next backup, if there is
        one.
        """
        next_backup = bases.find_next(base)
        if next_backup is not None:
            return replay_and_compare(state, log, next_backup.shard(group))
        state.apply(log, None)
        return True


def _describe_mixed_history(bases: BaseBackups, log: LogAfterBackup, clock_ms: int) -> str:
    later_clocks = bases.list_later_clocks(clock_ms)
    return (
        (
            "the archive continued in another history after a forced recovery under release "
            f"0.3.0: times up to {format_time(clock_ms)} can be restored, later ones"
        )
        + (f" only from {format_time(later_clocks[0])} on" if later_clocks else " cannot")
        + f" ({log.stop_reason})"
    )
