"""Applies committed entries in time slices, so that Raft steps and RPCs can run in between.

Each entry is one atomic write of its effects and the new applied index. A crash, a snapshot or a
read therefore sees either all of an entry or none of it. An entry whose reads fail is tried again,
and its replica keeps voting and storing entries meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from google.protobuf.message import DecodeError

from mailraft.common.switch_interval import switch_interval
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    META_GROUP,
    ApplyResult,
    ApplyWrite,
    Entry,
    EntryKind,
    GroupId,
    LogCorruptError,
    StateMachine,
    View,
)
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.replica.commands import count_entry_messages
from mailraft.node.replica.proposals import ENTRY_MESSAGES_MAX
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.entry_traces import EntryTraces

log = logging.getLogger(__name__)

# An entry that affects more messages is a single large command, and is computed on a worker thread.
INLINE_MESSAGES_MAX = ENTRY_MESSAGES_MAX
# Entries that no caller waits for are applied back to back for this long before RPCs can run.
YIELD_EVERY_S = 0.001
# On a saturated event loop, the first pause uses up a slice, so a follower would apply fewer
# entries than it receives. Entries that are left over therefore get as much time as the loop has
# spent on other work, without a pause and up to this limit.
CATCH_UP_MAX_S = 0.1
RETRY_READ_S = 0.25

_Computed = asyncio.Future[tuple[ApplyResult, float]]  # The result, and the time on the thread.


class Applier:
    """Applies the committed entries of all replicas on a node.

    `wake` is called when there is more to apply. `finished` is called when all entries added for a
    replica are applied. `broken` is called when a group's replica has failed to apply an entry and
    is being stopped.
    """

    def __init__(
        self,
        store: NodeStore,
        traces: EntryTraces,
        now: Callable[[], float],
        wake: Callable[[], None],
        finished: Callable[[Replica], None],
        broken: Callable[[GroupId], None],
    ) -> None:
        self._store, self._traces, self._now = store, traces, now
        self._wake, self._finished, self._broken = wake, finished, broken
        # For each replica, in round-robin order: its waiting entries, and the result for the first
        # entry if the worker thread has computed it.
        self._waiting: dict[Replica, tuple[deque[Entry], _Computed | None]] = {}
        self._stalled: dict[Replica, tuple[int, str]] = {}  # The entry's index, and the error.
        self._left_over_s: float | None = None  # Entries have been waiting since this time.
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="apply")

    @property
    def has_waiting(self) -> bool:
        """Whether any entry is ready to be applied."""
        return bool(self._waiting)

    def list_stalled(self) -> dict[GroupId, str]:
        """Return the groups whose next entry has failed on a read, each with the error."""
        self._stalled = {
            replica: (index, reason)
            for replica, (index, reason) in self._stalled.items()
            if not replica.stopped and replica.applied_index < index
        }
        return {replica.group: reason for replica, (_, reason) in self._stalled.items()}

    def add(self, replica: Replica, entries: Sequence[Entry]) -> None:
        """Queue a replica's next committed entries. Its earlier entries must already be applied."""
        replica.on_committed(entries)
        self._waiting[replica] = deque(entries), None

    async def run(self, until_s: float) -> None:
        """Apply entries round-robin across the replicas, until none is left or `until_s` is
        reached. Catching up can take longer.
        """
        self._catch_up()
        yielded_s = applied_s = self._now()
        while self._waiting and self._now() < until_s:
            replica = next(iter(self._waiting))
            self._apply_next(replica)
            applied_s = self._now()
            # A leader's callers get their responses before the next entry is applied.
            if self._waiting and (
                replica.leadership.leading or self._now() - yielded_s >= YIELD_EVERY_S
            ):
                await asyncio.sleep(0)
                yielded_s = self._now()
        self._left_over_s = applied_s if self._waiting else None
        if self._waiting:
            self._wake()

    def _catch_up(self) -> None:
        if self._left_over_s is None:
            return
        start_s = self._now()
        end_s = start_s + min(start_s - self._left_over_s, CATCH_UP_MAX_S)
        while self._waiting and self._now() < end_s:
            self._apply_next(next(iter(self._waiting)))

    def close(self) -> None:
        """Stop the worker thread. Call this after the last `run` and before closing the store."""
        self._thread.shutdown(wait=True)

    def _apply_next(self, replica: Replica) -> None:
        """Apply a replica's first waiting entry, or start computing it if it is large."""
        entries, computed = self._waiting.pop(replica)
        if _is_obsolete(replica, entries):
            return
        if computed is not None:
            self._apply(replica, entries, computed.result)
        elif _is_large(replica.group, entries[0]):
            self._compute(replica, entries)
        else:
            self._apply(replica, entries, partial(_apply_inline, replica, entries[0]))

    def _compute(self, replica: Replica, entries: deque[Entry]) -> None:
        """Compute the effects of a replica's first waiting entry on the worker thread.

        The thread only reads. No other entry of this replica is applied until it has finished.
        """

        def on_computed(future: _Computed) -> None:
            if not _is_obsolete(replica, entries):
                self._waiting[replica] = entries, future
                self._wake()

        loop, view = asyncio.get_running_loop(), _ThreadView(replica.view)
        future = loop.run_in_executor(
            self._thread, _apply_on_thread, replica.machine, view, entries[0]
        )
        future.add_done_callback(on_computed)

    def _apply(
        self,
        replica: Replica,
        entries: deque[Entry],
        compute: Callable[[], tuple[ApplyResult, float]],
    ) -> None:
        """Apply a replica's first waiting entry. A failure stops this replica, but no other."""
        entry, group, start_s = entries.popleft(), replica.group, self._now()
        try:
            result, thread_s = compute()
        except FileDamagedError as error:
            self._retry_later(replica, entry, entries, error)
            return
        except Exception:
            log.critical("shard %d cannot apply entry %d", group, entry.index, exc_info=True)
            self._broken(group)
            replica.stop("this replica could not apply an entry; see the node's log")
            return
        failpoints.hit("apply.before")
        try:
            self._store.write([ApplyWrite(group, entry.index, entry.term, result.effects)])
        except (FileDamagedError, LogCorruptError) as error:  # It reads a body before it writes.
            self._retry_later(replica, entry, entries, error)
            return
        failpoints.hit("apply.after")
        replica.on_applied(entry, result, thread_s + self._now() - start_s)
        if self._traces:
            self._traces.on_applied(group, entry.index, start_s, self._now())
        if entries:
            self._waiting[replica] = entries, None  # Requeue the replica after all others.
        else:
            self._finished(replica)

    def _retry_later(
        self, replica: Replica, entry: Entry, entries: deque[Entry], error: Exception
    ) -> None:
        def retry() -> None:
            if not _is_obsolete(replica, entries):
                self._waiting[replica] = entries, None
                self._wake()

        if replica.group not in self.list_stalled():
            log.error("shard %d cannot apply entry %d yet: %s", replica.group, entry.index, error)
        self._stalled[replica] = entry.index, str(error)
        entries.appendleft(entry)
        asyncio.get_running_loop().call_later(RETRY_READ_S, retry)


def _apply_inline(replica: Replica, entry: Entry) -> tuple[ApplyResult, float]:
    return replica.machine.apply(replica.view, entry), 0.0


def _apply_on_thread(machine: StateMachine, view: View, entry: Entry) -> tuple[ApplyResult, float]:
    start_s = time.monotonic()
    with switch_interval.shorten():
        return machine.apply(view, entry), time.monotonic() - start_s


class _ThreadView:
    """Implements View for the worker thread, without sharing the cache of the event loop's view.

    It holds that view, which keeps the generation on disk. An instance serves a single entry,
    during which no row changes, so each row is read only once.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._cache: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        if key not in self._cache:
            [self._cache[key]] = self._view.get_many((key,))
        return self._cache[key]

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return self._view.get_many(row_keys)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, end, reverse=reverse)


def _is_obsolete(replica: Replica, entries: deque[Entry]) -> bool:
    """Return whether entries need not be applied: the replica stopped, or a snapshot covers
    them.
    """
    return replica.stopped or entries[0].index <= replica.applied_index


def _is_large(group: GroupId, entry: Entry) -> bool:
    if group == META_GROUP or entry.kind is not EntryKind.COMMAND:
        return False
    try:
        return count_entry_messages(entry.payload) > INLINE_MESSAGES_MAX
    except DecodeError:
        return False  # Applying the entry reports the error, and stops only this replica.
