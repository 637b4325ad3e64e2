"""The state of a replica in a read-only store, after all entries of its log.

A follower acknowledges an entry before it learns that the entry is committed, so acknowledged mail
can be in its log alone. The effects of those entries go into a temporary SQLite database, which
overlays the stored state. Copying the shard instead would take its whole size in disk space.
"""

from __future__ import annotations

import heapq
import sqlite3
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from operator import itemgetter

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import (
    Delete,
    DeleteRange,
    Effects,
    Entry,
    EntryKind,
    GroupId,
    Put,
    RestoreBody,
)
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.mailstore.machine import MailStateMachine

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
-- A row without a value has been deleted.
CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID;
-- The bodies that were recalled from cold storage, with their positions in the recalling entries.
CREATE TABLE recalled (
    log_index INT, ordinal INT, source_index INT, source_ordinal INT,
    PRIMARY KEY (log_index, ordinal)
) WITHOUT ROWID;
"""


class ReplayedReplica:
    """Implements interfaces.View for a full replica. Every method can raise EngineError.

    `damage` explains why the end of the log is missing from the state, and is otherwise empty.
    """

    def __init__(self, store: KeptStore, group: GroupId) -> None:
        self.extent = store.measure_extent(group)
        self.damage = self.extent.damage
        self._base = store.view(group)
        self._read_body = store.body_reader(group)
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        try:
            self._replay(store.entries(group, self.extent.last_index))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._database.close()

    def get(self, key: bytes) -> bytes | None:
        row = self._database.execute("SELECT value FROM rows WHERE key = ?", (key,)).fetchone()
        value: bytes | None = self._base.get(key) if row is None else row[0]
        return value

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in row_keys]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        query = "SELECT key, value FROM rows WHERE key >= ? AND key < ? ORDER BY key"
        changed = self._database.execute(f"{query} DESC" if reverse else query, (start, end))
        stored = self._base.scan(start, end, reverse=reverse)
        # The merge is stable, so a changed row precedes the stored row with the same key.
        merged = heapq.merge(changed, stored, key=itemgetter(0), reverse=reverse)
        for key, versions in groupby(merged, key=itemgetter(0)):
            _, value = next(versions)
            if value is not None:
                yield key, value

    def read_body(self, index: int, ordinal: int) -> bytes | None:
        """Return a body in its compressed form, or None if it is missing or damaged."""
        query = (
            "SELECT source_index, source_ordinal FROM recalled WHERE log_index = ? AND ordinal = ?"
        )
        source = self._database.execute(query, (index, ordinal)).fetchone()
        return self._read_body(*(source or (index, ordinal)))

    def _replay(self, entries: Iterator[Entry]) -> None:
        machine = MailStateMachine(native=False)
        for entry in entries:
            try:
                effects = machine.apply(self, _remove_split_steps(entry)).effects
            except Exception as error:  # noqa: BLE001  # Damaged rows can cause any error.
                self.damage = f"log entry {entry.index} cannot be applied: {error}"
                return
            self._write(entry.index, effects)

    def _write(self, index: int, effects: Effects) -> None:
        put = "INSERT OR REPLACE INTO rows VALUES (?, ?)"
        for effect in effects:
            match effect:
                case Put(key, value):
                    self._database.execute(put, (key, value))
                case Delete(key):
                    self._database.execute(put, (key, None))
                case DeleteRange(start, end):
                    query = "DELETE FROM rows WHERE key >= ? AND key < ?"
                    self._database.execute(query, (start, end))
                    deleted = ((key, None) for key, _ in self._base.scan(start, end))
                    self._database.executemany(put, deleted)
                case RestoreBody():
                    row = effect.index, effect.ordinal, index, effect.source_ordinal
                    self._database.execute(
                        "INSERT OR REPLACE INTO recalled VALUES (?, ?, ?, ?)", row
                    )
                case _:
                    pass  # A deleted body can stay, and no entry commits a split.


def _remove_split_steps(entry: Entry) -> Entry:
    """Return an entry without the steps of a split.

    They would hand accounts over to a child shard, of which this store has no replica yet.
    """
    if entry.kind is not EntryKind.COMMAND:
        return entry
    batch = command_pb2.CommandBatch.FromString(entry.payload)
    kept = [each for each in batch.commands if not each.HasField("split")]
    if len(kept) == len(batch.commands):
        return entry
    rest = command_pb2.CommandBatch(format=batch.format, commands=kept)
    return replace(entry, payload=rest.SerializeToString())
