"""Lists the backups of a cluster, including those whose manifests are damaged or missing."""

from __future__ import annotations

from mailraft.cluster.backup.format.catalog import CatalogEntry, load_catalog
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.history import HistoryPosition
from mailraft.cluster.backup.format.manifest import format_backups_prefix, list_intact_backups
from mailraft.cluster.backup.format.store import BackupStore


class KnownBackups:
    """The intact manifests of a cluster, and what the catalog says about the lost ones."""

    def __init__(self, store: BackupStore, cluster_id: str) -> None:
        # A backup enters the catalog after its manifest is written, so the catalog is read first.
        catalog = load_catalog(store, cluster_id)
        self._prefix = format_backups_prefix(cluster_id)
        self.pruned_ms = catalog.pruned_ms
        self.manifests, damaged = list_intact_backups(store, cluster_id)  # The oldest is first.
        intact = {each.name: CatalogEntry.from_manifest(each) for each in self.manifests}
        # These two are indexed by the name of the manifest.
        self.entries = {self._prefix + key: each for key, each in catalog.backups.items()} | intact
        self.lost = {
            name: f"the manifest {name} is {'damaged' if name in damaged else 'missing'}"
            for name in sorted({*self.entries, *damaged} - intact.keys())
        }

    @property
    def notes(self) -> list[str]:
        return [f"{each}, so that backup was skipped" for each in self.lost.values()]

    def check_usable(self, backup: str) -> None:
        """Raise DamagedBackupError if the backup with this ID is lost, or if all backups are."""
        for name, problem in reversed(self.lost.items()):
            if not self.manifests or name == self._prefix + backup:
                raise DamagedBackupError(
                    problem, "restore the file from a copy of the backup store"
                )

    def describe_later(self, group: int, position: HistoryPosition, *, any_history: bool) -> str:
        """Describe a backup that has, or may have, a later state of a shard, or return ""."""
        # Releases before 0.4 may have recorded a wrong history, so only their newest one counts.
        outdated = {each.name for each in self.manifests[:-1] if not each.keeps_histories_apart}
        for name, entry in reversed(self.entries.items()):
            other = entry.positions.get(group, position)
            is_comparable = any_history or other.history == position.history
            if other > position and is_comparable and name not in outdated:
                return self.lost.get(name, f"the log does not reach the backup {name}")
        return self.describe_unknown_newest() if any_history else ""

    def describe_unknown_newest(self) -> str:
        """Describe the newest manifest if it is damaged and not in the catalog, or return ""."""
        # An ID begins with the time of its backup.
        newest = max([*self.entries, *self.lost], default="")
        return "" if newest in self.entries else self.lost.get(newest, "")

    def find_confirmed_ms(self, group: int, position: HistoryPosition) -> int:
        """Return the latest time at which a backup has found a shard at this position, or 0."""
        entries = self.entries.values()
        return max(
            (each.began_ms for each in entries if each.positions.get(group) == position), default=0
        )
