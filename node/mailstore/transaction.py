"""The transaction of one log entry: its commands read what they wrote before it is committed.

One transaction a log entry, on the shard's view. begin() sets a savepoint for a command; commit()
keeps what it wrote, rollback() leaves nothing of it. Records are kept decoded, copied once by a
command that changes them, and serialized once at the end of the entry. (No record has a map, so
that its bytes are the same wherever it is serialized: tests/golden holds that.)
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar

from google.protobuf.message import Message

from mailraft.node.common.interfaces import Delete, DeleteBody, DeleteRange, Effect, Put, View
from mailraft.node.mailstore import rules

M = TypeVar("M", bound=Message)
_Value = bytes | Message | None  # None: deleted
_NOWHERE = object()
_FIRST = itemgetter(0)


class Transaction:
    """Implements View."""

    __slots__ = ("_before", "_bodies", "_kept", "_ranges", "_view", "_writes")

    def __init__(self, view: View) -> None:
        self._view = view
        self._kept: dict[bytes, _Value] = {}
        self._writes = self._kept  # since the last begin(): what was written
        self._ranges: tuple[DeleteRange, ...] = ()  # removed from the view before writes are made
        self._bodies: tuple[DeleteBody, ...] = ()
        self._before: tuple[Any, ...] | None = None  # what rollback() goes back to

    # ---- reading

    def get(self, key: bytes) -> bytes | None:
        value = self._find(key)
        return value if value is None or type(value) is bytes else _serialized(value)

    def get_many(self, wanted: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in wanted]

    def read(self, key: bytes, kind: type[M]) -> M | None:
        """The record under key, maybe shared with other readers: not to be changed."""
        value = self._find(key)
        return kind.FromString(value) if type(value) is bytes else value  # type: ignore[return-value]  # keys have one kind of record each

    def wrote(self, key: bytes) -> bool:
        """Whether it was written here, whatever is in the view."""
        return key in self._writes or key in self._kept

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """As View.scan. Writes made after the call are not seen."""
        found = {
            key: value
            for writes in (self._kept, self._writes)
            for key, value in writes.items()
            if start <= key < end
        }
        changed = {key: _serialized(found[key]) for key in sorted(found, reverse=reverse)}
        return _merged(self._view.scan(start, end, reverse=reverse), changed, self._ranges, reverse)

    def _find(self, key: bytes) -> _Value:
        """What lies under key now."""
        value = self._writes.get(key, _NOWHERE)
        if value is _NOWHERE:
            value = self._kept.get(key, _NOWHERE)
            if value is _NOWHERE:
                if self._ranges and _covered(key, self._ranges):
                    return None
                return self._view.get(key)
        return value  # type: ignore[return-value]  # _NOWHERE is ruled out

    # ---- writing

    def edit(self, key: bytes, kind: type[M]) -> M | None:
        """The record under key, to change in place until the next begin(), if there is one."""
        own = self._writes.get(key)
        if type(own) is kind:
            return own
        found = self._find(key)
        if found is None:
            return None
        if type(found) is bytes:
            own = kind.FromString(found)
        else:
            own = kind()
            own.CopyFrom(found)  # type: ignore[arg-type]  # keys have one kind of record each
        self._writes[key] = own
        return own

    def edit_or_new(self, key: bytes, kind: type[M], *, never_stored: bool = False) -> M:
        """The record under key to change in place, or a new one.

        `never_stored`: the key cannot be in the view, so it is not looked up there.
        """
        own = None if never_stored and not self.wrote(key) else self.edit(key, kind)
        if own is None:
            own = self._writes[key] = kind()
            own.format = rules.FORMAT  # type: ignore[attr-defined]  # every record has it
        return own

    def put(self, key: bytes, value: bytes | Message) -> None:
        """Writes a value; a record may still be changed in place until the next begin()."""
        self._writes[key] = value

    def put_all(self, rows: Mapping[bytes, _Value]) -> None:
        """As put() for each; None: as delete()."""
        self._writes.update(rows)

    def delete(self, key: bytes) -> None:
        self._writes[key] = None

    def delete_range(self, start: bytes, end: bytes) -> None:
        kept = {key: value for key, value in self._kept.items() if not start <= key < end}
        if self._writes is self._kept:
            self._writes = kept
        else:
            for key in [key for key in self._writes if start <= key < end]:
                del self._writes[key]
        self._kept = kept  # another dict: rollback() may need the one before
        self._ranges = (*self._ranges, DeleteRange(start, end))

    def delete_body(self, index: int, ordinal: int) -> None:
        """Removes a body itself. Nothing of the state may name it any more."""
        self._bodies = (*self._bodies, DeleteBody(index, ordinal))

    # ---- all or nothing

    def begin(self) -> None:
        """Set a savepoint."""
        assert self._before is None, "savepoints are not nested"
        self._before = self._kept, self._ranges, self._bodies
        self._writes = {}

    def commit(self) -> None:
        self._kept.update(self._writes)
        self._writes, self._before = self._kept, None

    def rollback(self) -> None:
        """To the savepoint, if there is one."""
        if self._before is not None:
            self._kept, self._ranges, self._bodies = self._before
            self._writes, self._before = self._kept, None

    # ---- ending

    def effects(self) -> tuple[Effect, ...]:
        """Ranges in the order they were removed, then single keys in key order, then bodies."""
        rows = [
            Put(key, value) if type(value) is bytes else _effect(key, value)
            for key, value in sorted(self._kept.items(), key=_FIRST)
        ]
        return (*self._ranges, *rows, *self._bodies)


def _effect(key: bytes, value: _Value) -> Effect:
    written = _serialized(value)
    return Delete(key) if written is None else Put(key, written)


def _covered(key: bytes, ranges: Sequence[DeleteRange]) -> bool:
    return any(removed.start <= key < removed.end for removed in ranges)


def _serialized(value: _Value) -> bytes | None:
    return value.SerializeToString() if isinstance(value, Message) else value


def _merged(
    below: Iterator[tuple[bytes, bytes]],
    changed: dict[bytes, bytes | None],
    ranges: tuple[DeleteRange, ...],
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    """Two ordered runs as one; `changed` (in scan order) wins over below, None hides."""
    own = iter(changed)
    mine = next(own, None)
    for key, value in below:
        while mine is not None and (mine > key if reverse else mine < key):
            written = changed[mine]
            if written is not None:
                yield mine, written
            mine = next(own, None)
        if key in changed or _covered(key, ranges):
            continue
        yield key, value
    while mine is not None:
        written = changed[mine]
        if written is not None:
            yield mine, written
        mine = next(own, None)


class Context(NamedTuple):
    """A command's transaction, time and entry."""

    txn: Transaction
    entry_index: int  # new bodies lie under it
    now_ms: int  # the shard's clock
    body_base: int
    body_count: int
    undelete_window_ms: int  # where account and mailbox do not say
    step_messages: int  # that one step of upkeep takes at most
