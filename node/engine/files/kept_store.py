"""Reads a store that was set aside, and changes nothing in it. It may be damaged anywhere.

What the state machine keeps has to be read whole: a row that is missing would make it another
state. A body may be lost: reads of that mail fail, and all else goes on.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import chain, groupby
from operator import itemgetter
from pathlib import Path

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Entry, GroupId
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.files.reach import READ_BYTES, Reach, reach
from mailraft.node.engine.groups import GroupState, load_group
from mailraft.node.engine.log import GroupLog
from mailraft.node.engine.options import MIB, StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.snapshot import BODY_FAMILY, SnapshotSource
from mailraft.wire import bodies

# It is read once, from one end to the other.
_OPTIONS = StoreOptions(block_cache_bytes=16 * MIB, max_open_files=128)


class KeptStore:
    """`database`: the folder of RocksDB. Raises EngineError where it does not open."""

    def __init__(self, database: Path) -> None:
        self._backend = RocksBackend(database, _OPTIONS, read_only=True)

    def close(self) -> None:
        self._backend.close()

    def groups(self) -> list[GroupId]:
        """Of which a copy is in it. Raises CorruptionError."""
        rows = self._backend.scan(keys.META, *keys.GROUP_RECORDS)
        return [keys.group_of_record(key) for key, _ in rows]

    def reach(self, group: GroupId) -> Reach:
        """Raises EngineError."""
        state = load_group(self._backend, group)
        return reach(self._backend, state, self._log(state))

    def source(self, group: GroupId) -> Salvage:
        """All that was applied. Raises EngineError."""
        return Salvage(self._backend, load_group(self._backend, group))

    def entries(self, group: GroupId, last: int) -> Iterator[Entry]:
        """Of the log behind what was applied, up to `last`. Raises LogCorruptError."""
        state = load_group(self._backend, group)
        log, at = self._log(state), state.applied.index
        while at < last:
            for entry in log.entries(at + 1, last, READ_BYTES):
                yield entry
                at = entry.index

    def _log(self, state: GroupState) -> GroupLog:
        return GroupLog(self._backend, {state.group: state}, state.group)


class Salvage(SnapshotSource):
    """As a snapshot, with those bodies that can be read; `lost`: how many cannot."""

    def __init__(self, backend: Backend, state: GroupState) -> None:
        super().__init__(backend, state)
        self.lost = 0
        (family, rows), _ = self._scans
        first = next(rows, None)
        if first is None:  # nothing was applied: that as well has to be said
            record = state.state_prefix + keys.SHARD_RECORD
            first = record, records.encode_applied(state.applied)
        # One by one: a scan ends at the first body that is damaged.
        self._scans = (
            (family, chain((first,), rows)),
            (BODY_FAMILY, self._bodies(backend, state)),
        )

    def _bodies(self, backend: Backend, state: GroupState) -> Iterator[tuple[bytes, bytes]]:
        prefix = state.state_prefix

        def rows(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
            return backend.scan(keys.STATE, prefix + start, prefix + end)

        counted = (
            (keys.blob_of(key), record_pb2.BlobRecord.FromString(value).references > 0)
            for key, value in rows(keys.blob(0, 0), keys.request_bucket(0))
        )
        # What nothing refers to yet may be an upload on its way.
        free = sorted(
            (keys.free_body_of(key)[1:], False)
            for key, _ in rows(keys.free_body(0), keys.DEAD_BODIES[0])
        )
        for place, found in groupby(heapq.merge(counted, free), key=itemgetter(0)):
            key = keys.body(state.group, state.birth.generation, *place)
            packed = _read(backend, key)
            if packed is not None:
                yield key, packed
            else:
                self.lost += any(is_referred_to for _, is_referred_to in found)


def _read(backend: Backend, key: bytes) -> bytes | None:
    try:
        packed = backend.get(keys.BODY, key)
        if packed is not None:
            bodies.check(packed)
    except (CorruptionError, bodies.BodyCorruptError):
        return None
    return packed
