"""Opens the shards in a kept copy, or in the data directory of a node, and changes no file."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.shard_map import collect_possible_slots
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.common import file_status
from mailraft.node.cold.access import OpenBucket
from mailraft.node.cold.ranges import find_pack, read_segments
from mailraft.node.common.interfaces import META_GROUP, LogCorruptError, View, is_witness
from mailraft.node.consensus.forcing import history_number
from mailraft.node.engine.errors import EngineError, LostWritesError, StoreLockedError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.data_directory import DatabaseLock
from mailraft.node.engine.files.extent import ReplicaExtent
from mailraft.node.engine.files.kept_store import KeptStore, link_database
from mailraft.node.engine.files.watermark import FileWatermark
from mailraft.node.engine.store import WATERMARK_FILE
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.mailstore.splits import ownership
from mailraft.node.repair.replayed_replica import ReplayedReplica
from mailraft.objects.encryption import (
    SEGMENT_BYTES,
    DecryptionError,
    NewerEncryptionError,
    UnknownKeyError,
)
from mailraft.objects.s3 import BucketError
from mailraft.v1.cluster_pb2 import ClusterMap

READ_ERRORS = (EngineError, LogCorruptError, OSError)


class CopyDirectoryError(ClusterError):
    """A directory has no store from which this cluster can be restored."""

    exit_code = ExitCode.USAGE
    reason = "BAD_COPY"


class CopiedShard(ShardState):
    """A shard in a kept copy, after all entries of its log. `bucket` has its cold bodies."""

    def __init__(
        self,
        replica: ReplayedReplica,
        group: int,
        assigned: Collection[int],
        bucket: OpenBucket | None,
    ) -> None:
        super().__init__(group, assigned)
        self._replica = replica
        self._bucket = bucket
        self.damage = replica.damage

    @property
    def view(self) -> View:
        return self._replica

    @property
    def history(self) -> int:
        return history_number(self._replica.extent.last_index)

    @property
    def may_lack_bodies(self) -> bool:
        return True

    def body(self, index: int, ordinal: int) -> bytes | None:
        """Return a local or a cold body. Raises DamagedBackupError if a cold one is unreadable."""
        stored = self._replica.read_body(index, ordinal)
        if stored is not None:
            return stored
        cold = cold_rows.read_body(self._replica, index, ordinal)
        if cold is None:
            return None
        if self._bucket is None:
            raise DamagedBackupError(
                f"body {index}-{ordinal} is in cold storage; to read it, add --node-config"
            )
        pack = find_pack(self._replica, cold.pack)
        try:
            segments = read_segments(
                self._bucket.bucket, self._bucket.keys, pack, cold.offset_bytes, cold.length_bytes
            )
        except (BucketError, DecryptionError, NewerEncryptionError, UnknownKeyError) as error:
            raise DamagedBackupError(f"the pack {pack.name} cannot be read: {error}") from error
        return segments[cold.offset_bytes % SEGMENT_BYTES :][: cold.length_bytes]

    def describe_missing_body(self, index: int, ordinal: int) -> str:
        return f"body {index}-{ordinal} is damaged in this copy"


@dataclass(frozen=True, slots=True)
class StoredReplica:
    """One replica of a mail shard in one of the stores of a directory."""

    database: Path
    store: KeptStore
    group: int
    extent: ReplicaExtent

    @property
    def history(self) -> int:
        return history_number(self.extent.last_index)

    @property
    def is_witness(self) -> bool:
        return is_witness(self.extent.replica)

    def has_slot(self, cluster_map: ClusterMap, slot: int) -> bool:
        """Return whether the applied state owns a slot. Raises any of READ_ERRORS."""
        stored = ownership.read_slots(self.store.view(self.group))
        return slot in stored and slot in collect_possible_slots(cluster_map, self.group)

    @contextmanager
    def open(self, cluster_map: ClusterMap, bucket: OpenBucket | None) -> Iterator[CopiedShard]:
        """Apply the rest of the log for the duration of the block. Raises any of READ_ERRORS."""
        # The state of a shard does not record which slots it had when the cluster was created.
        assigned = collect_possible_slots(cluster_map, self.group)
        with closing(ReplayedReplica(self.store, self.group)) as replica:
            yield CopiedShard(replica, self.group, assigned, bucket)


@dataclass(slots=True)
class CopyDirectory:
    """The replicas in a directory, with the most advanced ones first."""

    replicas: list[StoredReplica] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)  # These name what could not be read.


@contextmanager
def open_copy_directory(
    directory: Path, cluster_id: str, scratch_directory: Path | None = None
) -> Iterator[CopyDirectory]:
    """Open all stores in a kept copy or a data directory for the duration of the block.

    The store of a running node is left out, and a stopped node cannot start during the block.
    Raises CopyDirectoryError.
    """
    result = CopyDirectory()
    databases = _list_databases(directory)
    with ExitStack() as stack:
        for database in databases:
            try:
                stack.callback(DatabaseLock(database, is_shared=True).release)
                links = stack.enter_context(link_database(database, scratch_directory))
                store = stack.enter_context(closing(KeptStore(links)))
                _add_store(result, database, store, cluster_id)
            except StoreLockedError:
                if len(databases) == 1:
                    raise CopyDirectoryError(
                        f"{database} belongs to a running node, which has no kept copies",
                        "try another old node, or stop this one if it is from before the recovery",
                    ) from None
                result.notes.append(f"{database} was not read, because its node is running")
            except READ_ERRORS as error:
                result.problems.append(f"{database} cannot be read: {error}")
        result.replicas = _choose_replicas(result.replicas)
        yield result


def _list_databases(directory: Path) -> list[Path]:
    if file_status.is_directory(directory) and not os.access(directory, os.R_OK | os.X_OK):
        raise CopyDirectoryError(
            f"{directory} is not readable by this user", "run the command as root"
        )
    databases: list[Path] = []
    if file_status.is_directory(directory):
        candidates = (directory / name for name in quarantine.DATABASES)
        databases += filter(file_status.is_directory, candidates)
        databases += (each.database for each in quarantine.list_retained(directory))
    if not databases:
        raise CopyDirectoryError(
            f"{directory} is neither a kept copy nor the data directory of a node",
            "specify the data_dir of an old node, or a directory in its subdirectory kept",
        )
    return databases


def _add_store(result: CopyDirectory, database: Path, store: KeptStore, cluster_id: str) -> None:
    identity = store.read_identity()
    if identity is None:
        raise LostWritesError("it does not record to which cluster it belongs")
    if identity.cluster_id != cluster_id:
        raise CopyDirectoryError(
            f"{database} belongs to the cluster {identity.cluster_id}, not to {cluster_id}",
            "check the directory and --server",
        )
    for group in store.groups():
        if group == META_GROUP:
            continue
        try:
            extent = store.measure_extent(group)
        except READ_ERRORS as error:
            result.problems.append(f"shard {group} in {database} cannot be read: {error}")
        else:
            result.replicas.append(StoredReplica(database, store, group, extent))
    # RocksDB silently drops everything after a corrupt record of its write-ahead log.
    with closing(FileWatermark(database.with_name(WATERMARK_FILE))) as watermark:
        if store.sequence < (watermark.sequence or 0):
            result.problems.append(f"{database} has lost the end of its write-ahead log")


def _choose_replicas(replicas: list[StoredReplica]) -> list[StoredReplica]:
    """Return the most advanced replica of each shard in each history, which has all its mail."""

    def rank(replica: StoredReplica) -> tuple[int, int, int]:
        return replica.history, replica.extent.last_term, replica.extent.last_index

    best: dict[tuple[int, int, bool], StoredReplica] = {}
    for each in sorted(replicas, key=rank, reverse=True):
        best.setdefault((each.group, each.history, each.is_witness), each)
    return list(best.values())
