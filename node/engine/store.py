"""The storage engine of a node, which keeps the logs, bodies and state of all its groups.

All groups share one RocksDB database. Writes enter one write-ahead log in program order without
fsync, and one flush makes all earlier writes durable for all groups. After a crash, the applied
state therefore cannot be ahead of the Raft log.

flush() runs on the disk thread and collect_garbage() on a worker thread, because they block on the
disk and release the GIL. Long reads run on `readers`. Everything else runs on the event loop's
thread. The engine does not import asyncio.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    ApplyWrite,
    Configuration,
    GroupId,
    LogBase,
    ReplicaId,
    StoredLog,
    Write,
)
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend, DiskUsage, Watermark, WriteBatchBuilder
from mailraft.node.engine.body_scan import scan_bodies
from mailraft.node.engine.erasure import StoreEraser
from mailraft.node.engine.errors import (
    CorruptionError,
    DiskError,
    FileDamagedError,
    GroupExistsError,
    LostWritesError,
    ReadFailedError,
)
from mailraft.node.engine.file_layout import FileLayout
from mailraft.node.engine.files.data_directory import check_identity, make_directory
from mailraft.node.engine.files.extent import ReplicaExtent, measure_extent
from mailraft.node.engine.files.watermark import FileWatermark
from mailraft.node.engine.forks import Forks
from mailraft.node.engine.generations import (
    Generations,
    compact_dropped,
    sweep,
    sweep_all,
    sweep_unknown,
)
from mailraft.node.engine.groups import (
    FIRST_GENERATION,
    GroupState,
    initial_state,
    load_group,
    load_last_index,
    load_position,
)
from mailraft.node.engine.log import GroupLog, load_stored_log
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.records import AppliedPosition, ReplicaMetadata, StoreIdentity
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.snapshot import SnapshotSink, SnapshotSource
from mailraft.node.engine.view import StateView
from mailraft.node.engine.writes import check_no_restored_body, execute_write, put_group

# Every replica is created with an implicit first entry (pysyncobj's index 1), and its log starts
# after that entry.
INITIAL_INDEX: Final = 1
INITIAL_TERM: Final = 0

DATABASE_DIRECTORY: Final = "db"
WATERMARK_FILE: Final = "watermark"
COPY_DIRECTORY: Final = "db-copy"


class NodeStore:
    """The open data directory of one node. Create an instance with `NodeStore.open`."""

    def __init__(self, backend: Backend, watermark: Watermark) -> None:
        self._backend = backend
        self._watermark = watermark
        self.readers = backend.readers
        self.durable_sequence = 0  # The result of the last flush.
        self._groups: dict[GroupId, GroupState] = {}
        self._generations = Generations(backend)
        self.forks = Forks(backend, self._generations, self._state, self._write)
        self.eraser = StoreEraser(backend)
        self.on_body_replaced: Callable[[], None] = lambda: None
        self._has_deleted_body = False
        self._failed: DiskError | None = None
        self._owner = StoreIdentity("", 0)

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, as stored in this data directory."""
        return self._owner.feature_level

    @classmethod
    def open(
        cls, path: Path, *, cluster_id: str, node: int, options: StoreOptions | None = None
    ) -> Self:
        """Open a node's data directory, or create it if it does not exist.

        All existing data is durable when this method returns.

        Raises:
            StoreLockedError: Another process has the directory open.
            WrongClusterError, WrongNodeError: The directory belongs to another cluster or node.
            LostWritesError: Its replicas must rejoin; see `accept_lost_writes`.
            CorruptionError: A file that it needs is damaged.
            UnknownFormatError: A newer release wrote the directory.
            DiskError, NoSpaceError: A disk operation failed.
            OSError: The directory cannot be created.
        """
        make_directory(path / DATABASE_DIRECTORY)
        backend = RocksBackend(path / DATABASE_DIRECTORY, options or StoreOptions())
        try:
            watermark = FileWatermark(path / WATERMARK_FILE)
            store = cls(backend, watermark)
            store.claim(StoreIdentity(cluster_id, node), location=str(path))
        except BaseException:
            with suppress(DiskError):  # The first error is the cause.
                backend.close()
            raise
        return store

    @classmethod
    def accept_lost_writes(
        cls, path: Path, *, cluster_id: str, node: int, options: StoreOptions
    ) -> None:
        """Let a store that has lost its latest writes open again, with all replicas rejoining.

        Recovery ends at a point in time, so the store is consistent. Its replicas keep their data,
        but may have forgotten votes and acknowledgements. Raises the same errors as `open`.
        """
        backend = RocksBackend(path / DATABASE_DIRECTORY, options)
        try:
            # The old watermark stays until the replicas are marked, in case this is interrupted.
            lowered = path / f"{WATERMARK_FILE}.lowered"
            lowered.unlink(missing_ok=True)
            with closing(FileWatermark(lowered)) as watermark:
                watermark.record(backend.sequence, force=True)
                store = cls(backend, watermark)
                store.claim(StoreIdentity(cluster_id, node), location=str(path))
                for group, _ in store.groups():
                    store.mark_lost(group)
                batch = backend.batch()
                live = {group: store.generation(group) for group, _ in store.groups()}
                sweep_unknown(backend, batch, live)
                store._write(batch)
                watermark.record(store._sync(), force=True)
            lowered.replace(path / WATERMARK_FILE)
        finally:
            backend.close()

    def claim(self, identity: StoreIdentity, *, location: str) -> None:
        """Verify the store's owner and that no durable write is missing, or initialize a new
        store.
        """
        data = self._backend.get(keys.META, keys.NODE)
        self._owner = identity
        if data is not None:
            self._owner = records.decode_identity(data)
            check_identity(self._owner, identity, location)
        self._check_nothing_lost(known=data is not None, location=location)
        if data is None:
            # The watermark is written first, so that a store with an identity always has a
            # watermark.
            self._watermark.record(self._backend.sequence, force=True)
            batch = self._backend.batch()
            batch.put(keys.META, keys.NODE, records.encode_identity(identity))
            self._write(batch)
        self.forks.load()
        self._sweep()
        self._watermark.record(self._sync(), force=True)

    def raise_feature_level(self, level: int) -> None:
        """Raise the stored feature level, so that older releases cannot open the store.

        From then on the store may contain data that requires the new level. The level becomes
        durable with the next flush, and so no later than that data.
        """
        if level <= self.feature_level:
            return
        self._owner = replace(self._owner, feature_level=level)
        self.rewrite_identity()

    def rewrite_identity(self) -> None:
        """Write the record of the store's owner and feature level."""
        batch = self._backend.batch()
        batch.put(keys.META, keys.NODE, records.encode_identity(self._owner))
        self._write(batch)

    # ---- groups ----------------------------------------------------------------------------------

    def create_group(
        self,
        group: GroupId,
        replica: ReplicaId,
        configuration: Configuration,
        *,
        rejoining: bool = False,
        lost: bool = False,
        sync: bool = True,
    ) -> None:
        """Durably create a replica with an empty log.

        Repeating the same call has no effect. Without `sync`, a later call must make it durable.

        `rejoining` means that the replica may have existed before on a lost disk, so it must not
        vote until it has rejoined. `lost` means that it certainly existed before. Raises
        GroupExistsError if the group already has a replica here with a different id or a different
        initial configuration.
        """
        if self._backend.get(keys.META, keys.group_record(group)) is not None:
            existing = self._state(group).metadata
            # After compaction the initial configuration is gone, so only the replica id can be
            # compared.
            same_origin = existing.base.index > INITIAL_INDEX or (
                existing.base.configuration == configuration
            )
            if existing.replica != replica or not same_origin:
                raise GroupExistsError(
                    f"group {group} already has replica {existing.replica:#x} in this store "
                    f"(configuration {existing.base.configuration.version}), not {replica:#x} "
                    f"(configuration {configuration.version})"
                )
            return
        if (parent := self.forks.find_parent(group)) is not None:
            self.forks.drop(parent)
        removed_row = self._backend.get(keys.META, keys.removed_group(group))
        generation = (
            FIRST_GENERATION if removed_row is None else keys.U32.unpack(removed_row)[0] + 1
        )
        metadata = ReplicaMetadata(
            replica,
            LogBase(INITIAL_INDEX, INITIAL_TERM, configuration),
            generation,
            generation,
            rejoining,
            lost=lost,
        )
        batch = self._backend.batch()
        batch.put(keys.META, keys.group_record(group), records.encode_group(metadata))
        self._write(batch)
        if sync:
            self._sync()
        self._groups[group] = initial_state(group, metadata)

    def keep_bodies(self, group: GroupId) -> None:
        """Stop deleting the bodies of a group until the store is closed, for replaying a backup."""
        self._state(group).keeps_bodies = True

    def load_rows(self, group: GroupId, family: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add rows of a backup to a group's state or bodies, bypassing its log and its digest.

        This is only for the temporary store of a restore, and for keys that were never read.
        """
        batch, prefix = self._backend.batch(), self._state(group).state_prefix
        for key, value in rows:
            batch.put(family, prefix + key, value)
        self._write(batch)

    def remove_group(self, group: GroupId) -> None:
        """Remove a group's replica, if there is one.

        Its rows are deleted once no view uses them.

        The removal becomes durable with the next flush. A crash before that can restore the
        replica.
        """
        if self._backend.get(keys.META, keys.group_record(group)) is None:
            return
        self.forks.drop(group)
        metadata = self._state(group).metadata
        batch = self._backend.batch()
        batch.delete(keys.META, keys.group_record(group))
        batch.delete(keys.META, keys.hard_state(group))
        batch.put(keys.META, keys.removed_group(group), keys.U32.pack(metadata.reserved_generation))
        batch.delete_range(
            keys.LOG, keys.log_entry(group, 0), keys.log_entry(group, keys.INDEX_END)
        )
        self._write(batch)
        del self._groups[group]
        self._generations.retire(group, metadata.generation)
        self.drop_retired()

    def empty_groups(self, first: GroupId, last: GroupId) -> None:
        """Durably discard all data of a range of groups, whose replicas then rejoin empty."""
        for parent, fork in list(self.forks.by_parent.items()):  # tidy: a plain dict
            if first <= fork.child <= last:
                self.forks.drop(parent)
        emptied = [
            (group, self._state(group).metadata)
            for group, _ in self.groups()
            if first <= group <= last
        ]
        for group, metadata in emptied:
            self.remove_group(group)
            self.create_group(
                group,
                metadata.replica,
                metadata.base.configuration,
                rejoining=True,
                lost=True,
                sync=False,
            )
        batch = self._backend.batch()
        # The entries of a replica that was removed earlier must not reappear in a later one.
        batch.delete_range(keys.LOG, keys.log_entry(first, 0), keys.log_entry(last, keys.INDEX_END))
        self._write(batch)
        self._sync()

    def groups(self) -> list[tuple[GroupId, ReplicaId]]:
        """Return the group and replica id of every replica in this store, ordered by group."""
        rows = self._backend.scan(keys.META, *keys.GROUP_RECORDS)
        return [(keys.parse_group(key), records.decode_group(value).replica) for key, value in rows]

    def load(self, group: GroupId, *, needs_applied: bool = True) -> StoredLog:
        """Return the log state that a replica starts from.

        Only the first and the last log entry are checked. Without `needs_applied`, the applied
        index may be too low, so the replica must apply nothing. Raises UnknownGroupError,
        LogCorruptError or CorruptionError.
        """
        state = self._require_position(group) if needs_applied else self._state(group)
        if state.metadata.diverged:
            raise CorruptionError(
                f"the replica of group {group} is quarantined: its state differs from that of "
                "the other replicas"
            )
        entries = self.log(group)
        return load_stored_log(self._backend, state, entries)

    def measure_extent(self, group: GroupId) -> ReplicaExtent:
        """Return how much of a group's replica is readable, even if the replica is quarantined.

        Raises UnknownGroupError or CorruptionError.
        """
        return measure_extent(self._backend, self._require_position(group), self.log(group))

    def log(self, group: GroupId) -> GroupLog:
        load_last_index(self._backend, self._state(group))
        return GroupLog(self._backend, self._groups, group)

    def view(self, group: GroupId) -> StateView:
        """Return a view of a group's current state.

        Holding the view keeps that copy of the state on disk, even if a snapshot replaces it.
        """
        return self._generations.view(self._state(group))

    def body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        """Return an encoded message body, or None if it is not stored.

        The caller can verify the body with the checksum in its header (see mailraft.wire.bodies).
        """
        generation = self._state(group).metadata.generation
        return self._backend.get(keys.BODY, keys.body(group, generation, index, ordinal))

    def replace_body(self, group: GroupId, index: int, ordinal: int, stored: bytes) -> None:
        """Store a lost body again. The caller has verified it against its record in the state."""
        batch = self._backend.batch()
        key = keys.body(group, self.generation(group), index, ordinal)
        self.forks.mirror(batch, group).put(keys.BODY, key, stored)
        self._write(batch)
        self._has_deleted_body = True  # An earlier copy may remain in its file.
        self.on_body_replaced()

    def discard_body(self, key: bytes) -> None:
        """Delete a corrupt body of any generation, so that scans and compactions can pass it."""
        batch = self._backend.batch()
        batch.delete(keys.BODY, key)
        self._write(batch)
        self._has_deleted_body = True

    def repair_copied_body(self, key: bytes) -> None:
        """Replace a damaged body that no replica uses, if it is in a fork, or else delete it.

        Raises CorruptionError if the fork's parent cannot supply the body yet.
        """
        child, generation = keys.parse_state_prefix(key)
        parent = self.forks.find_parent(child)
        if parent is not None and self.forks.by_parent[parent].generation == generation:
            position = keys.body_position(key)
            if (stored := self.body(parent, *position)) is not None:
                self.replace_body(parent, *position, stored)
                return
        self.discard_body(key)

    def rewrite_body(self, key: bytes) -> None:
        """Store a body of any generation again, if it exists. Raises CorruptionError."""
        if (stored := self._backend.get(keys.BODY, key)) is not None:
            batch = self._backend.batch()
            batch.put(keys.BODY, key, stored)
            self._write(batch)

    def salvage_body(self, key: bytes, stored: bytes, file_name: str) -> bool:
        """Store a record of a blob file again if its body is unreadable, and return whether it was.

        Only an error that names the file proves that the body has not been deleted or replaced.
        """
        try:
            self._backend.get(keys.BODY, key)
        except ReadFailedError as error:
            if error.file_name != file_name:
                return False
            batch = self._backend.batch()
            batch.put(keys.BODY, key, stored)
            self._write(batch)
            return True
        return False

    def scan_body_keys(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, int]]:
        """Read the bodies of all generations in a key range, and yield their keys and sizes."""
        return ((key, len(body)) for key, body in self._backend.scan_bulk(keys.BODY, start, end))

    def generation(self, group: GroupId) -> int:
        """Return the number of the generation that holds a group's current state."""
        return self._state(group).metadata.generation

    def body_reader(self, group: GroupId) -> Callable[[int, int], bytes | None]:
        """Return a function like `body` for the current generation, which any thread may call."""
        backend, generation = self._backend, self.generation(group)

        def read(index: int, ordinal: int) -> bytes | None:
            # Unlike a single get, a multi-get releases the GIL.
            [body] = backend.get_many(keys.BODY, [keys.body(group, generation, index, ordinal)])
            return body

        return read

    def bodies(self, group: GroupId, *, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and bodies of a group's applied entries, starting after `after`.

        The scan is a point-in-time view in key order, and a reader thread may consume it.
        """
        state = self._require_position(group)
        number, generation = state.group, state.metadata.generation
        end = keys.body(number, generation, state.applied.index + 1)
        start = max(keys.body(number, generation, 0), after + b"\0" * bool(after))
        return scan_bodies(self._backend, start, end)

    def get_base(self, group: GroupId) -> LogBase:
        """Return the position and the configuration that precede the first entry of a log."""
        return self._state(group).metadata.base

    def log_range(self, group: GroupId) -> tuple[int, int]:
        """Return the base index, which precedes the first log entry, and the last index of a
        log.
        """
        state = self._state(group)
        return state.metadata.base.index, state.last_index

    def rows(self, group: GroupId, *, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Iterate over a group's state rows after the key `after`, like `bodies`."""
        prefix = self._state(group).state_prefix
        start, end = prefix + after + b"\0" * bool(after), keys.prefix_end(prefix)
        rows = self._backend.scan_bulk(keys.STATE, start, end)
        return ((key[len(prefix) :], value) for key, value in rows)

    def get_stalled_s(self) -> float:
        """Return the total time for which bulk reads have waited for the disk with the GIL held."""
        return self._backend.stalled_s

    def is_lost(self, group: GroupId) -> bool:
        """Return whether a replica was recreated after damage and has not finished rejoining."""
        return self._state(group).metadata.lost

    def on_damage(self, callback: Callable[[FileDamagedError], None]) -> None:
        """Register a callback that runs as soon as a corrupt file is found.

        The callback runs even if the resulting error is caught.
        """
        self._backend.on_damage = callback

    def copy_to(self, directory: Path) -> None:
        """Save a checkpoint of this store's current contents in a directory. Raises DiskError."""
        self._backend.copy_to(directory / COPY_DIRECTORY)

    def applied(self, group: GroupId) -> tuple[int, int, bytes]:
        """Return the index, term and digest of a group's last applied entry.

        If no entry has been applied, the values are those of the log's base.
        """
        position = self._state(group).applied
        return position.index, position.term, position.digest

    def digests(self, group: GroupId) -> tuple[AppliedPosition, ...]:
        """Return a group's recent digest checkpoints and its latest digest, by ascending index.

        All replicas keep checkpoints at the same indexes. A digest covers everything applied before
        it, so only the latest one is stored on disk. A replica that has just started or installed a
        snapshot has no earlier ones yet.
        """
        state = self._state(group)
        return tuple(dict.fromkeys((*state.marks, state.applied)))

    def is_quarantined(self, group: GroupId) -> bool:
        """Return whether a group's replica has been quarantined."""
        return self._state(group).metadata.diverged

    def mark_lost(self, group: GroupId) -> None:
        """Make a replica rejoin with the data that it has, because its later writes are lost.

        Its fork is dropped, because the child may have voted too. The mark becomes durable with
        the next flush.
        """
        self.forks.drop(group)
        state = self._state(group).copy()
        state.metadata = replace(state.metadata, rejoining=True, lost=True)
        self._put(state)

    def quarantine(self, group: GroupId) -> None:
        """Mark a group's replica as quarantined, so that `load` rejects it from now on.

        The mark becomes durable with the next flush.
        """
        state = self._state(group).copy()
        state.metadata = replace(state.metadata, diverged=True)
        self._put(state)

    # ---- writes ----------------------------------------------------------------------------------

    def write(self, writes: Iterable[Write]) -> int:
        """Execute writes atomically and in order, and return their sequence number.

        The writes are visible immediately. They are durable once flush() has returned this sequence
        number or a higher one.

        Raises:
            InvalidWriteError: The caller has a bug. Nothing was written.
            DiskError, NoSpaceError: The store accepts no more writes, and the process must exit.
        """
        batch = self._backend.batch()
        changed: dict[GroupId, GroupState] = {}
        applied: list[tuple[GroupState, ApplyWrite]] = []
        forks, ended_forks = self.forks.by_parent, list[GroupId]()
        for write in writes:
            state = changed.get(write.group)
            if state is None:
                state = changed[write.group] = self._state(write.group).copy()
            if write.group not in forks or write.group in ended_forks:
                execute_write(self._backend, self._generations, batch, state, write)
            elif self.forks.execute(batch, state, write):
                ended_forks.append(write.group)
            if isinstance(write, ApplyWrite):
                applied.append((state, write))
            elif applied:
                check_no_restored_body(applied)
        sequence = self._write(batch)
        if ended_forks:
            self.forks.load()
        for state, applying in applied:
            self._generations.update_cache(state, applying.effects)
        for group, state in changed.items():  # tidy: a plain dict
            earlier, self._groups[group] = self._groups[group], state
            self._has_deleted_body |= state.has_deleted_body
            before = earlier.metadata
            if before.generation != state.metadata.generation:
                failpoints.hit("snapshot.after_flip")
                is_empty = earlier.last_index == INITIAL_INDEX
                self._generations.retire(group, before.generation, is_empty=is_empty)
            elif before is not state.metadata and before.base != state.metadata.base:
                failpoints.hit("compaction.after")
        return sequence

    # ---- snapshots (snapshot.py) -----------------------------------------------------------------

    def snapshot(self, group: GroupId, *, bodies_above: int = 0) -> SnapshotSource:
        """Return a point-in-time snapshot of a group's applied state.

        The snapshot omits the bodies of the entries up to index `bodies_above`.
        """
        return SnapshotSource(self._backend, self._require_position(group), bodies_above)

    def reserve_generation(self, group: GroupId) -> int:
        """Reserve and return a new generation number for receiving a snapshot.

        The caller must flush before it stores any row. A reservation that is not durable could be
        handed out again, which would mix the rows of two attempts.
        """
        state = self._state(group).copy()
        number = state.metadata.reserved_generation + 1
        state.metadata = replace(state.metadata, reserved_generation=number)
        self._put(state)
        return number

    def receive(self, group: GroupId, generation: int) -> SnapshotSink:
        """Return a sink that stores a received snapshot as a new copy of the group's state.

        `generation` is the number of that copy. Its reservation must already be flushed.
        """
        state = self._state(group)
        assert state.metadata.generation < generation <= state.metadata.reserved_generation
        return SnapshotSink(self._backend, self._write, group, generation)

    def drop_generation(self, group: GroupId, generation: int) -> None:
        """Delete the rows of a snapshot that was never installed, even if its replica is gone."""
        if group in self._groups and generation == self._groups[group].metadata.generation:
            raise AssertionError(f"generation {generation} of group {group} is live")
        self._generations.retire(group, generation)
        self.drop_retired()

    @property
    def has_retired(self) -> bool:
        """Whether an obsolete copy of replica state has yet to be deleted."""
        return self._generations.has_retired

    def drop_retired(self) -> None:
        """Delete the obsolete copies of replica state that no view refers to any more."""
        if not self._generations.has_retired:
            return
        batch = self._backend.batch()
        if self._generations.drop_unreferenced(batch):
            failpoints.hit("snapshot.before_drop")
            self._write(batch)
            failpoints.hit("snapshot.after_drop")

    def flush(self) -> int:
        """Make all earlier writes durable, and return the last durable sequence number.

        The call blocks on the disk, so only the disk thread may make it. After a DiskError or
        NoSpaceError it is unknown what is durable, and every later write and flush fails too.
        """
        sequence = self._sync()
        self.durable_sequence = sequence
        try:
            self._watermark.record(sequence)
        except DiskError as error:
            self._failed = error
            raise
        return sequence

    @property
    def sequence(self) -> int:
        """The sequence number of the latest write."""
        return self._backend.sequence

    @property
    def watermark_pending(self) -> bool:
        """Whether the watermark file does not cover the last flush yet.

        The runtime then flushes again after watermark.INTERVAL_SECONDS, so that a burst of writes
        followed by silence is covered too.
        """
        return self._watermark.pending

    # ---- the disk --------------------------------------------------------------------------------

    def disk_usage(self) -> DiskUsage:
        """Return the size and free space of the file system that holds the data directory."""
        return self._backend.usage()

    def read_layout(self, family: str) -> FileLayout:
        """Return the files of a column family. Make the call on a worker thread."""
        return self._backend.read_layout(family)

    def suspend_compactions(self, family: str, *, is_suspended: bool) -> None:
        """Suspend or resume compactions, because one that reads a damaged table ends all writes."""
        self._backend.suspend_compactions(family, is_suspended=is_suspended)

    def rewrite_watermark(self) -> None:
        """Make the next flush replace the damaged watermark file."""
        self._watermark.request_rewrite()

    def evict_cached_blocks(self) -> Generator[None]:
        """Empty the block cache in short steps. The caller must close the generator."""
        return self._backend.evict_cached_blocks()

    def approximate_bytes(self) -> int:
        """Return the disk space used by this store's files.

        The call lists the directory, so it is too slow to make for every request.
        """
        return self._backend.approximate_bytes()

    def collect_garbage(self, share: float) -> bool:
        """Run one step of reclaiming the disk space of deleted message bodies.

        The step runs only if deleted bodies exceed the fraction `share` of all bodies. Returns True
        if it did any work, in which case more may remain. The call blocks for seconds, so make it
        on a worker thread. Raises DiskError or NoSpaceError.
        """
        return self._backend.collect_garbage(share)

    def measure_garbage_ratio(self) -> float:
        """Return the fraction of the blob files that is known to belong to deleted bodies."""
        names = "rocksdb.live-blob-file-garbage-size", "rocksdb.live-blob-file-size"
        statistics = self.statistics(names)
        garbage_bytes, total_bytes = (statistics.get(each, {}).get(keys.BODY, 0) for each in names)
        return garbage_bytes / max(1, total_bytes)

    def list_dropped(self) -> list[bytes]:
        """Return the markers of the deleted generations whose disk space is not reclaimed yet."""
        return [key for key, _ in self._backend.scan(keys.META, *keys.DROPPED_GENERATIONS)]

    def mark_pruned(self, group: GroupId) -> None:
        """Add a marker for the rows and bodies that a replica has deleted after a split."""
        batch = self._backend.batch()
        # It covers all generations, so that it differs from the marker of a later removal.
        batch.put(keys.META, keys.dropped_generations(group, 0, (1 << 32) - 1), b"")
        self._write(batch)

    def compact_dropped(self, marker: bytes) -> None:
        """Remove the rows of deleted generations from the tables, which makes their bodies garbage.

        Make the call on a worker thread. Raises DiskError or NoSpaceError.
        """
        compact_dropped(self._backend, marker)

    def get_account_range(self, group: GroupId) -> tuple[bytes, bytes]:
        """Return the half-open range of the stored keys of all accounts of a replica."""
        prefix = keys.state_prefix(group, self.generation(group))
        return prefix, prefix + keys.SHARD_ROWS

    def estimate_compaction_bytes(self, start: bytes, end: bytes) -> int:
        """Return the working space that `compact_state` needs. Make the call on a worker thread."""
        return self._backend.read_layout(keys.STATE).estimate_working_bytes(start, end)

    def compact_state(self, start: bytes, end: bytes) -> None:
        """Drop the deleted rows in a range of stored keys, which scans otherwise pass over.

        Make the call on a worker thread. Raises DiskError or NoSpaceError.
        """
        self._backend.compact_range(keys.STATE, start, end)

    def forget_dropped(self, markers: Iterable[bytes]) -> None:
        """Record that the disk space of deleted generations has been reclaimed."""
        batch = self._backend.batch()
        for marker in markers:
            batch.delete(keys.META, marker)
        self._write(batch)
        self._has_deleted_body = True  # Garbage collection leaves a small fraction in the files.

    def take_deletion_flag(self) -> bool:
        """Return whether a body was deleted since the last call."""
        has_deleted_body = self._has_deleted_body
        self._has_deleted_body = False
        return has_deleted_body

    def read_local_record(self, key: bytes) -> bytes:
        """Return a record that belongs to this node and to no group, or b"" if it is missing."""
        return self._backend.get(keys.META, key) or b""

    def write_local_record(self, key: bytes, value: bytes) -> None:
        """Store a record for `read_local_record`. It becomes durable with the next flush."""
        batch = self._backend.batch()
        batch.put(keys.META, key, value)
        self._write(batch)

    def flush_memtables(self) -> None:
        """Write the memtables to tables, which frees the write-ahead log and the bodies in it.

        Make the call on a worker thread. Raises DiskError or NoSpaceError.
        """
        self._backend.flush_memtables()

    def compact(self) -> None:
        """Return the space of discarded log entries and their bodies to the file system.

        The call rewrites every table, so it suits only a small store, such as that of a witness.
        Make it on a worker thread. Raises DiskError or NoSpaceError.
        """
        self._backend.compact()

    def statistics(self, names: Sequence[str]) -> dict[str, dict[str, int]]:
        """Return the named RocksDB properties per column family, or {} if the store is closed."""
        return {} if self._backend.closed else self._backend.statistics(names)

    def close(self) -> None:
        """Flush and close the store.

        Closing it again has no effect.

        The disk thread must be idle. Nothing is flushed if an earlier write or flush failed. Raises
        DiskError or NoSpaceError.
        """
        backend = self._backend
        try:
            if self._failed is None and not backend.closed:
                self._watermark.record(self._sync(), force=True)
        finally:
            self._watermark.close()
            self.forks.close()
            backend.close()

    # ---- internals -------------------------------------------------------------------------------

    def _sweep(self) -> None:
        """Delete the partly received and the replaced snapshots that an earlier process left."""
        self._backend.drop_tables()
        batch = self._backend.batch()
        rows = self._backend.scan(keys.META, *keys.GROUP_RECORDS)
        for key, value in rows:
            sweep(self._backend, batch, keys.parse_group(key), records.decode_group(value))
        for key, value in self._backend.scan(keys.META, *keys.REMOVED_GROUPS):
            group = keys.parse_group(key)
            if self._backend.get(keys.META, keys.group_record(group)) is None:
                has_fork = self.forks.find_parent(group) is not None  # It has the last generation.
                sweep_all(self._backend, batch, group, keys.U32.unpack(value)[0] - has_fork)
        self._write(batch)

    def _state(self, group: GroupId) -> GroupState:
        state = self._groups.get(group)
        if state is None:
            state = self._groups[group] = load_group(self._backend, group, allows_damage=True)
        return state

    def _require_position(self, group: GroupId) -> GroupState:
        """Return a group's state with its last and applied index. Raises FileDamagedError."""
        state = self._state(group)
        load_position(self._backend, state)
        return state

    def _put(self, state: GroupState) -> None:
        batch = self._backend.batch()
        put_group(batch, state)
        self._write(batch)
        self._groups[state.group] = state

    def _write(self, batch: WriteBatchBuilder) -> int:
        self._check_failed()
        try:
            return self._backend.write(batch)
        except DiskError as error:
            self._failed = error
            raise

    def _sync(self) -> int:
        self._check_failed()
        try:
            return self._backend.flush()
        except DiskError as error:
            self._failed = error
            raise

    def _check_failed(self) -> None:
        # A failed fsync may have dropped dirty pages, so a later successful one proves nothing.
        if self._failed is not None:
            raise type(self._failed)(f"an earlier write failed: {self._failed}")

    def _check_nothing_lost(self, *, known: bool, location: str) -> None:
        mark, stored_sequence = self._watermark.sequence, self._backend.sequence
        if mark is None and not known:
            return
        if mark is None:
            reason = f"its {WATERMARK_FILE} file is missing"
        elif stored_sequence < mark:
            reason = f"sequence number {mark} was durable, but the store ends at {stored_sequence}"
        else:
            return
        raise LostWritesError(
            f"{location} has lost writes: {reason}. Acknowledged mail may be missing from it, "
            "so its replicas must not vote until they have caught up"
        )


Store = NodeStore  # Releases up to 0.5.0 used this name.
