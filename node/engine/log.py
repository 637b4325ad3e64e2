"""Reads a group's Raft log from the store, and verifies each entry."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import (
    ENTRY_OVERHEAD_BYTES,
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    LogCorruptError,
    StoredLog,
)
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.groups import GroupState
from mailraft.wire.bodies import BodyCorruptError
from mailraft.wire.bodies import verify as verify_body

SAMPLES = 16
DETACHED_BATCH_ENTRIES = 16


def estimate_bytes(backend: Backend, state: GroupState) -> int:
    """Estimate the size of a group's log, without bodies, from a sample of its entries.

    Reading every entry of every group would slow down startup.
    """
    first, last = state.metadata.base.index + 1, state.last_index
    count = last - first + 1
    if count <= 0:
        return 0
    step = max(1, count // SAMPLES)
    row_keys = [keys.log_entry(state.group, index) for index in range(first, last + 1, step)]
    rows = [row for row in backend.get_many(keys.LOG, row_keys) if row is not None]
    sampled_bytes = sum(ENTRY_OVERHEAD_BYTES + len(row) for row in rows)
    return sampled_bytes * count // max(1, len(rows))


class GroupLog:
    """Implements interfaces.LogReader for one group. It also sees entries appended later."""

    def __init__(
        self, backend: Backend, groups: Mapping[GroupId, GroupState], group: GroupId
    ) -> None:
        self._backend = backend
        self._groups = groups
        self._group = group

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return the verified entries from `first` to `last`, limited to about `max_bytes`.

        The limit is checked before the bodies of the next entry are read.
        """
        state = self._groups[self._group]
        first = max(first, state.metadata.base.index + 1)
        last = min(last, state.last_index)
        entries: list[Entry] = []
        size_bytes = 0
        expected = first
        rows = self._read_rows(first, last)
        try:
            for key, value in rows:
                if keys.log_index(key) != expected:
                    break
                entry = self._decode_entry(state, expected, value)
                entries.append(entry)
                size_bytes += entry.size_bytes
                expected += 1
                if size_bytes >= max_bytes:
                    return entries
        except CorruptionError as error:
            raise records.log_corrupt_error(self._group, expected, str(error)) from error
        if expected <= last:
            raise records.log_corrupt_error(self._group, expected, "the entry is missing")
        return entries

    def term(self, index: int) -> int | None:
        """Return the term of an entry, or None if the index is outside the log.

        The entry's checksum is not verified, because that would require reading its bodies.
        """
        record = self.read_record(index)
        return None if record is None else record.term

    def list_damaged_bodies(self, index: int) -> list[int]:
        """Return the ordinals of an entry's bodies that are missing, corrupt or unreadable."""
        record = self.read_record(index)
        generation = self._groups[self._group].metadata.generation
        damaged = []
        for ordinal in range(record.body_count if record is not None else 0):
            key = keys.body(self._group, generation, index, ordinal)
            try:
                verify_body(self._backend.get(keys.BODY, key) or b"")
            except CorruptionError, BodyCorruptError:
                damaged.append(ordinal)
        return damaged

    def read_record(self, index: int) -> record_pb2.LogRecord | None:
        """Return an unverified entry without its bodies, or None if it is outside the log."""
        state = self._groups[self._group]
        if not state.metadata.base.index < index <= state.last_index:
            return None
        try:
            data = self._backend.get(keys.LOG, keys.log_entry(self._group, index))
        except CorruptionError as error:
            raise records.log_corrupt_error(self._group, index, str(error)) from error
        if data is None:
            raise records.log_corrupt_error(self._group, index, "the entry is missing")
        return records.parse_entry(self._group, index, data)

    def scan_commands(self, first: int) -> Iterator[bytes]:
        """Yield the payloads of the COMMAND entries from `first` on, without reading any body.

        Like `term`, it does not verify the checksums of the entries.
        """
        start = keys.log_entry(self._group, first)
        end = keys.log_entry(self._group, self._groups[self._group].last_index + 1)
        for key, data in self._backend.scan(keys.LOG, start, end):
            record = records.parse_entry(self._group, keys.log_index(key), data)
            if int(record.kind) == EntryKind.COMMAND:
                yield record.payload

    def detach(self) -> GroupLog:
        """Return a log that a reader thread can use without holding the GIL during disk reads.

        It reports the entries that are compacted or truncated after this call as corrupt.
        """
        return _DetachedLog(self._backend, {self._group: self._groups[self._group]}, self._group)

    def _read_rows(self, first: int, last: int) -> Iterator[tuple[bytes, bytes]]:
        start = keys.log_entry(self._group, first)
        return self._backend.scan(keys.LOG, start, keys.log_entry(self._group, last + 1))

    def _decode_entry(self, state: GroupState, index: int, data: bytes) -> Entry:
        record = records.parse_entry(self._group, index, data)
        bodies = self._read_bodies(state, index, record) if record.body_count else ()
        return records.decode_entry(self._group, index, record, bodies)

    def _read_bodies(
        self, state: GroupState, index: int, record: record_pb2.LogRecord
    ) -> tuple[bytes, ...]:
        row_keys = [
            keys.body(self._group, state.metadata.generation, index, ordinal)
            for ordinal in range(record.body_count)
        ]
        rows = self._backend.get_many(keys.BODY, row_keys)
        bodies = tuple(body for body in rows if body is not None)
        if len(bodies) < len(row_keys):
            ordinal = rows.index(None)
            raise records.log_corrupt_error(self._group, index, f"body {ordinal} is missing")
        return bodies


class _DetachedLog(GroupLog):
    def _read_rows(self, first: int, last: int) -> Iterator[tuple[bytes, bytes]]:
        for start in range(first, last + 1, DETACHED_BATCH_ENTRIES):
            indexes = range(start, min(start + DETACHED_BATCH_ENTRIES, last + 1))
            row_keys = [keys.log_entry(self._group, index) for index in indexes]
            rows = self._backend.get_many(keys.LOG, row_keys)
            for key, row in zip(row_keys, rows, strict=True):
                if row is None:
                    return
                yield key, row


def load_stored_log(backend: Backend, state: GroupState, log: GroupLog) -> StoredLog:
    """Return the log state that a replica starts from, after checking the first and last entry.

    Raises LogCorruptError.
    """
    base, last_term = state.metadata.base, state.metadata.base.term
    if state.last_index > base.index:
        log.term(base.index + 1)
        last_term = _read_verified_term(log, state.last_index)
    if state.applied.index > state.last_index:
        raise records.log_corrupt_error(
            state.group,
            state.applied.index,
            f"the entry was applied, but the log ends at {state.last_index}",
        )
    return StoredLog(
        replica=state.metadata.replica,
        base=base,
        hard_state=state.hard_state,
        last_index=state.last_index,
        last_term=last_term,
        applied_index=state.applied.index,
        log_bytes=estimate_bytes(backend, state),
        rejoining=state.metadata.rejoining,
        lost=state.metadata.lost,
        configurations=read_configurations(backend, state),
        reserved_generation=state.metadata.reserved_generation,
    )


def _read_verified_term(log: GroupLog, index: int) -> int:
    try:
        return log.entries(index, index, 0)[0].term
    except LogCorruptError:
        # A vote depends on the term of an entry, which a damaged body does not affect.
        term = log.term(index)
        if term is None or not log.list_damaged_bodies(index):
            raise
        return term


def read_configurations(
    backend: Backend, state: GroupState
) -> tuple[tuple[int, Configuration], ...]:
    """Return the index and the verified configuration of every CONFIGURATION entry in a log.

    No message bodies are read.
    """
    configurations: list[tuple[int, Configuration]] = []
    first, last = state.metadata.base.index + 1, state.last_index
    start, end = keys.log_entry(state.group, first), keys.log_entry(state.group, last + 1)
    for key, data in backend.scan(keys.LOG, start, end):
        index = keys.log_index(key)
        record = records.parse_entry(state.group, index, data)
        if int(record.kind) == EntryKind.CONFIGURATION:
            entry = records.decode_entry(state.group, index, record, ())
            configurations.append((index, records.decode_configuration_entry(entry)))
    return tuple(configurations)
