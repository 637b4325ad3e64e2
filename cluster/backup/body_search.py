"""Searches the backups and the archived log of a store for message bodies, by their positions.

A body keeps its log position for life, so a backup of any age can supply it, and only the chunks
that cover the wanted positions are read. The bodies that a shard has inherited in a split may be in
the backups or the log of an ancestor, and those that it has passed on in the backups of a
descendant. Up to release 0.3.0, a forced recovery could reuse a position, so whoever stores a copy
must verify it against the shard's state.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence

from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.archive import list_segment_names, read_segment, verify_entries
from mailraft.cluster.backup.format.chunks import read_body_rows
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    ShardBackup,
    describe_skipped_manifest,
    list_intact_backups,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.shard_map import iter_ancestors
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold.rows import Position
from mailraft.v1 import cluster_pb2


class BodySearch:
    """One search for bodies of one shard. Damaged files are skipped, and described in `notes`."""

    def __init__(
        self,
        store: BackupStore,
        cluster_map: cluster_pb2.ClusterMap,
        group: int,
        wanted: Iterable[Position],
    ) -> None:
        self._store = store
        self._group = group
        # The shard and its ancestors, each with the last index that its log shares with the shard.
        self._lineage = {group: keys.INDEX_END, **dict(iter_ancestors(cluster_map, group))}
        self._relatives = dict(self._lineage)  # These include the descendants.
        for shard in cluster_map.shards:
            ancestors = dict(iter_ancestors(cluster_map, shard.id))
            if group in ancestors:
                self._relatives[shard.id] = ancestors[group]
        self._read_bytes = 0
        self._archived_index = keys.INDEX_END  # The shard's log end in the last segment read.
        # The caller removes each position for which it has accepted a copy.
        self.wanted = set(wanted)
        self.notes: list[str] = []

    async def iter_copies(
        self, cluster_id: str, bytes_per_s: int = 0
    ) -> AsyncIterator[Mapping[Position, bytes]]:
        """Yield the wanted bodies of each file, newest file first, until none is wanted."""
        store = self._store
        manifests, damaged = await call_store(store, list_intact_backups, store, cluster_id)
        self.notes.extend(map(describe_skipped_manifest, damaged))
        files = self.iter_store(cluster_id, manifests)
        while (found := await call_store(store, _read_next, files)) is not None:
            yield found
            await self._pace(bytes_per_s)

    def iter_store(
        self, cluster_id: str, manifests: Sequence[BackupManifest]
    ) -> Iterator[Mapping[Position, bytes]]:
        """Do the same as `iter_copies` for the given backups, but block."""
        for _, found in self.iter_backups(manifests):
            yield found
        if not self.wanted:
            return
        # A body that was stored after the last backup is only in the archived log.
        names = list_segment_names(self._store, cluster_id)
        start_index = self._find_log_start(names[0]) if names else 0
        for name in reversed(names):
            indexes = [index for index, _ in self.wanted if index > start_index]
            if not indexes or self._archived_index < min(indexes):
                return
            yield self.read_segment(name)

    def iter_backups(
        self, manifests: Sequence[BackupManifest]
    ) -> Iterator[tuple[BackupManifest, Mapping[Position, bytes]]]:
        """Yield the wanted bodies of each chunk that may have some, from the last backup on."""
        seen = set[str]()
        for manifest in reversed(manifests):
            for shard in manifest.shards:
                for chunk in reversed(self._list_chunks(shard)):
                    if chunk.name not in seen and self.wanted:
                        seen.add(chunk.name)
                        yield manifest, self._read_chunk(chunk, self._relatives[shard.group])

    def _list_chunks(self, shard: ShardBackup) -> list[BackupChunk]:
        """Return the chunks of a shard's backup that cover a wanted position."""
        if shard.group not in self._relatives:
            return []
        indexes = sorted(index for index, _ in self.wanted.difference(shard.omitted))
        chunks = []
        for chunk in shard.body_chunks:
            first = bisect_left(indexes, chunk.first_index)
            if first < len(indexes) and indexes[first] <= chunk.last_index:
                chunks.append(chunk)
        return chunks

    def _find_log_start(self, first_name: str) -> int:
        """Return the index that the archive follows, so that an older body costs no search."""
        try:
            shards = read_segment(self._store, first_name).shards
        except DamagedBackupError, NotStoredError:
            return 0
        own = (each for each in shards if each.group in self._lineage)
        return min((each.last_index - len(each.entries) for each in own), default=0)

    def find_preceding(
        self, manifests: Sequence[BackupManifest], position: Position
    ) -> BackupManifest | None:
        """Return the last of the backups that was taken before a body was stored."""
        for manifest in reversed(manifests):
            shard = next(filter(None, map(manifest.shard, self._lineage)), None)
            if shard is not None and shard.index < position[0]:
                return manifest
        return None

    def _read_chunk(self, chunk: BackupChunk, shared_index: int) -> dict[Position, bytes]:
        """Return the wanted bodies in a chunk. Those after `shared_index` are other mail."""
        self._read_bytes += chunk.size_bytes
        try:
            rows = read_body_rows(self._store, chunk)
        except (DamagedBackupError, NotStoredError) as error:
            self.notes.append(str(error))
            return {}
        found = ((keys.relative_body_position(key), stored) for key, stored in rows)
        return {
            position: stored
            for position, stored in found
            if position in self.wanted and position[0] <= shared_index
        }

    def read_segment(self, name: str) -> dict[Position, bytes]:
        """Return the wanted bodies in a segment of the archived log."""
        try:
            segment = read_segment(self._store, name)
            found = {
                (entry.index, ordinal): stored
                for shard in segment.shards
                if shard.group in self._lineage
                for entry in verify_entries(name, shard)
                if entry.index <= self._lineage[shard.group]
                for ordinal, stored in enumerate(entry.bodies)
                if (entry.index, ordinal) in self.wanted
            }
        except (DamagedBackupError, NotStoredError) as error:
            self.notes.append(str(error))
            return {}
        self._read_bytes += segment.ByteSize()
        for shard in segment.shards:
            if shard.group == self._group:
                self._archived_index = shard.last_index
        return found

    async def _pace(self, bytes_per_s: int) -> None:
        if bytes_per_s:
            await asyncio.sleep(self._read_bytes / bytes_per_s)
        self._read_bytes = 0


def _read_next(files: Iterator[Mapping[Position, bytes]]) -> Mapping[Position, bytes] | None:
    return next(files, None)
