"""A shard's state as the state machine sees it: keys without (shard, generation)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mailraft.node.common.interfaces import Delete, DeleteRange, Effects, Put, Rows
from mailraft.node.engine import keys
from mailraft.node.engine.backend import Backend, Pinned

# Rows of one shard that are kept in memory: the accounts and mailboxes that were read last. Past it
# the one that came first goes. Larger rows are read again.
KEPT_ROWS_MAX = 2_048
KEPT_BYTES_MAX = 512
ROWS_AT_ONCE = 64  # of a pinned scan: other reads move its iterator in between


class StateView:
    """As interfaces.LiveView, of one generation: a later one needs a new view.

    Each delivery reads its account, its mailbox and where the inbox is: kept in memory they cost a
    tenth of a look into RocksDB.
    """

    def __init__(self, backend: Backend, prefix: bytes) -> None:
        self._backend = backend
        self._prefix = prefix
        self._kept: dict[bytes, bytes] = {}

    def get(self, key: bytes) -> bytes | None:
        found = self._kept.get(key)
        if found is None:
            found = self._backend.get(keys.STATE, self._prefix + key)
            if found is not None and len(found) <= KEPT_BYTES_MAX and keys.is_read_often(key):
                if len(self._kept) >= KEPT_ROWS_MAX:
                    del self._kept[next(iter(self._kept))]
                self._kept[key] = found
        return found

    def changed(self, effects: Effects) -> None:
        """These were written. Whoever writes rows of the state has to say so."""
        kept = self._kept
        if isinstance(effects, Rows):
            for key in kept.keys() & effects.put.keys():  # tidy: a plain dict
                kept[key] = effects.put[key]
            for key in effects.deleted:
                kept.pop(key, None)
            return
        for effect in effects:
            if type(effect) is Put:
                if effect.key in kept:
                    kept[effect.key] = effect.value
            elif type(effect) is Delete:
                kept.pop(effect.key, None)
            elif type(effect) is DeleteRange:  # rare
                kept.clear()

    def get_many(self, wanted: Sequence[bytes]) -> list[bytes | None]:
        return self._backend.get_many(keys.STATE, [self._prefix + key for key in wanted])

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        # Not a generator itself: the scan is pinned now, not when its first pair is asked for.
        rows = self._backend.scan(
            keys.STATE, self._prefix + start, self._prefix + end, reverse=reverse
        )
        size = len(self._prefix)
        return ((key[size:], value) for key, value in rows)

    def pin(self) -> PinnedView:
        return PinnedView(self._backend.pin(keys.STATE, keys.after(self._prefix)), self._prefix)


class PinnedView:
    """As interfaces.View, of one moment."""

    def __init__(self, pinned: Pinned, prefix: bytes) -> None:
        self._pinned, self._prefix = pinned, prefix

    def get(self, key: bytes) -> bytes | None:
        start = self._prefix + key
        found = self._pinned.rows(start, start + b"\0", 1)
        return found[0][1] if found else None

    def get_many(self, wanted: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in wanted]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        start, end, size = self._prefix + start, self._prefix + end, len(self._prefix)
        while rows := self._pinned.rows(start, end, ROWS_AT_ONCE, reverse=reverse):
            yield from ((key[size:], value) for key, value in rows)
            last, _ = rows[-1]
            start, end = (start, last) if reverse else (last + b"\0", end)
