"""Removes old backups, and the chunks and log segments that no remaining backup needs."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from dataclasses import dataclass

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    get_position,
    iter_segments,
    list_segment_names,
    parse_segment_time_ms,
    read_segment,
)
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import (
    BackupManifest,
    compute_tag,
    format_conflict_name,
    list_backups,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.ownership import check_no_conflict
from mailraft.internal.v1 import backup_service_pb2 as pb


@dataclass(frozen=True, slots=True)
class PruneResult:
    """The backup data that `backup prune` removed, or would remove in a dry run."""

    backups: tuple[str, ...]
    chunks: int
    segments: int
    freed_bytes: int
    kept: int


def prune(
    store: BackupStore, cluster_id: str, keep: int, *, dry_run: bool = False, force: bool = False
) -> PruneResult:
    """Remove everything except the newest `keep` backups, their chunks, and the log after the
    oldest.

    At least one backup is kept, and so is everything that an unfinished backup needs.

    Raises StoreBusyError if the store is locked, and StoreSharedError if a copy of the cluster has
    used it, unless `force` ends that conflict. Raises
    DamagedBackupError or BackupKeyError, and removes nothing, if a manifest cannot be read, because
    its chunks are then unknown.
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
        all_backups = list_backups(store)  # Chunks are shared between clusters.
        own = [each for each in all_backups if each.cluster_id == cluster_id]
        removed = [each for each in own[: -max(1, keep)] if compute_tag(each.name) not in parents]
        kept = [each for each in all_backups if each not in removed]
        sizes = dict(store.list("chunks/"))
        needed = {chunk.name for each in kept for chunk in each.chunks()}
        chunks = [name for name in sizes if name not in needed and not name.endswith(unfinished)]
        segments = _find_obsolete_segments(
            store, cluster_id, [each for each in own if each not in removed]
        )
        manifest_sizes = dict(store.list("clusters/"))
        freed = sum(sizes[name] for name in chunks)
        # A dry run does not hold the lock, so another prune may have deleted some of these files.
        names = [*segments, *(each.name for each in removed)]
        freed += sum(manifest_sizes.get(name, 0) for name in names)
        if not dry_run:
            # The plan is valid only if no backup began while it was made. After this check it
            # stays valid, however late the deletions take effect.
            store.confirm_lock()
            # Delete manifests first. If the prune is interrupted, the next one removes the orphaned
            # files.
            store.delete(*(each.name for each in removed))
            store.delete(*segments, *chunks)
    return PruneResult(
        tuple(each.id for each in removed),
        len(chunks),
        len(segments),
        freed,
        len(own) - len(removed),
    )


def _find_obsolete_segments(
    store: BackupStore, cluster_id: str, kept: list[BackupManifest]
) -> list[str]:
    """Return the segments that lie entirely before the oldest kept backup.

    The last segment is always kept, because it records how far each shard is archived.
    """
    if not kept:
        return []
    floor = {
        shard.group: ArchivePosition(shard.index, 0, kept[0].configuration_version(shard.group))
        for shard in kept[0].shards
    }
    names = list_segment_names(store, cluster_id)[:-1]

    def may_be_needed(name: str) -> bool:
        try:
            shards = read_segment(store, name).shards
        except (DamagedBackupError, NotStoredError):
            return True
        return not all(_ends_before(e, floor.get(e.group, ArchivePosition(0))) for e in shards)

    # Each segment records the position of every shard, and positions never decrease. A binary
    # search therefore skips nearly all obsolete segments without downloading them.
    older = [name for name in names if parse_segment_time_ms(name) <= kept[0].began_ms]
    obsolete = older[: bisect_left(older, True, key=may_be_needed)]
    with suppress(DamagedBackupError, NotStoredError):
        for name, segment in iter_segments(store, names[len(obsolete) :]):
            if not all(
                _is_obsolete(shard, floor.get(shard.group, ArchivePosition(0)))
                for shard in segment.shards
            ):
                break
            obsolete.append(name)
    return obsolete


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
