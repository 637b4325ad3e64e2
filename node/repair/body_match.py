"""Decides whether a replica needs a body, and whether a copy from elsewhere is that body.

A position alone does not identify a body: another replica may have an entry there that was never
committed, or that belongs to the history before a forced recovery.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice

from mailraft.internal.v1 import record_pb2, repair_pb2
from mailraft.node.common.interfaces import GroupId, LogCorruptError, View
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine import keys, records
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.body_repair import hash_parts
from mailraft.node.repair.pack_repair import matches_record

UNREFERENCED_MAX = 20_000  # The limit on the rows that one search for an upload's part reads.


def read_record(view: View, position: Position) -> record_pb2.BlobRecord | None:
    """Return the record of a body that the state needs on the local disk, if it does."""
    row = view.get(keys.blob(*position))
    if row is None or view.get(keys.cold_body(*position)) is not None:
        return None
    return record_pb2.BlobRecord.FromString(row)


def read_later_parts(view: View, position: Position) -> tuple[Position, ...]:
    """Return the other parts of the blob that begins with a body, which its check may need."""
    record = read_record(view, position)
    parts = record.parts[1:] if record is not None else []
    return tuple((part.index, part.ordinal) for part in parts)


def is_in_log(store: NodeStore, group: GroupId, position: Position) -> bool:
    """Return whether a body belongs to an entry of a replica's log. Raises LogCorruptError."""
    record = store.log(group).read_record(position[0])
    return record is not None and position[1] < record.body_count


def is_needed(store: NodeStore, group: GroupId, position: Position) -> bool:
    """Return whether a replica should store a body. Nothing would ever delete any other one."""
    view = store.view(group)
    if read_record(view, position) is not None or is_in_log(store, group, position):
        return True
    # The parts of an unfinished upload have no records yet, and are scheduled for deletion.
    scheduled = islice(view.scan(keys.free_body(0), keys.DEAD_BODIES[0]), UNREFERENCED_MAX)
    is_scheduled = any(keys.parse_free_body(key)[1:] == position for key, _ in scheduled)
    return is_scheduled and view.get(keys.cold_body(*position)) is None


def matches_applied(
    copy: repair_pb2.FoundBody,
    record: record_pb2.BlobRecord | None,
    configuration_version: int,
    read_body: Callable[[int, int], bytes | None],
) -> bool:
    """Return whether a copy is the body of an entry that the local replica has applied."""
    forced = count_forced_recoveries(configuration_version)
    is_same_entry = copy.applied and count_forced_recoveries(copy.configuration_version) == forced
    if record is None:
        return is_same_entry
    if not matches_record(copy.stored, record):
        return False
    # The first part of a blob has no hash of its own.
    is_identified = is_same_entry or not record.parts
    return is_identified or hash_parts(read_body, record, copy.stored) == record.sha256


def matches_entry(
    store: NodeStore, group: GroupId, index: int, copies: Mapping[Position, bytes]
) -> bool:
    """Return whether a log entry has its checksum if copies replace some of its bodies."""
    try:
        record = store.log(group).read_record(index)
        if record is None:
            return False
        entry_bodies = tuple(
            copies.get((index, ordinal)) or store.body(group, index, ordinal) or b""
            for ordinal in range(record.body_count)
        )
        records.decode_entry(group, index, record, entry_bodies)
    except LogCorruptError, CorruptionError:
        return False
    return True
