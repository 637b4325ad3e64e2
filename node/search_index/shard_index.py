"""The queues of the accounts whose index one replica must update."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Put
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index.batches import AccountUpdate
from mailraft.node.search_index.database import CACHE_KIB
from mailraft.node.search_index.runs import OPEN_RUN_BYTES, OpenRun
from mailraft.node.search_index.shard_file import ShardFile
from mailraft.wire.memory import process_budget

RETRY_MIN_S, RETRY_MAX_S = 1.0, 3_600.0
# A follower asks its leader again after a time that grows with the number of waiting accounts, so
# that asking takes a small share of its CPU.
POLL_MIN_S, POLL_PER_ACCOUNT_S, POLL_MAX_S = 0.1, 0.01, 60.0
_SQLITE_BYTES = 2 * CACHE_KIB * 1024  # The reader and the writer each have a page cache.
_CLOSED_RUNS_MAX = 10_000  # This limits the time for which one call blocks the event loop.


class ShardIndex:
    """The index of one shard, with the work that is waiting for it."""

    def __init__(self, file: ShardFile, wake_up: Callable[[], None]) -> None:
        self.file, self._wake_up = file, wake_up
        self.replica: Replica | None = None
        self.source = ""  # See history.PinnedAccount.
        self.stop_listening: Callable[[], None] = lambda: None
        # The key prefixes of the accounts to update. Each account of the shard is listed at most
        # once, which bounds the queue.
        self.pending: OrderedDict[bytes, None] = OrderedDict()
        self.changed: set[bytes] = set()  # The accounts that are queued when COLLECT_S has passed.
        # The accounts that wait for more mail, with the oldest run first.
        self.runs: OrderedDict[bytes, OpenRun] = OrderedDict()
        process_budget.register(
            "search_index", self, lambda self: _SQLITE_BYTES + len(self.runs) * OPEN_RUN_BYTES
        )
        self.may_open_run: set[bytes] = set()  # These are queued only because they have changed.
        self.demanded: set[bytes] = set()  # A search has asked for the first index of these.
        # The accounts whose next message is cold, each with the positions of its bodies.
        self.waiting: dict[bytes, tuple[cold_rows.Position, ...]] = {}
        # This many queued accounts get their turn before the next read from the bucket, because
        # they may need the same bodies.
        self.turns_before_read = 0
        self.postponed: dict[bytes, None] = {}  # The accounts that the leader will index first.
        self.updating: Sequence[bytes] = ()  # The accounts of the batch that is running.
        self._poll_timer: asyncio.TimerHandle | None = None
        self.needs_scan = True  # Any account may need an update.
        self.is_working = False
        self.is_deferred = False  # Messages were left out for lack of disk space.
        self.erased_s = -math.inf
        self.error = ""  # Not empty while the shard waits for a retry.
        self.retry_delay_s = RETRY_MIN_S
        self.retry_timer: asyncio.TimerHandle | None = None

    @property
    def is_running(self) -> bool:
        return self.replica is not None and not self.replica.stopped

    @property
    def has_work(self) -> bool:
        has_tasks = self.needs_scan or bool(self.pending) or self.file.has_deleted_text
        return has_tasks and self.is_running and not self.error

    @property
    def is_taking_turns(self) -> bool:
        return bool(self.turns_before_read and self.pending) and self.has_work

    def count_pending(self) -> int:
        """Return the number of accounts that await an update, and 0 only if there is no work."""
        if not self.is_running:
            return 0
        is_incomplete = self.needs_scan or self.is_deferred or self.file.has_deleted_text
        return max(sum(map(len, self._list_queues())), int(is_incomplete or self.is_working))

    def is_queued(self, prefix: bytes) -> bool:
        return self.needs_scan or any(prefix in each for each in self._list_queues())

    def _list_queues(self) -> tuple[Collection[bytes], ...]:
        return self.pending, self.changed, self.waiting, self.postponed, self.updating, self.runs

    def note_change(self, prefix: bytes, effect: Put | Delete) -> None:
        """Record that an entry has written or deleted the record of an account."""
        run = self.runs.get(prefix)
        if run is None:
            if prefix not in self.pending:
                self.changed.add(prefix)
        elif isinstance(effect, Delete) or not run.admits(
            record_pb2.AccountRecord.FromString(effect.value)
        ):
            self.changed.add(prefix)

    def queue_changed(self) -> None:
        """Queue the accounts that have changed since the last call."""
        changed = self.changed
        self.changed = set()
        for prefix in changed:
            # A change must not delay an update that is already due, or restart the age of a run.
            if not self.is_queued(prefix):
                self.may_open_run.add(prefix)
            self.runs.pop(prefix, None)
            self.pending[prefix] = None

    def close_runs(self, opened_before_s: float, kept_max: int) -> None:
        """Queue the accounts of the runs that are too old or too many."""
        for _ in range(min(len(self.runs), _CLOSED_RUNS_MAX)):
            prefix, run = next(iter(self.runs.items()))
            if run.opened_s >= opened_before_s and len(self.runs) <= kept_max:
                return
            self.queue([prefix])

    def queue(self, prefixes: Iterable[bytes]) -> None:
        """Add accounts to the end of the queue, unless they are already in it."""
        for prefix in prefixes:
            self.runs.pop(prefix, None)
            self.may_open_run.discard(prefix)
            self.pending[prefix] = None

    def expedite(self, prefix: bytes) -> None:
        """Queue an account now if it waits for a timer or for more mail."""
        self.may_open_run.discard(prefix)
        if prefix in self.changed or prefix in self.postponed or prefix in self.runs:
            self.changed.discard(prefix)
            self.postponed.pop(prefix, None)
            self.queue([prefix])
            self._wake_up()

    def demand(self, prefix: bytes) -> None:
        """Have an account indexed by a node that indexes on demand."""
        self.demanded.add(prefix)
        self.queue([prefix])
        self._wake_up()

    def begin_batch(self, count: int) -> None:
        """Take up to `count` accounts from the front of the queue."""
        count = min(count, len(self.pending))
        self.updating = [self.pending.popitem(last=False)[0] for _ in range(count)]

    def open_runs(self, planned: Mapping[bytes, OpenRun]) -> None:
        """Let accounts of the batch wait, unless their update became due during the planning."""
        opened = {
            each for each in planned if each in self.may_open_run and each not in self.pending
        }
        for prefix in opened:
            self.runs[prefix] = planned[prefix]
        self.skip(opened)

    def skip(self, prefixes: Collection[bytes]) -> None:
        """Remove accounts from the batch without updating them."""
        self.updating = [each for each in self.updating if each not in prefixes]
        self.turns_before_read = max(0, self.turns_before_read - len(prefixes))
        for prefix in prefixes:
            self.may_open_run.discard(prefix)
            self.waiting.pop(prefix, None)
            self.postponed.pop(prefix, None)

    def end_batch(self, finished: Sequence[AccountUpdate], is_low_on_space: bool) -> None:
        """Queue the remaining work of a batch, of whose accounts the first were updated."""
        for prefix in reversed(self.updating[len(finished) :]):
            self.pending[prefix] = None
            self.pending.move_to_end(prefix, last=False)
        self.turns_before_read = max(0, self.turns_before_read - len(finished))
        for update in finished:
            prefix, was_waiting = update.prefix, bool(self.waiting)
            self.waiting.pop(prefix, None)
            self.postponed.pop(prefix, None)
            if not update.has_more:
                self.may_open_run.discard(prefix)
                self.demanded.discard(prefix)
                continue
            if is_low_on_space:
                self.is_deferred = True
            elif update.awaits_leader:
                self.postponed[prefix] = None
            elif update.bodies.missing:
                self.waiting[prefix] = update.bodies.missing
                if not was_waiting:
                    self.turns_before_read = len(self.pending)
            else:
                self.pending[prefix] = None
                if update.bodies.used_window:
                    self.turns_before_read = len(self.pending)
        if self.postponed and self._poll_timer is None:
            delay_s = POLL_MIN_S + POLL_PER_ACCOUNT_S * (len(self.pending) + len(self.postponed))
            loop = asyncio.get_running_loop()
            self._poll_timer = loop.call_later(min(delay_s, POLL_MAX_S), self.queue_postponed)

    def queue_postponed(self) -> None:
        """End the wait for the leader."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None
            self.pending.update(self.postponed)
            self.postponed.clear()
            self._wake_up()

    def cancel_timers(self) -> None:
        """Stop waiting for a retry and for the leader."""
        self.clear_error()
        self.queue_postponed()

    def clear_error(self) -> None:
        self.error = ""
        if self.retry_timer is not None:
            self.retry_timer.cancel()
