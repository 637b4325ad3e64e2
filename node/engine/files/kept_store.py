"""Read-only access to a quarantined store, any part of which may be corrupt.

The state machine's rows must be read completely, because a missing row would produce a different
state. A message body may be skipped, because the replica then fetches it from another copy.
"""

from __future__ import annotations

import heapq
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import chain, groupby
from operator import itemgetter
from pathlib import Path

from mailraft.internal.v1 import record_pb2, repair_pb2
from mailraft.node.common.interfaces import Entry, GroupId, is_witness
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import CorruptionError, UnknownGroupError
from mailraft.node.engine.files import blob_repair
from mailraft.node.engine.files.extent import READ_BYTES, ReplicaExtent, measure_extent
from mailraft.node.engine.groups import GroupState, load_group
from mailraft.node.engine.log import GroupLog
from mailraft.node.engine.options import MIB, StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.snapshot import BODY_FAMILY, SnapshotSource
from mailraft.node.engine.view import StateView
from mailraft.wire import bodies

# The store is read once, sequentially, so a small cache is enough.
_OPTIONS = StoreOptions(block_cache_bytes=16 * MIB, max_open_files=128)


class KeptStore:
    """A quarantined store, opened read-only to recover its replicas.

    `database` is the RocksDB directory. The constructor raises EngineError if it cannot be opened.
    """

    def __init__(self, database: Path) -> None:
        self._backend = RocksBackend(database, _OPTIONS, read_only=True)

    def close(self) -> None:
        self._backend.close()

    def read_identity(self) -> records.StoreIdentity | None:
        """Return the cluster and node that own the store, or None if it is new."""
        data = self._backend.get(keys.META, keys.NODE)
        return None if data is None else records.decode_identity(data)

    @property
    def sequence(self) -> int:
        """The sequence number of the last write that the store contains."""
        return self._backend.sequence

    def groups(self) -> list[GroupId]:
        """Return the groups that have a replica in this store. Raises CorruptionError."""
        rows = self._backend.scan(keys.META, *keys.GROUP_RECORDS)
        return [keys.parse_group(key) for key, _ in rows]

    def measure_extent(self, group: GroupId) -> ReplicaExtent:
        """Return how much of a group's replica is readable. Raises EngineError."""
        state = load_group(self._backend, group)
        return measure_extent(self._backend, state, self._log(state))

    def source(self, group: GroupId) -> SalvageSource:
        """Return a snapshot source for a group's applied state. Raises EngineError."""
        return SalvageSource(self._backend, load_group(self._backend, group))

    def view(self, group: GroupId) -> StateView:
        """Return a view of a group's applied state. Raises EngineError."""
        return StateView(self._backend, load_group(self._backend, group).state_prefix)

    def body_reader(self, group: GroupId) -> Callable[[int, int], bytes | None]:
        """Return a function that reads a group's body by index and ordinal, if it is intact."""
        generation = load_group(self._backend, group).metadata.generation

        def read(index: int, ordinal: int) -> bytes | None:
            return _read(self._backend, keys.body(group, generation, index, ordinal))

        return read

    def entries(self, group: GroupId, last: int) -> Iterator[Entry]:
        """Yield the log entries after the applied index, up to `last`. Raises LogCorruptError."""
        state = load_group(self._backend, group)
        log, index = self._log(state), state.applied.index
        while index < last:
            for entry in log.entries(index + 1, last, READ_BYTES):
                yield entry
                index = entry.index

    def find_body(self, group: GroupId, index: int, ordinal: int) -> repair_pb2.FoundBody | None:
        """Return an intact body of a group, if the store has one.

        Raises CorruptionError if damage keeps RocksDB from reading it.
        """
        try:
            state = load_group(self._backend, group)
            key = keys.body(group, state.metadata.generation, index, ordinal)
            stored = self._backend.get(keys.BODY, key)
        except UnknownGroupError:
            return None
        if stored is None or not bodies.is_intact(stored):
            return None
        return repair_pb2.FoundBody(
            position=record_pb2.BodyPosition(index=index, ordinal=ordinal),
            stored=stored,
            applied=index <= state.applied.index and not is_witness(state.metadata.replica),
            configuration_version=state.metadata.base.configuration.version,
        )

    def _log(self, state: GroupState) -> GroupLog:
        return GroupLog(self._backend, {state.group: state}, state.group)


@contextmanager
def link_database(database: Path, parent: Path | None = None) -> Iterator[Path]:
    """Yield a temporary directory in `parent` with a link to each of RocksDB's files.

    rocksdict rewrites its own configuration file even if it opens a database read-only, which must
    not happen in the directory of a running node, or in a copy that has to stay unchanged.
    """
    with tempfile.TemporaryDirectory(prefix="mailraft-check-", dir=parent) as directory:
        for path in database.absolute().iterdir():
            if path.suffix == ".json":
                shutil.copy(path, directory)
            else:
                Path(directory, path.name).symlink_to(path)
        yield Path(directory)


def search_blob_files(
    database: Path, group: GroupId, positions: Collection[tuple[int, int]], within_s: float
) -> Iterator[repair_pb2.FoundBody]:
    """Yield bodies from the files of a store that cannot be opened. Raises OSError.

    They may belong to entries that were never committed, so the caller must know their hashes.
    """

    def is_wanted(key: bytes) -> bool:
        is_body = len(key) == len(keys.body(0, 0, 0)) and keys.parse_state_prefix(key)[0] == group
        return is_body and keys.body_position(key) in positions

    deadline_s = time.monotonic() + within_s
    for path in sorted(database.glob("*.blob")):
        if time.monotonic() > deadline_s:
            return
        for key, stored in blob_repair.read_records(path, is_wanted):
            index, ordinal = keys.body_position(key)
            position = record_pb2.BodyPosition(index=index, ordinal=ordinal)
            yield repair_pb2.FoundBody(position=position, stored=stored)


class SalvageSource(SnapshotSource):
    """A snapshot source for a damaged store that skips unreadable message bodies.

    `lost` counts the referenced bodies that could not be read and are not in cold storage.
    """

    def __init__(self, backend: Backend, state: GroupState) -> None:
        super().__init__(backend, state)
        self.lost = 0
        (family, rows), _ = self.scans
        first = next(rows, None)
        # Nothing was applied, but a snapshot must still contain the applied position.
        if first is None:
            record = state.state_prefix + keys.SHARD_RECORD
            first = record, records.encode_applied(state.applied)
        # The bodies are read individually, because a scan would stop at the first corrupt one.
        self.scans = (
            (family, chain((first,), rows)),
            (BODY_FAMILY, self._bodies(backend, state)),
        )

    def _bodies(self, backend: Backend, state: GroupState) -> Iterator[tuple[bytes, bytes]]:
        prefix = state.state_prefix

        def rows(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
            return backend.scan(keys.STATE, prefix + start, prefix + end)

        with_refcounts = (
            (keys.parse_blob(key), record_pb2.BlobRecord.FromString(value).references > 0)
            for key, value in rows(keys.blob(0, 0), keys.request_bucket(0))
        )
        # A body without references may belong to an upload in progress.
        free = sorted(
            (keys.parse_free_body(key)[1:], False)
            for key, _ in rows(keys.free_body(0), keys.DEAD_BODIES[0])
        )
        for position, candidates in groupby(heapq.merge(with_refcounts, free), key=itemgetter(0)):
            key = keys.body(state.group, state.metadata.generation, *position)
            encoded = _read(backend, key)
            if encoded is not None:
                yield key, encoded
            elif backend.get(keys.STATE, prefix + keys.cold_body(*position)) is None:
                self.lost += any(is_referred_to for _, is_referred_to in candidates)


def _read(backend: Backend, key: bytes) -> bytes | None:
    try:
        encoded = backend.get(keys.BODY, key)
        if encoded is not None:
            bodies.verify(encoded)
    except CorruptionError, bodies.BodyCorruptError:
        return None
    return encoded
