"""Applies what is committed, in slices: consensus has its turns in between, and calls too.

Each entry is one write, with its effects and the new applied index: a crash, a snapshot or a read
in between finds all of it or nothing.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from google.protobuf.message import DecodeError

from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    META_GROUP,
    Applied,
    ApplyWrite,
    Entry,
    EntryKind,
    GroupId,
    StateMachine,
    View,
)
from mailraft.node.engine.store import Store
from mailraft.node.replica.commands import messages_in
from mailraft.node.replica.proposals import ENTRY_MESSAGES_MAX
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.entry_traces import EntryTraces

log = logging.getLogger(__name__)

# An entry that touches more messages is one large command, and is computed on a thread.
INLINE_MESSAGES_MAX = ENTRY_MESSAGES_MAX
# How soon that thread lets the loop go on, which has many short things to do; and else.
SWITCH_S, USUAL_SWITCH_S = 0.0005, sys.getswitchinterval()

_Computed = asyncio.Future[Applied]


class Applier:
    """Of all replicas of a node.

    wake: there is more to apply. finished: all that was added of a replica is applied.
    broken: this group's replica could not apply an entry, and has stopped.
    """

    def __init__(
        self,
        store: Store,
        traces: EntryTraces,
        now: Callable[[], float],
        wake: Callable[[], None],
        finished: Callable[[Replica], None],
        broken: Callable[[GroupId], None],
    ) -> None:
        self._store, self._traces, self._now = store, traces, now
        self._wake, self._finished, self._broken = wake, finished, broken
        # What waits, and what its first entry does if the thread has found out, by replica: the one
        # whose turn it is comes first.
        self._waiting: dict[Replica, tuple[deque[Entry], _Computed | None]] = {}
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="apply")

    def add(self, replica: Replica, entries: Sequence[Entry]) -> None:
        """The next entries of a replica, once those before them are applied."""
        replica.committed(entries)
        self._waiting[replica] = deque(entries), None

    async def run(self, until_s: float) -> None:
        """Apply an entry of each replica in turn, until nothing waits or the time is over."""
        while self._waiting and self._now() < until_s:
            replica = next(iter(self._waiting))
            entries, computed = self._waiting.pop(replica)
            if _is_void(replica, entries):
                continue
            if computed is not None:
                self._apply(replica, entries, computed.result)
            elif _is_large(replica.group, entries[0]):
                self._compute(replica, entries)
            else:
                compute = partial(replica.machine.apply, replica.view, entries[0])
                self._apply(replica, entries, compute)
            await asyncio.sleep(0)
        if self._waiting:
            self._wake()

    def close(self) -> None:
        """Once nothing runs any more, and before the store is closed."""
        self._thread.shutdown(wait=True)

    def _compute(self, replica: Replica, entries: deque[Entry]) -> None:
        """Have the thread find out what the first of these entries does: it only reads. Until then
        nothing else of this replica is applied.
        """

        def computed(done: _Computed) -> None:
            if not _is_void(replica, entries):
                self._waiting[replica] = entries, done
                self._wake()

        loop, view = asyncio.get_running_loop(), _ThreadView(replica.view)
        done = loop.run_in_executor(self._thread, _on_thread, replica.machine, view, entries[0])
        done.add_done_callback(computed)

    def _apply(
        self, replica: Replica, entries: deque[Entry], compute: Callable[[], Applied]
    ) -> None:
        """Carry out the first of these entries. A replica that cannot stops itself, and not its
        neighbours.
        """
        entry, group, began_s = entries.popleft(), replica.group, self._now()
        try:
            done = compute()
        except Exception:
            log.critical("shard %d cannot apply entry %d", group, entry.index, exc_info=True)
            self._broken(group)
            replica.stop("this replica could not apply an entry; see the node's log")
            return
        failpoints.hit("apply.before")
        self._store.write([ApplyWrite(group, entry.index, entry.term, done.effects)])
        failpoints.hit("apply.after")
        replica.applied(entry, done)
        if self._traces:
            self._traces.applied(group, entry.index, began_s, self._now())
        if entries:
            self._waiting[replica] = entries, None  # behind those of the others
        else:
            self._finished(replica)


def _on_thread(machine: StateMachine, view: View, entry: Entry) -> Applied:
    sys.setswitchinterval(SWITCH_S)
    try:
        return machine.apply(view, entry)
    finally:
        sys.setswitchinterval(USUAL_SWITCH_S)


class _ThreadView:
    """Implements View for the thread: shares no memory with the loop's, whose generation it keeps
    on disk. For one entry, during which no row changes: each is read once.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._read: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        if key not in self._read:
            [self._read[key]] = self._view.get_many((key,))
        return self._read[key]

    def get_many(self, wanted: Sequence[bytes]) -> list[bytes | None]:
        return self._view.get_many(wanted)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, end, reverse=reverse)


def _is_void(replica: Replica, entries: deque[Entry]) -> bool:
    """Whether the replica was removed, or has all of these from a snapshot."""
    return replica.stopped or entries[0].index <= replica.applied_index


def _is_large(group: GroupId, entry: Entry) -> bool:
    if group == META_GROUP or entry.kind is not EntryKind.COMMAND:
        return False
    try:
        return messages_in(entry.payload) > INLINE_MESSAGES_MAX
    except DecodeError:
        return False  # applying it says what is wrong, and stops this replica alone
