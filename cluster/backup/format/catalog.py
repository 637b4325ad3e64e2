"""The catalog of a cluster's backups, which distinguishes a lost file from a pruned one.

It is only evidence: no restore needs it, and the next backup replaces a lost one. Releases up to
0.6.0 neither read nor update it. Its writers must hold the lock of the store.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Self

from mailraft.cluster.backup.format.archive import list_segment_names, parse_segment_time_ms
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.history import HistoryPosition
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.segment_name import parse_link
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """The state that one backup has captured."""

    began_ms: int
    positions: dict[int, HistoryPosition]  # By shard.

    @classmethod
    def from_manifest(cls, manifest: BackupManifest) -> Self:
        positions = {
            each.group: HistoryPosition(manifest.history(each.group), each.index)
            for each in manifest.shards
        }
        return cls(manifest.began_ms, positions)

    def is_ahead_of(self, other: CatalogEntry) -> bool:
        """Return whether this backup has a later state of any shard than the other one."""
        return any(
            group not in other.positions or position > other.positions[group]
            for group, position in self.positions.items()
        )


@dataclass(slots=True)
class BackupCatalog:
    """The backups that a store should have, by ID, and how far its log has been pruned."""

    backups: dict[str, CatalogEntry] = field(default_factory=dict)
    pruned_ms: int = 0  # The time in the name of the last segment that a prune has deleted.
    # When a prune last examined the chunks for deleted mail. Releases up to 1.0.0 reset this.
    compacted_ms: int = 0


def format_catalog_name(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/catalog"


def read_catalog(store: BackupStore, cluster_id: str) -> BackupCatalog:
    """Read the catalog of a cluster. Raises DamagedBackupError or NotStoredError."""
    name = format_catalog_name(cluster_id)
    fields = json.loads(unseal(BackupFileKind.CATALOG, name, store.get(name)))
    catalog = BackupCatalog(pruned_ms=fields["pruned_ms"])
    catalog.compacted_ms = fields.get("compacted_ms", 0)
    for backup_id, entry in fields["backups"].items():
        positions = {int(key): HistoryPosition(*each) for key, each in entry["positions"].items()}
        catalog.backups[backup_id] = CatalogEntry(entry["began_ms"], positions)
    return catalog


def load_catalog(store: BackupStore, cluster_id: str) -> BackupCatalog:
    """Return the catalog of a cluster, or an empty one if it is missing or damaged."""
    with suppress(DamagedBackupError, NotStoredError):
        return read_catalog(store, cluster_id)
    names = list_segment_names(store, cluster_id)
    link = parse_link(names[0]) if names else None
    return BackupCatalog(pruned_ms=link.previous_ms if link else 0)


def record_backups(
    store: BackupStore, cluster_id: str, manifests: Iterable[BackupManifest]
) -> None:
    """Add backups to the catalog, after their manifests have been written."""
    catalog = load_catalog(store, cluster_id)
    catalog.backups |= {each.id: CatalogEntry.from_manifest(each) for each in manifests}
    _write_catalog(store, cluster_id, catalog)


def record_prune(
    store: BackupStore, cluster_id: str, kept: Iterable[BackupManifest], segments: Collection[str]
) -> None:
    """Record which backups a prune keeps and which segments it deletes, before it deletes any."""
    catalog = load_catalog(store, cluster_id)
    backups = {each.id: CatalogEntry.from_manifest(each) for each in kept}
    # Without the entry of a lost newest backup, an older state would pass for the latest one.
    newer = {
        backup_id: entry
        for backup_id, entry in catalog.backups.items()
        if all(entry.is_ahead_of(each) for each in backups.values())
    }
    pruned_ms = max([catalog.pruned_ms, *map(parse_segment_time_ms, segments)])
    updated = BackupCatalog(backups | newer, pruned_ms, catalog.compacted_ms)
    if catalog.backups and updated != catalog:
        _write_catalog(store, cluster_id, updated)


def record_compaction(store: BackupStore, cluster_id: str, time_ms: int) -> None:
    """Record that all chunks which were due at the given time have been rewritten."""
    catalog = load_catalog(store, cluster_id)
    if catalog.backups:
        catalog.compacted_ms = time_ms
        _write_catalog(store, cluster_id, catalog)


def _write_catalog(store: BackupStore, cluster_id: str, catalog: BackupCatalog) -> None:
    data = json.dumps(asdict(catalog)).encode()
    store.put(format_catalog_name(cluster_id), seal(BackupFileKind.CATALOG, data))
