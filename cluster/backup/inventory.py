"""Compares the files of a cluster in a backup store with those that it should have."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from functools import partial

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.archive import (
    format_head_copy_name,
    load_head,
    read_head_file,
    read_segment,
)
from mailraft.cluster.backup.format.catalog import format_catalog_name, read_catalog
from mailraft.cluster.backup.format.chunks import read_chunk
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, unseal
from mailraft.cluster.backup.format.forced_marks import describe_abandoned, find_abandoned
from mailraft.cluster.backup.format.manifest import (
    ShardBackup,
    format_head_name,
    format_log_prefix,
    format_owner_name,
)
from mailraft.cluster.backup.format.segment_name import parse_link
from mailraft.cluster.backup.format.store import ENCRYPTION_MARKER, BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.known_backups import KnownBackups

# A request for a small file counts as this many bytes toward the limit of a check.
REQUEST_BYTES = 64 * 1024

_FileRead = tuple[str, Callable[[], object]]


class StoreInventory:
    """The backups and log segments of a cluster, and the damage that has been found among them."""

    def __init__(self, store: BackupStore, cluster_id: str) -> None:
        """Read the manifests and the head file, and find missing files from the listings."""
        self.store = store
        self._cluster_id = cluster_id
        # Each file is read before those to which it refers are listed, because the service may be
        # adding some.
        self.head = load_head(store, cluster_id)
        self.backups = KnownBackups(store, cluster_id)
        self.segments: Mapping[str, int] = dict(store.list(format_log_prefix(cluster_id)))
        self._sizes = {**dict(store.list("chunks/")), **self.segments}
        self.damaged = dict(self.backups.lost)  # A description for the name of each file.
        # These trial restores have failed, by the name of the manifest and the shard.
        self.failed: dict[tuple[str, int], str] = {}
        self._check_sizes()
        self._check_records()

    def read_files(self, bytes_max: int) -> int:
        """Verify the checksums of the newest files, and return the number of those left unread."""
        reads = dict(self._iter_reads())
        pending = [each for each in reads.items() if each[0] not in self.damaged]
        chosen = []
        for name, read in pending:
            bytes_max -= max(REQUEST_BYTES, self._sizes[name])
            if bytes_max < 0:
                break
            chosen.append((name, read))
        self._read(chosen)
        return len(pending) - len(chosen)

    def describe_damage(self, manifest_name: str, shard: ShardBackup) -> str:
        """Return why one shard of a backup is incomplete, or "" if no reason is known."""
        for _, chunk in shard.iter_files():
            if chunk.name in self.damaged:
                return self.damaged[chunk.name]
        return self.failed.get((manifest_name, shard.group), "")

    def list_incomplete(self, ids: Container[str] = ()) -> list[str]:
        """Describe what the newest backup lacks of the cluster's mail, and what `ids` omit."""
        manifests = self.backups.manifests
        if not manifests:
            return []
        newest = manifests[-1]
        chosen = [each for each in manifests if each is newest or each.id in ids]
        omissions = [each.describe_omission() for each in chosen if each.omitted_bodies]
        return [*omissions, *map(describe_abandoned, sorted(find_abandoned(self.store, newest)))]

    def _check_sizes(self) -> None:
        sizes_min: dict[str, int] = {}
        for manifest in self.backups.manifests:
            for shard in manifest.shards:
                # The manifest has the size of the state only before its compression.
                sizes_min.update((each.name, 1) for each in shard.state)
                sizes_min.update((each.name, each.size_bytes) for each in shard.body_chunks)
        for name in self.segments:
            if (link := parse_link(name)) is not None:
                sizes_min[name] = link.size_bytes
        self._read(
            [
                (name, read)
                for name, read in dict(self._iter_reads()).items()
                if name in self._sizes and self._sizes[name] < sizes_min.get(name, 0)
            ]
        )
        for name in sorted(sizes_min.keys() - self._sizes.keys()):
            self.damaged[name] = str(NotStoredError.for_file(name))

    def _check_records(self) -> None:
        """Check the head file, and those records that a store need not have."""
        store = self.store
        head = format_head_name(self._cluster_id)
        copy = format_head_copy_name(self._cluster_id)
        owner = format_owner_name(self._cluster_id)
        reads: list[_FileRead] = [
            (ENCRYPTION_MARKER, partial(store.get, ENCRYPTION_MARKER)),
            (owner, lambda: unseal(BackupFileKind.OWNER, owner, store.get(owner))),
            (head, partial(read_head_file, store, head)),
            (copy, partial(read_head_file, store, copy)),
            (format_catalog_name(self._cluster_id), partial(read_catalog, store, self._cluster_id)),
        ]
        required = [head] if self.segments or self.head else []
        self._read([each for each in reads if each[0] in required or store.has(each[0])])

    def _iter_reads(self) -> Iterator[_FileRead]:
        for name in reversed(list(self.segments)):
            yield name, partial(read_segment, self.store, name)
        for manifest in reversed(self.backups.manifests):
            for shard in manifest.shards:
                for kind, chunk in shard.iter_files():
                    yield chunk.name, partial(read_chunk, self.store, kind, chunk)

    def _read(self, reads: list[_FileRead]) -> None:
        problems = read_ahead(self.store, _find_problem, (read for _, read in reads))
        for (name, _), problem in zip(reads, problems, strict=True):
            if problem:
                self.damaged[name] = problem


def _find_problem(read: Callable[[], object]) -> str:
    try:
        read()
    except (DamagedBackupError, NotStoredError) as error:
        return str(error)
    return ""
