"""Removes old backups, and the chunks and log segments that no remaining backup needs."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    get_position,
    list_segment_names,
    read_segment,
)
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.internal.v1 import backup_service_pb2 as pb


@dataclass(frozen=True, slots=True)
class PruneResult:
    """The backup data that `backup prune` removed, or would remove in a dry run."""

    backups: tuple[str, ...]
    chunks: int
    segments: int
    freed_bytes: int
    kept: int


def prune(store: BackupStore, cluster_id: str, keep: int, *, dry_run: bool = False) -> PruneResult:
    """Remove everything except the newest `keep` backups, their chunks, and the log after the
    oldest.

    At least one backup is kept. Raises StoreBusyError if the store is locked. Raises
    DamagedBackupError, and removes nothing, if a manifest cannot be read, because its chunks are
    then unknown.
    """
    with store.lock():
        all_backups = list_backups(store)  # Chunks are shared between clusters.
        own = [each for each in all_backups if each.cluster_id == cluster_id]
        removed = own[: -max(1, keep)]
        kept = [each for each in all_backups if each not in removed]
        sizes = dict(store.list("chunks/"))
        needed = {chunk.name for each in kept for chunk in each.chunks()}
        chunks = [name for name in sizes if name not in needed]
        segments = _find_obsolete_segments(
            store, cluster_id, [each for each in own if each not in removed]
        )
        manifest_sizes = dict(store.list("clusters/"))
        freed = sum(sizes[name] for name in chunks)
        freed += sum(manifest_sizes[name] for name in [*segments, *(each.name for each in removed)])
        if not dry_run:
            # Delete manifests first. If the prune is interrupted, the next one removes the orphaned
            # files.
            for name in [*(each.name for each in removed), *segments, *chunks]:
                store.delete(name)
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
    obsolete = []
    for name in list_segment_names(store, cluster_id)[:-1]:
        try:
            segment = read_segment(store, name)
        except (DamagedBackupError, NotStoredError):
            break
        if not all(
            _is_obsolete(shard, floor.get(shard.group, ArchivePosition(0)))
            for shard in segment.shards
        ):
            break
        obsolete.append(name)
    return obsolete


def _is_obsolete(shard: pb.ShardLog, floor: ArchivePosition) -> bool:
    """Return whether no kept backup needs this part of an archived log segment.

    History numbers (counts of forced recoveries) are compared first, because a forced recovery may
    reuse log indexes.
    """
    position = get_position(shard)
    if shard.configuration_version and position.history != floor.history:
        return position.history < floor.history
    return not shard.entries or shard.last_index <= floor.index
