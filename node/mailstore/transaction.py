"""The write buffer of one log entry, through which its commands read their own writes.

Each log entry has one transaction on top of the shard's view. begin() sets a savepoint for a
command, commit() keeps the command's writes, and rollback() discards them. Records stay decoded,
are copied once by each command that modifies them, and are serialized once at the end of the entry.
No record has a map field, so serialization is deterministic; tests/golden verifies this.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from google.protobuf.message import Message

from mailraft.node.common.interfaces import (
    CommitFork,
    Delete,
    DeleteBody,
    DeleteRange,
    Effect,
    Put,
    RestoreBody,
    View,
)
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.rights.delegate import Delegate

_Value = bytes | Message | None  # None marks a deleted key.
_MISSING = object()
_FIRST = itemgetter(0)


class Transaction:
    """A View that buffers the writes of one log entry on top of another view."""

    __slots__ = (
        "_bodies",
        "_committed",
        "_ranges",
        "_savepoint",
        "_view",
        "_writes",
        "fork",
        "merge_work",
    )

    def __init__(self, view: View) -> None:
        self._view = view
        self._committed: dict[bytes, _Value] = {}
        self._writes = self._committed  # The writes since the last begin().
        # Key ranges that are deleted from the view before the writes are applied.
        self._ranges: tuple[DeleteRange, ...] = ()
        self._bodies: tuple[DeleteBody | RestoreBody, ...] = ()
        self._savepoint: tuple[Any, ...] | None = None  # The state that rollback() restores.
        self.fork: CommitFork | None = None  # A rollback does not reset this.
        self.merge_work = 0  # The work spent on merging threads, even if it was rolled back.

    # ---- Reading ---------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        value = self._find(key)
        return value if value is None or type(value) is bytes else _serialize(value)

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        if self._ranges or any(map(self.has_written, row_keys)):
            return [self.get(key) for key in row_keys]
        return self._view.get_many(row_keys)

    def read[M: Message](self, key: bytes, kind: type[M]) -> M | None:
        """Return the record stored under `key`, or None. It is shared and must not be modified."""
        value = self._find(key)
        return kind.FromString(value) if type(value) is bytes else value  # type: ignore[return-value]  # keys have one kind of record each

    def has_written(self, key: bytes) -> bool:
        """Return whether this transaction has written or deleted `key`."""
        return key in self._writes or key in self._committed

    @property
    def has_deleted_ranges(self) -> bool:
        return bool(self._ranges)

    def collect_writes(self, known: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
        """Return the committed writes that may differ from `known`. None marks a deleted key."""
        return {
            key: value if type(value) is bytes else _serialize(value)
            for key, value in self._committed.items()
            if known.get(key, _MISSING) is not value
        }

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with start <= key < end, including this transaction's writes.

        Writes that are made after this call are not visible to the iterator.
        """
        buffered = {
            key: value
            for writes in (self._committed, self._writes)
            for key, value in writes.items()
            if start <= key < end
        }
        changed = {key: _serialize(buffered[key]) for key in sorted(buffered, reverse=reverse)}
        return _merge_rows(
            self._view.scan(start, end, reverse=reverse), changed, self._ranges, reverse
        )

    def _find(self, key: bytes) -> _Value:
        """Return the current value of `key`, from the buffered writes or else from the view."""
        value = self._writes.get(key, _MISSING)
        if value is _MISSING:
            value = self._committed.get(key, _MISSING)
            if value is _MISSING:
                if self._ranges and _is_covered(key, self._ranges):
                    return None
                return self._view.get(key)
        return value  # type: ignore[return-value]  # _MISSING is ruled out.

    # ---- Writing ---------------------------------------------------------------------------------

    def edit[M: Message](self, key: bytes, kind: type[M]) -> M | None:
        """Return the record stored under `key` for editing in place, or None if there is none.

        The record may be modified until the next begin().
        """
        record = self._writes.get(key)
        if type(record) is kind:
            return record
        value = self._find(key)
        if value is None:
            return None
        if type(value) is bytes:
            record = kind.FromString(value)
        else:
            record = kind()
            record.CopyFrom(value)  # type: ignore[arg-type]  # keys have one kind of record each
        self._writes[key] = record
        return record

    def edit_or_create[M: Message](
        self, key: bytes, kind: type[M], *, never_stored: bool = False
    ) -> M:
        """Return the record stored under `key` for editing in place, creating it if necessary.

        Pass `never_stored` to skip the lookup in the view if the key cannot exist there.
        """
        record = None if never_stored and not self.has_written(key) else self.edit(key, kind)
        if record is None:
            record = self._writes[key] = kind()
            record.format = rules.FORMAT  # type: ignore[attr-defined]  # every record has it
        return record

    def put(self, key: bytes, value: bytes | Message) -> None:
        """Write a value. A record may still be modified in place until the next begin()."""
        self._writes[key] = value

    def put_all(self, rows: Mapping[bytes, _Value]) -> None:
        """Write several rows. A value of None deletes its key."""
        self._writes.update(rows)

    def delete(self, key: bytes) -> None:
        self._writes[key] = None

    def delete_range(self, start: bytes, end: bytes) -> None:
        remaining = {key: value for key, value in self._committed.items() if not start <= key < end}
        if self._writes is self._committed:
            self._writes = remaining
        else:
            for key in [key for key in self._writes if start <= key < end]:
                del self._writes[key]
        self._committed = (
            remaining  # A new dict is used because rollback() may need the previous one.
        )
        self._ranges = (*self._ranges, DeleteRange(start, end))

    def delete_body(self, index: int, ordinal: int) -> None:
        """Delete the local copy of a message body, which must be unreferenced or cold."""
        self._bodies = (*self._bodies, DeleteBody(index, ordinal))

    def restore_body(self, index: int, ordinal: int, source_ordinal: int) -> None:
        """Store a copy of one of this log entry's bodies at an earlier position."""
        self._bodies = (*self._bodies, RestoreBody(index, ordinal, source_ordinal))

    # ---- Savepoints ------------------------------------------------------------------------------

    def begin(self) -> None:
        """Set a savepoint."""
        assert self._savepoint is None, "savepoints cannot be nested"
        self._savepoint = self._committed, self._ranges, self._bodies
        self._writes = {}

    def commit(self) -> None:
        self._committed.update(self._writes)
        self._writes, self._savepoint = self._committed, None

    def rollback(self) -> None:
        """Discard the writes since the savepoint, if one is set."""
        if self._savepoint is not None:
            self._committed, self._ranges, self._bodies = self._savepoint
            self._writes, self._savepoint = self._committed, None

    # ---- Finishing the transaction ---------------------------------------------------------------

    def effects(self) -> tuple[Effect, ...]:
        """Return the buffered writes as effects for the storage engine.

        Range deletions come first, then single keys in key order, then changes to bodies in the
        order in which they were made.
        """
        rows = [
            Put(key, value) if type(value) is bytes else _to_effect(key, value)
            for key, value in sorted(self._committed.items(), key=_FIRST)
        ]
        return (*self._ranges, *rows, *self._bodies, *((self.fork,) if self.fork else ()))


def _to_effect(key: bytes, value: _Value) -> Effect:
    written = _serialize(value)
    return Delete(key) if written is None else Put(key, written)


def _is_covered(key: bytes, ranges: Sequence[DeleteRange]) -> bool:
    return any(removed.start <= key < removed.end for removed in ranges)


def _serialize(value: _Value) -> bytes | None:
    return value.SerializeToString() if isinstance(value, Message) else value


def _merge_rows(
    view_rows: Iterator[tuple[bytes, bytes]],
    changed: dict[bytes, bytes | None],
    ranges: tuple[DeleteRange, ...],
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    """Merge the rows of the underlying view with buffered writes, both in scan order.

    A value in `changed` overrides the view, and None hides the row. So do the deleted `ranges`.
    """
    changed_keys = iter(changed)
    changed_key = next(changed_keys, None)
    for key, value in view_rows:
        while changed_key is not None and (changed_key > key if reverse else changed_key < key):
            written = changed[changed_key]
            if written is not None:
                yield changed_key, written
            changed_key = next(changed_keys, None)
        if key in changed or _is_covered(key, ranges):
            continue
        yield key, value
    while changed_key is not None:
        written = changed[changed_key]
        if written is not None:
            yield changed_key, written
        changed_key = next(changed_keys, None)


class CommandContext(NamedTuple):
    """The environment in which one command runs: its transaction, log entry, time and limits."""

    txn: Transaction
    entry_index: int  # Bodies that arrive with the command are stored under this log index.
    now_ms: int  # The value of the shard's clock.
    body_base: int
    body_count: int
    undelete_window_ms: int  # The default for accounts and mailboxes that set no undelete window.
    step_messages: int  # The maximum number of messages that one maintenance step processes.
    delegate: Delegate | None = None  # The rights to which the command is limited.
    cause: int = 0  # The mailraft.v1.ChangeCause with which the feed records the changes.
    merge_threads: bool = False  # A message that refers to several threads merges them.
    record_marks: bool = False  # The change record tells which messages are marked.
    collections_level: int = 0  # The feature level that selects the reserved collections.
    attributes_level: int = 0  # The feature level that selects the reserved attributes.
    has_incarnation: bool = False  # The command is conditional on the account's incarnation.
