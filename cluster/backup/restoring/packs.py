"""Repairs the lost packs of a shard from the bucket itself, and then from a backup store.

A body keeps its log position for life, so a backup of any age can supply it, and only the chunks
that cover the wanted positions are read. The leader verifies each copy before it stores it.
The bodies that a shard has inherited in a split may be in the backups or the log of an ancestor.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.format.archive import list_segment_names, read_segment, verify_entries
from mailraft.cluster.backup.format.chunks import decode_rows, read_chunk
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    describe_skipped_manifest,
    list_intact_backups,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.shard_map import iter_ancestors
from mailraft.internal.v1 import pack_service_pb2 as pb
from mailraft.node.admin.packs import RESTORED_BODIES_MAX
from mailraft.node.cold.batches import split_batches
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import BODY_FAMILY, build_pack
from mailraft.node.mailstore.cold.rows import Position

REQUEST_BYTES_MAX = 1024 * 1024


@dataclass(slots=True)
class PackRepairResult:
    """What a repair found and restored in one shard. The counts after `lost_packs` are bodies."""

    shard: int
    lost_packs: int = 0
    lost: int = 0
    from_bucket: int = 0
    from_backup: int = 0
    remaining: int = 0
    problems: list[str] = field(default_factory=list)  # The packs that are still lost.
    notes: list[str] = field(default_factory=list)  # The damaged files of the backup store.


async def repair_packs(
    client: PackClient,
    group: int,
    store: BackupStore | None,
    cluster_id: str,
    *,
    read: bool = False,
    dry_run: bool = False,
) -> PackRepairResult:
    """Find and repair the lost packs of a shard. With `read`, every cold body is verified first.

    Raises MailraftError.
    """
    lost = (await client.check(group, read=read)).lost
    result = PackRepairResult(group, len(lost), _count_bodies(lost))
    if lost and not dry_run:
        await client.salvage(group)
        lost = (await client.check(group)).lost
        result.from_bucket = max(0, result.lost - _count_bodies(lost))
    if lost and not dry_run and store is not None:
        before = _count_bodies(lost)
        wanted = {(each.index, each.ordinal) for pack in lost for each in pack.bodies}
        await _BodyRestorer(client, group, store, wanted, result.notes).run(cluster_id)
        lost = (await client.check(group)).lost
        result.from_backup = max(0, before - _count_bodies(lost))
    result.remaining, result.problems = _count_bodies(lost), [each.problem for each in lost]
    return result


def _count_bodies(lost: Iterable[pb.LostPack]) -> int:
    return sum(len(each.bodies) for each in lost)


@dataclass(slots=True)
class _BodyRestorer:
    """Sends the wanted bodies from a backup store to the leader, and skips damaged files."""

    client: PackClient
    group: int
    store: BackupStore
    wanted: set[Position]
    notes: list[str]
    # The shard and its ancestors, each with the last index at which its log is that of the shard.
    _lineage: dict[int, int] = field(init=False)

    def __post_init__(self) -> None:
        ancestors = dict(iter_ancestors(self.client.nodes.map, self.group))
        self._lineage = {self.group: keys.INDEX_END, **ancestors}

    async def run(self, cluster_id: str) -> None:
        store, seen = self.store, set[str]()
        manifests, damaged = await call_store(store, list_intact_backups, store, cluster_id)
        self.notes.extend(map(describe_skipped_manifest, damaged))
        for manifest in reversed(manifests):
            shard = next(filter(None, map(manifest.shard, self._lineage)), None)
            indexes = sorted(index for index, _ in self.wanted)
            for chunk in shard.body_chunks if shard is not None else ():
                first = bisect_left(indexes, chunk.first_index)
                is_needed = first < len(indexes) and indexes[first] <= chunk.last_index
                if is_needed and chunk.name not in seen:
                    seen.add(chunk.name)
                    await self._send(await call_store(store, self._read_chunk, chunk))
        # A body that was stored after the last backup is only in the archived log.
        for name in reversed(await call_store(store, list_segment_names, store, cluster_id)):
            if not self.wanted:
                return
            await self._send(await call_store(store, self._read_segment, name))

    def _read_chunk(self, chunk: BackupChunk) -> dict[Position, bytes]:
        try:
            data = read_chunk(self.store, BackupFileKind.BODIES, chunk)
            rows = decode_rows(chunk.name, build_pack(0, BODY_FAMILY, chunk.rows, data))
        except (DamagedBackupError, NotStoredError) as error:
            self.notes.append(str(error))
            return {}
        return {keys.relative_body_position(key): stored for key, stored in rows}

    def _read_segment(self, name: str) -> dict[Position, bytes]:
        try:
            return {
                (entry.index, ordinal): stored
                for shard in read_segment(self.store, name).shards
                if shard.group in self._lineage
                for entry in verify_entries(name, shard)
                if entry.index <= self._lineage[shard.group]
                for ordinal, stored in enumerate(entry.bodies)
            }
        except (DamagedBackupError, NotStoredError) as error:
            self.notes.append(str(error))
            return {}

    async def _send(self, found: Mapping[Position, bytes]) -> None:
        copies = [each for each in found.items() if each[0] in self.wanted]
        for batch in split_batches(
            copies, lambda each: len(each[1]), RESTORED_BODIES_MAX, REQUEST_BYTES_MAX
        ):
            rejected = await self.client.restore_bodies(self.group, dict(batch))
            self.wanted -= {position for position, _ in batch} - rejected
