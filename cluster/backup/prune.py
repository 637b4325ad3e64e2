"""Removes old backups, and the chunks and log segments that no remaining backup needs.

A prune ends with a compaction, which removes the deleted mail from the chunks that remain.
"""

from __future__ import annotations

import errno
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from mailraft.cluster.backup.compaction import StoreCompactor
from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    encode_segment,
    get_position,
    list_segment_names,
    load_head,
    parse_segment_time_ms,
    read_segment,
)
from mailraft.cluster.backup.format.catalog import record_prune
from mailraft.cluster.backup.format.chunks import find_damage
from mailraft.cluster.backup.format.clock_runs import JUMP_MS
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    compute_tag,
    format_backups_prefix,
    format_conflict_name,
    list_intact_backups,
)
from mailraft.cluster.backup.format.segment_name import parse_link
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.last_copies import LastCopyFinder
from mailraft.cluster.backup.ownership import check_no_conflict
from mailraft.cluster.backup.retention import select_long_term
from mailraft.cluster.backup.scrub import collect_positions
from mailraft.internal.v1 import backup_service_pb2 as pb

_NEW_BACKUP_HINT = "nothing was pruned; first take a new backup: mailraft backup create"
# The last segment loses its obsolete entries at this age. Until then, a newer one may follow it.
IDLE_LOG_MS = 7 * 24 * 3_600_000


@dataclass(frozen=True, slots=True)
class PruneResult:
    """The backup data that `backup prune` removed, or would remove in a dry run."""

    backups: tuple[str, ...]
    chunks: int
    segments: int
    freed_bytes: int
    kept: int
    # The backups that were kept only for the last copies of bodies that a newer one omits.
    last_copies: tuple[str, ...] = ()
    compacted_chunks: int = 0  # The chunks that were rewritten without their deleted mail.
    compaction_problems: tuple[str, ...] = ()


def prune(
    store: BackupStore,
    cluster_id: str,
    keep: int,
    *,
    weekly: int = 0,
    monthly: int = 0,
    dry_run: bool = False,
    force: bool = False,
    drop_damaged: bool = False,
    verified_id: str = "",
    should_stop: Callable[[], bool] = lambda: False,
) -> PruneResult:
    """Remove everything except the newest `keep` backups, the log after the oldest of them, and
    one older backup for each of `weekly` weeks and `monthly` months.

    At least one backup is kept, and so is everything that an unfinished backup needs. The newest
    backup is read first. If the caller has just taken it and passes it as `verified_id`, the chunks
    that it has reused are not read again. With `drop_damaged`, the other backups are read too, and
    removed if they are damaged. The last copy of a body that a kept backup omits is kept too.
    Once `should_stop` returns True, the rest of the compaction is left to the next prune.

    Raises StoreBusyError if the store is locked, and StoreSharedError if a copy of the cluster has
    used it, unless `force` ends that conflict. Raises DamagedBackupError or BackupKeyError, and
    removes nothing, if the newest backup is damaged, or if a manifest cannot be read, because its
    chunks are then unknown.
    """
    with store.lock(dry_run=dry_run):
        if not force:
            check_no_conflict(store, cluster_id)
        elif not dry_run:
            store.delete(format_conflict_name(cluster_id))
        # Reservations are read first, so a backup that completes now is seen in at least one form.
        reservations = store.collect_reservations(dry_run=dry_run)
        parents = {each.parent_tag for each in reservations}
        unfinished = tuple(f"-{compute_tag(each.name)}" for each in reservations)
        # Chunks are shared between clusters.
        all_backups, unreadable = list_intact_backups(store, "")
        own = [each for each in all_backups if each.cluster_id == cluster_id]
        _check_manifests(own, unreadable, drop_damaged=drop_damaged)
        checker = _BackupChecker(store)
        usable = own
        if drop_damaged:
            usable = [each for each in own if each is own[-1] or not checker.find_problem(each)]
        recent = _select_recent(usable, keep, load_head(store, cluster_id))
        logged = [each for each in own if each in recent or compute_tag(each.name) in parents]
        newest_ms = own[-1].began_ms if own else 0
        older = usable[: -len(recent)]
        long_term = select_long_term(older, newest_ms, weekly=weekly, monthly=monthly)
        obsolete = _find_obsolete(store, cluster_id, own, logged, long_term)
        removed = obsolete.backups
        segments = obsolete.segments
        kept = [each for each in all_backups if each not in removed]
        sizes = dict(store.list("chunks/"))
        now_ms = time.time_ns() // 1_000_000
        compactor = StoreCompactor(store, kept, parents, now_ms, should_stop)
        needed = compactor.collect_needed_chunks()
        chunks = [name for name in sizes if name not in needed and not name.endswith(unfinished)]
        manifests = [*unreadable, *(each.name for each in removed)]
        if own and (manifests or segments or chunks):
            if own[-1].id == verified_id:
                checker.trust(each for each in own if each.id == own[-1].parent)
            checker.require_intact(own[-1], is_locked=not dry_run)
        manifest_sizes = dict(store.list("clusters/"))
        freed = sum(sizes[name] for name in chunks)
        # A dry run does not hold the lock, so another prune may have deleted some of these files.
        names = [*segments, *manifests]
        freed += sum(manifest_sizes.get(name, 0) for name in names)
        if not dry_run:
            # The plan is valid only if no backup began while it was made. After this check it
            # stays valid, however late the deletions take effect.
            store.confirm_lock()
            remaining = [each for each in own if each not in removed]
            record = partial(
                record_prune, store, cluster_id, remaining, [*segments, *obsolete.lost]
            )
            is_recorded = _write_unless_full(record)
            # Delete manifests first. If the prune is interrupted, the next one removes the orphaned
            # files.
            store.delete(*manifests)
            store.delete(*segments, *chunks)
            if not is_recorded:
                record()
            _empty_idle_segment(store, obsolete.last_segment, now_ms)
        compaction = compactor.run(cluster_id, dry_run=dry_run)
    return PruneResult(
        tuple(name.rpartition("/")[2] for name in manifests),
        len(chunks),
        len(segments),
        freed + compaction.freed_bytes,
        len(own) - len(removed),
        tuple(sorted(obsolete.last_copies)),
        compaction.chunks,
        tuple(compaction.problems),
    )


@dataclass(frozen=True, slots=True)
class _ObsoleteFiles:
    backups: list[BackupManifest]
    segments: list[str]
    lost: list[str]  # The obsolete segments that are already missing.
    last_copies: set[str]  # The IDs of the backups that only omitted bodies keep in the store.
    last_segment: str  # The name of the last segment, if only its positions are still needed.


def _find_obsolete(
    store: BackupStore,
    cluster_id: str,
    own: list[BackupManifest],
    logged: list[BackupManifest],
    long_term: set[str],
) -> _ObsoleteFiles:
    """Return what can be removed if the `logged` backups keep their log, and `long_term` do not."""
    wanted = long_term | {each.id for each in logged}
    finder = LastCopyFinder(store, own, [each for each in own if each.id in wanted])
    last_copies = finder.find_backups()
    segments, lost = _find_obsolete_segments(store, cluster_id, logged)
    if bases := finder.find_log_bases(segments):
        base_ids = set[str]().union(*bases.values())
        last_copies |= base_ids
        logged = [each for each in own if each in logged or each.id in base_ids]
        segments, lost = _find_obsolete_segments(store, cluster_id, logged)
        # No backup precedes a segment from before the oldest one.
        if (first_needed := min(bases)) in segments:
            segments = segments[: segments.index(first_needed)]
            lost = []
    removed = [each for each in own if each.id not in wanted and each.id not in last_copies]
    last_segment = _find_obsolete_last_segment(store, cluster_id, logged, len(segments))
    if last_segment and finder.find_log_bases([last_segment]):
        last_segment = ""
    return _ObsoleteFiles(removed, segments, lost, last_copies, last_segment)


def _find_obsolete_last_segment(
    store: BackupStore, cluster_id: str, kept: list[BackupManifest], obsolete_count: int
) -> str:
    """Return the only segment that a prune leaves, if it has entries and no backup needs them."""
    names = list_segment_names(store, cluster_id)
    if not kept or len(names) != obsolete_count + 1:
        return ""
    try:
        shards = read_segment(store, names[-1]).shards
    except DamagedBackupError, NotStoredError:
        return ""
    floor = collect_positions(kept[0])
    is_obsolete = all(_is_obsolete(e, floor.get(e.group, ArchivePosition(0))) for e in shards)
    return names[-1] if is_obsolete and any(each.entries for each in shards) else ""


def _empty_idle_segment(store: BackupStore, name: str, now_ms: int) -> None:
    """Remove the entries of the last segment, which stays forever if no service returns."""
    if not name or abs(now_ms - parse_segment_time_ms(name)) < IDLE_LOG_MS:
        return
    segment = read_segment(store, name)
    for shard in segment.shards:
        shard.ClearField("entries")
    _write_unless_full(partial(store.update, name, lambda _: encode_segment(segment)))


def _select_recent(
    usable: list[BackupManifest], keep: int, head: dict[int, ArchivePosition]
) -> list[BackupManifest]:
    """Return the newest backups, extended if a clock that was ahead has dated all of them.

    No restore to a time can start from such a backup.
    """
    start = max(0, len(usable) - max(1, keep))
    for number in reversed(range(len(usable))):
        if not _is_dated_ahead(usable[number], head):
            return usable[min(start, number) :]
    return usable[start:]


def _is_dated_ahead(manifest: BackupManifest, head: dict[int, ArchivePosition]) -> bool:
    for shard in manifest.shards:
        position = head.get(shard.group, ArchivePosition(0))
        if position.index > shard.index and 0 < position.time_ms < shard.clock_ms - JUMP_MS:
            return True
    return False


def _write_unless_full(write: Callable[[], None]) -> bool:
    """Return False if a write lacks space, because a prune is the remedy for a full store."""
    try:
        write()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return False
    return True


class _BackupChecker:
    """Reads backups in full. A chunk that several of them share is read once."""

    def __init__(self, store: BackupStore) -> None:
        self._store = store
        self._problems: dict[str, str] = {}

    def find_problem(self, manifest: BackupManifest) -> str:
        """Return what is wrong with the first damaged chunk, or "" if all are intact."""
        files = (each for shard in manifest.shards for each in shard.iter_files())
        with closing(read_ahead(self._store, self._check, files)) as problems:
            return next(filter(None, problems), "")

    def trust(self, manifests: Iterable[BackupManifest]) -> None:
        self._problems |= {chunk.name: "" for each in manifests for chunk in each.chunks()}

    def require_intact(self, newest: BackupManifest, *, is_locked: bool) -> None:
        if problem := self.find_problem(newest):
            if is_locked:
                # If the lease has been lost, another prune may have replaced the chunk.
                self._store.confirm_lock()
            raise DamagedBackupError(
                f"the newest backup {newest.id} cannot be restored: {problem}", _NEW_BACKUP_HINT
            )

    def _check(self, file: tuple[BackupFileKind, BackupChunk]) -> str:
        kind, chunk = file
        if chunk.name not in self._problems:
            self._problems[chunk.name] = find_damage(self._store, kind, chunk)
        return self._problems[chunk.name]


def _check_manifests(
    own: list[BackupManifest], unreadable: list[str], *, drop_damaged: bool
) -> None:
    """Raise DamagedBackupError unless each unreadable manifest may be given up."""
    for name in unreadable:
        hint = "restore the file from a copy of the backup store, or give up that backup"
        if not own or not name.startswith(format_backups_prefix(own[-1].cluster_id)):
            raise DamagedBackupError(f"{name} is damaged", f"{hint} by deleting the file")
        if name > own[-1].name:
            raise DamagedBackupError(f"{name} is damaged", _NEW_BACKUP_HINT)
        if not drop_damaged:
            raise DamagedBackupError(f"{name} is damaged", f"{hint} with --drop-damaged")


def _find_obsolete_segments(
    store: BackupStore, cluster_id: str, kept: list[BackupManifest]
) -> tuple[list[str], list[str]]:
    """Return the stored and the missing segments that lie entirely before the oldest kept backup.

    The last segment is always kept, because it records how far each shard is archived.
    """
    if not kept:
        return [], []
    floor = {
        shard.group: ArchivePosition(shard.index, 0, kept[0].configuration_version(shard.group))
        for shard in kept[0].shards
    }
    names = list_segment_names(store, cluster_id)

    def get_floor(shard: pb.ShardLog) -> ArchivePosition:
        return floor.get(shard.group, ArchivePosition(0))

    def iter_intact(start: int) -> Iterator[tuple[int, pb.LogSegment]]:
        for number in range(start, len(names)):
            with suppress(DamagedBackupError, NotStoredError):
                yield number, read_segment(store, names[number])

    def may_be_needed(number: int) -> bool:
        for _, segment in iter_intact(number):
            return not all(_ends_before(each, get_floor(each)) for each in segment.shards)
        return True

    # Each segment records the position of every shard, and positions never decrease. A binary
    # search therefore skips nearly all obsolete segments without downloading them.
    count = bisect_left(range(len(names)), True, key=may_be_needed)
    for number, segment in iter_intact(count):
        # Only the start of the next intact segment shows what a damaged one contained.
        if number > count and not all(_starts_before(e, get_floor(e)) for e in segment.shards):
            break
        count = number
        if not all(_is_obsolete(each, get_floor(each)) for each in segment.shards):
            break
        count += 1
    count = max(0, min(count, len(names) - 1))
    lost = []
    # The first remaining segment would keep reporting a missing predecessor that nothing needs.
    for number, segment in islice(iter_intact(count), 1):
        link = parse_link(names[number])
        is_covered = all(_starts_before(each, get_floor(each)) for each in segment.shards)
        if number == count and link is not None and is_covered:
            lost.append(f"{link.previous_ms:015}-*")
    return names[:count], lost


def _starts_before(shard: pb.ShardLog, floor: ArchivePosition) -> bool:
    """Return whether a shard's log in all earlier segments ends at or before `floor`."""
    history = get_position(shard).history if shard.configuration_version else floor.history
    return (history, shard.last_index - len(shard.entries)) <= (floor.history, floor.index)


def _ends_before(shard: pb.ShardLog, floor: ArchivePosition) -> bool:
    """Return whether a shard's log in this and all earlier segments ends at or before `floor`."""
    history = get_position(shard).history if shard.configuration_version else floor.history
    return (history, shard.last_index) <= (floor.history, floor.index)


def _is_obsolete(shard: pb.ShardLog, floor: ArchivePosition) -> bool:
    """Return whether no kept backup needs this part of an archived log segment.

    History numbers (counts of forced recoveries) are compared first, because a forced recovery may
    reuse log indexes.
    """
    position = get_position(shard)
    if shard.configuration_version and position.history != floor.history:
        return position.history < floor.history
    return not shard.entries or shard.last_index <= floor.index
