"""The queues of the accounts whose index one replica must update."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence

from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index.batches import AccountUpdate
from mailraft.node.search_index.shard_file import ShardFile

RETRY_MIN_S, RETRY_MAX_S = 1.0, 3_600.0
# A follower asks its leader again after a time that grows with the number of waiting accounts, so
# that asking takes a small share of its CPU.
POLL_MIN_S, POLL_PER_ACCOUNT_S, POLL_MAX_S = 0.1, 0.01, 60.0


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
        return self.pending, self.changed, self.waiting, self.postponed, self.updating

    def queue(self, prefixes: Iterable[bytes]) -> None:
        """Add accounts to the end of the queue, unless they are already in it."""
        self.pending.update(dict.fromkeys(prefixes))

    def expedite(self, prefix: bytes) -> None:
        """Queue an account now if it waits for a timer."""
        if prefix in self.changed or prefix in self.postponed:
            self.changed.discard(prefix)
            self.postponed.pop(prefix, None)
            self.queue([prefix])
            self._wake_up()

    def begin_batch(self, count: int) -> Sequence[bytes]:
        """Take up to `count` accounts from the front of the queue."""
        count = min(count, len(self.pending))
        self.updating = [self.pending.popitem(last=False)[0] for _ in range(count)]
        return self.updating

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
            self.queue(self.postponed)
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
