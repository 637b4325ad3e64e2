"""Rewrites the body chunks that contain deleted mail, which no backup in the store refers to.

All backups of a chunk switch to its replacement, so the store has no body twice, however many
backups are kept. Each chunk is examined once per cycle, at a time of its own, which spreads the
uploads over the cycle. If too many bytes are unused, the emptiest chunks are rewritten earlier.

In a bucket, a prune may be suspended at any point and lose its lease. These rules make that safe:

- The new chunk is written and read back, then its record is written, and then the manifests. The
  old chunk is deleted last. Failure prevented: A kill leaves a manifest without its chunk.
- A manifest is replaced by a conditional write, after a renewal of the lease. Failure prevented: A
  delayed write undoes a later compaction, or brings back a pruned backup.
- Every prune keeps the new chunk of a record while the old one is in use. Failure prevented: A
  delayed write makes a manifest refer to a chunk that another prune has deleted as an orphan.
- The old chunk stays while an unfinished backup builds on one that has referred to it. Failure
  prevented: A suspended backup completes with a chunk that it has reused, and that is gone.
"""

from __future__ import annotations

import errno
import hashlib
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from mailraft.cluster.backup.body_usage import BodyUsage, ChunkUsage
from mailraft.cluster.backup.format.catalog import load_catalog, record_compaction
from mailraft.cluster.backup.format.chunks import Row, find_damage, read_body_rows
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    ShardBackup,
    compute_tag,
    decode,
    generate_chunk_file,
)
from mailraft.cluster.backup.format.replacements import (
    ChunkReplacement,
    load_replacements,
    parse_replaced_chunk,
    write_replacement,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError, StoreBusyError
from mailraft.node.engine.snapshot import encode_row

_DAY_MS = 24 * 3_600_000
CYCLE_MS = 30 * _DAY_MS
# The body chunks of a store take at most this multiple of the bodies that its backups refer to.
SIZE_FACTOR_MAX = 1.25
# A restore that began before a compaction finds the new chunks for this long.
RECORD_LIFETIME_MS = 7 * _DAY_MS
# Each batch rewrites the manifests, and needs space for its new chunks beside the old ones.
BATCH_BYTES_MIN = 64 * 1024 * 1024
BATCHES_MAX = 20


@dataclass(slots=True)
class CompactionResult:
    """What a compaction has done, or would do in a dry run."""

    chunks: int = 0
    freed_bytes: int = 0
    problems: list[str] = field(default_factory=list)  # The reasons why deleted mail may remain.


class StoreCompactor:
    """Compacts the chunks of all backups that a prune keeps. The caller must hold the lock."""

    def __init__(
        self,
        store: BackupStore,
        manifests: Sequence[BackupManifest],
        parent_tags: Collection[str],
        now_ms: int,
        should_stop: Callable[[], bool],
    ) -> None:
        """Read the records of earlier compactions.

        `manifests` has the backups of all clusters, oldest first, and `parent_tags` identifies
        those on which unfinished backups build.
        """
        self._store = store
        self._manifests = list(manifests)
        self._parent_tags = frozenset(parent_tags)
        self._now_ms = now_ms
        self._should_stop = should_stop
        self._records = load_replacements(store)
        self._result = CompactionResult()

    def collect_needed_chunks(self) -> set[str]:
        """Return the names of the chunks that a backup uses, or that a suspended process may."""
        needed = {chunk.name for each in self._manifests for chunk in each.chunks()}
        for name, record in self._records.items():
            tags = self._parent_tags if record is None else record.backup_tags
            if self._parent_tags.intersection(tags):
                needed.add(parse_replaced_chunk(name))
        records = filter(None, self._records.values())
        return needed | {each.new.name for each in records if each.old in needed}

    def run(self, cluster_id: str, *, dry_run: bool = False) -> CompactionResult:
        """Rewrite the chunks that are due. The cluster's catalog has the time of the last run."""
        usage = BodyUsage(self._store)
        for manifest in self._manifests:
            for shard in manifest.shards:
                if self._should_stop():
                    return self._result
                usage.add(manifest.id, shard)
        self._result.problems += usage.problems
        postponed = self._pin_before_full_backups(usage)
        last_ms = load_catalog(self._store, cluster_id).compacted_ms
        if dry_run:
            for each in _select_due(usage, last_ms, self._now_ms):
                self._result.chunks += 1
                self._result.freed_bytes += each.measure_unused_bytes()
            return self._result
        has_unused_rows = any(each.has_unused_rows for each in usage.chunks.values())
        try:
            self._delete_expired_records()
            self._resume(usage)
            for batch in _split_into_batches(usage, _select_due(usage, last_ms, self._now_ms)):
                if not self._rewrite_batch(usage, batch):
                    return self._result
            if has_unused_rows and cluster_id not in postponed:
                record_compaction(self._store, cluster_id, self._now_ms)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            self._result.problems.append(str(error))
        return self._result

    def _pin_before_full_backups(self, usage: BodyUsage) -> set[str]:
        """Leave alone each newest backup that precedes a key rotation, and return their clusters.

        If its manifest had the new key, the next backup would reuse the chunks with the old one.
        """
        newest = {each.cluster_id: each for each in self._manifests}
        postponed = set[str]()
        for cluster_id, manifest in newest.items():
            if not self._store.has_current_key(manifest.name):
                postponed.add(cluster_id)
                for shard in manifest.shards:
                    usage.pin(shard)
        return postponed

    def _delete_expired_records(self) -> None:
        needed = self.collect_needed_chunks()
        tags = {compute_tag(each.name) for each in self._manifests}

        def is_expired(record: ChunkReplacement | None) -> bool:
            if record is None or tags.isdisjoint(record.backup_tags):
                return True
            return abs(self._now_ms - record.time_ms) > RECORD_LIFETIME_MS

        expired = [
            name
            for name, record in self._records.items()
            if is_expired(record) and parse_replaced_chunk(name) not in needed
        ]
        if expired:
            self._store.delete(*expired)
        for name in expired:
            del self._records[name]

    def _resume(self, usage: BodyUsage) -> None:
        """Switch the remaining backups to the chunks that an interrupted compaction has written."""
        replacements = {}
        for record in filter(None, self._records.values()):
            old = usage.chunks.get(record.old)
            if old is not None and not old.is_pinned and self._has_bodies(record.new, old):
                replacements[record.old] = record.new
        self._switch(usage, replacements)

    def _has_bodies(self, new: BackupChunk, old: ChunkUsage) -> bool:
        try:
            rows = read_body_rows(self._store, new, follows_replacements=False) if new.rows else []
        except DamagedBackupError, NotStoredError:
            return False
        return old.collect_sizes().keys() <= {key for key, _ in rows}

    def _rewrite_batch(self, usage: BodyUsage, batch: list[BackupChunk]) -> bool:
        """Replace chunks in all backups, and return False if the caller has stopped that early."""
        replacements = {}
        is_complete = True
        try:
            for chunk in batch:
                if self._should_stop():
                    is_complete = False
                    break
                if (new := self._rewrite_chunk(usage, chunk)) is not None:
                    replacements[chunk.name] = new
        except OSError:
            # The new chunks must not take the last space from the log archive.
            self._delete_unneeded(each.name for each in replacements.values())
            raise
        self._switch(usage, replacements)
        return is_complete

    def _rewrite_chunk(self, usage: BodyUsage, chunk: BackupChunk) -> BackupChunk | None:
        """Store the used rows of a chunk, and return the result, or None if the chunk must stay."""
        try:
            rows = read_body_rows(self._store, chunk, follows_replacements=False)
        except (DamagedBackupError, NotStoredError) as error:
            self._result.problems.append(str(error))
            return None
        used = usage.select_used(chunk, rows)
        if len(used) == len(rows):
            return None
        new = self._write_chunk(chunk, used)
        if new.rows and (problem := find_damage(self._store, BackupFileKind.BODIES, new)):
            self._result.problems.append(problem)
            return None
        return new

    def _write_chunk(self, old: BackupChunk, rows: list[Row]) -> BackupChunk:
        data = b"".join(encode_row(key, body) for key, body in rows)
        file = "" if self._store.is_content_addressed else generate_chunk_file(old.name)
        digest = hashlib.sha256(data).hexdigest()
        new = replace(old, sha256=digest, rows=len(rows), size_bytes=len(data), file=file)
        if rows:
            self._store.put(new.name, seal(BackupFileKind.BODIES, data))
        return new

    def _switch(self, usage: BodyUsage, replacements: Mapping[str, BackupChunk]) -> None:
        """Make all backups use the new chunks, which are given by the names of the old ones."""
        if not replacements:
            return
        records = self._write_records(replacements)
        for number, manifest in enumerate(self._manifests):
            shards = tuple(_substitute_chunks(each, records) for each in manifest.shards)
            if shards != manifest.shards:
                self._manifests[number] = self._update_manifest(manifest, shards)
        for name, new in replacements.items():
            old = usage.chunks[name].chunk
            self._result.chunks += 1
            self._result.freed_bytes += old.size_bytes - new.size_bytes
        usage.transfer(replacements)
        self._store.confirm_lock()
        self._delete_unneeded(replacements)

    def _write_records(
        self, replacements: Mapping[str, BackupChunk]
    ) -> dict[str, ChunkReplacement]:
        tags: dict[str, set[str]] = {name: set() for name in replacements}
        for manifest in self._manifests:
            tag = compute_tag(manifest.name)
            for chunk in manifest.chunks():
                if chunk.name in tags:
                    tags[chunk.name].add(tag)
        records = {}
        for name, new in replacements.items():
            record = ChunkReplacement(name, new, self._now_ms, tuple(sorted(tags[name])))
            self._records[write_replacement(self._store, record)] = record
            records[name] = record
        return records

    def _update_manifest(
        self, manifest: BackupManifest, shards: tuple[ShardBackup, ...]
    ) -> BackupManifest:
        updated = replace(manifest, shards=shards)

        def change(sealed: bytes) -> bytes:
            # The delayed write of a suspended prune may have changed which rows are in use.
            if decode(manifest.name, sealed) != manifest:
                raise StoreBusyError.for_changed_file(manifest.name)
            return updated.encode()

        self._store.update(manifest.name, change)
        return updated

    def _delete_unneeded(self, names: Iterable[str]) -> None:
        self._store.delete(*sorted(set(names) - self.collect_needed_chunks()))


def describe_compaction_problems(problems: Sequence[str]) -> str:
    return (
        f"deleted mail may remain in the store, because {len(problems)} parts of it could not be "
        f"compacted; the first: {problems[0]}"
    )


def _select_due(usage: BodyUsage, last_ms: int, now_ms: int) -> list[ChunkUsage]:
    """Return the chunks whose time has come since the last run, and enough of the emptiest."""
    candidates = [each for each in usage.chunks.values() if each.has_unused_rows]
    unused_bytes = {each.chunk.name: each.measure_unused_bytes() for each in candidates}
    total_bytes = sum(each.chunk.size_bytes for each in usage.chunks.values())
    used_bytes = total_bytes - sum(unused_bytes.values())

    def is_due(each: ChunkUsage) -> bool:
        # A replacement has the same range of log entries, and so the same time in the cycle.
        offset_ms = zlib.crc32(each.chunk.first_index.to_bytes(8)) * CYCLE_MS >> 32
        return (last_ms + offset_ms) // CYCLE_MS != (now_ms + offset_ms) // CYCLE_MS

    def rank(each: ChunkUsage) -> tuple[bool, float]:
        return is_due(each), unused_bytes[each.chunk.name] / each.chunk.size_bytes

    selected = []
    for each in sorted(candidates, key=rank, reverse=True):
        if not is_due(each) and total_bytes <= SIZE_FACTOR_MAX * used_bytes:
            break
        selected.append(each)
        total_bytes -= unused_bytes[each.chunk.name]
    return selected


def _split_into_batches(usage: BodyUsage, due: list[ChunkUsage]) -> Iterator[list[BackupChunk]]:
    total_bytes = sum(each.chunk.size_bytes for each in usage.chunks.values())
    batch_bytes_max = max(BATCH_BYTES_MIN, total_bytes // BATCHES_MAX)
    batch: list[BackupChunk] = []
    batch_bytes = 0
    for each in due:
        batch.append(each.chunk)
        batch_bytes += each.chunk.size_bytes
        if batch_bytes >= batch_bytes_max:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


def _substitute_chunks(shard: ShardBackup, records: Mapping[str, ChunkReplacement]) -> ShardBackup:
    chunks = []
    for chunk in shard.body_chunks:
        if chunk.name not in records:
            chunks.append(chunk)
        elif records[chunk.name].new.rows:
            chunks.append(records[chunk.name].substitute(chunk))
    return replace(shard, body_chunks=tuple(chunks))
