"""Runs the search index of a node: follows its replicas, schedules the work and serves lookups.

Applying an entry only notes which accounts have changed. These accounts are queued a few seconds
later. One background task updates the queued accounts in batches, and sleeps without a timer while
there are none. After a start, a snapshot or the replacement of a replica, it checks all accounts of
the shard. While many accounts change, an account with little new mail waits for more (see runs.py).

No failure of the index affects the node. A file that causes an error is deleted and built again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mailraft.common.background import (
    BackgroundTask,
    OnFailure,
    add_cpu,
)
from mailraft.internal.v1 import search_index_service_pb2 as pb
from mailraft.node.cold.reader import ColdReader
from mailraft.node.common.interfaces import Delete, Effect, GroupId, Put, View
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.text_conditions import TextFilter
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index import (
    batches,
    copying,
    database,
    history,
    imap_summaries,
    indexer,
    runs,
)
from mailraft.node.search_index.batches import AccountUpdate
from mailraft.node.search_index.cold_bodies import BodySource, ColdWindow
from mailraft.node.search_index.database import IndexReader, IndexWriter
from mailraft.node.search_index.extraction import TextExtractor
from mailraft.node.search_index.lookup import IndexLookup
from mailraft.node.search_index.shard_file import (
    IndexThreads,
    ShardFile,
    delete_directory,
    list_stored_shards,
)
from mailraft.node.search_index.shard_index import RETRY_MAX_S, RETRY_MIN_S, ShardIndex
from mailraft.wire.memory import process_budget

log = logging.getLogger(__name__)

INDEX_DIRECTORY = "search-index"
# Changes are collected for this long, so that they share a commit and a request to the leader.
COLLECT_S = 5.0
START_DELAY_S = 1.0  # After a start, a replica applies the rest of its log in this time.
# The shortest step on a busy node, and the step on an idle node.
STEP_S, IDLE_STEP_S = 0.004, 0.1
STEP_OVERHEAD_S = 0.0002  # The CPU time for passing a step to the writer thread and back.
# While there is other work, deleted text stays in SQLite's write-ahead log for about this long.
ERASE_INTERVAL_S = 60.0
# The free disk space, as a multiple of the reserve, below which the index is deleted, below which
# it stops growing, and above which it grows again. Mail is rejected only below the reserve itself.
DELETE_BELOW, STOP_BELOW, RESUME_ABOVE = 1.5, 2.0, 2.5
# A page that lacks this many summaries closes the account's run. A client that fetches each new
# message on arrival does not, because it would cause one update for each message.
MISSING_SUMMARIES_MIN = 8
# A search parses each message that the index lacks, which costs about as much as indexing it. From
# this number on, such searches could take the time that the index needs to catch up.
URGENT_MESSAGES_MIN = 32
_STATUS_ACCOUNTS = 100  # The accounts that a status report reads before it yields.
_QUEUED_ACCOUNTS = 10_000  # The accounts that a scan adds to the queue before it yields.


@dataclass(frozen=True, slots=True)
class IndexStatus:
    """The state of one replica's index. Both counts include messages that can be undeleted."""

    shard: GroupId
    state: str  # One of "off", "building", "ready", "on_demand", "low_disk" and "failed".
    messages: int
    indexed_messages: int
    pending_accounts: int
    size_bytes: int
    error: str


class _InterruptedError(Exception):
    """The file was deleted or the replica has stopped, so the work in progress is obsolete."""


class SearchIndex:
    """The search index of all mail replicas of a node.

    If it is not `enabled`, it deletes its files and decides no search. Setting `paused` suspends
    the background task, but not `fill`. Without `leaders`, followers parse all messages themselves.
    With `on_demand`, an account gets its index only when it is searched.
    """

    def __init__(
        self,
        data_dir: Path,
        store: NodeStore,
        replicas: Callable[[], Iterable[Replica]],
        metrics: NodeMetrics,
        *,
        enabled: bool,
        cold_reader: ColdReader,
        budget: BackgroundBudget,
        leaders: copying.LeaderIndexClient | None = None,
        on_demand: bool = False,
        cold_after_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        if enabled and not database.HAS_SQLITE:
            log.warning("the search index is off, because this Python has no sqlite3 module")
        self.enabled = enabled and database.HAS_SQLITE
        self._on_demand = on_demand
        self._cold_after_ms = cold_after_ms
        self._active_accounts: set[bytes] = set()  # These have changed in the current interval.
        self._uses_runs = False
        self._budget = budget
        self._throttle = Throttle(budget)
        self._has_backlog = False
        self._directory, self._store = data_dir / INDEX_DIRECTORY, store
        self._replicas, self._metrics = replicas, metrics
        self._threads, self._leaders = IndexThreads(), leaders
        self._extractor = TextExtractor(metrics.index_parsed.inc)
        self._shards: dict[GroupId, ShardIndex] = {}  # In round-robin order.
        self._wakeup, self._update_lock = asyncio.Event(), asyncio.Lock()
        self._window = ColdWindow(cold_reader, self._wakeup.set)
        self._collect_timer: asyncio.TimerHandle | None = None
        self._paused = self._is_low_on_space = self._needs_refresh = False
        self._fills = 0  # The number of running calls of `fill`.
        # The account that was last searched without a complete index gets every second update.
        self._wanted: tuple[GroupId, bytes] | None = None
        self._update_count = 0
        if self.enabled:
            for group in list_stored_shards(self._directory):
                self._add_shard(group)
        else:
            delete_directory(self._directory)
        self.refresh()
        for shard in self._shards.values():
            shard.file.open_existing()
        # The functions copy the shards first, because metrics may be read on another thread.
        shards = self._shards.values()
        metrics.index_pending.set_function(lambda: sum(s.count_pending() for s in list(shards)))
        metrics.index_runs.set_function(lambda: sum(len(s.runs) for s in list(shards)))
        metrics.index_bytes.set_function(lambda: sum(s.file.measure_bytes() for s in list(shards)))

    @property
    def paused(self) -> bool:
        return self._paused

    @paused.setter
    def paused(self, paused: bool) -> None:
        self._paused = paused
        self._wakeup.set()

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "search index",
            self._run_round,
            interval_s=math.inf,
            on_failure=OnFailure.RETRY,
            wakeup=self._wakeup,
        )

    async def _run_round(self) -> bool:
        """Do one update, and return whether more may be waiting."""
        if not self._has_backlog:
            await asyncio.sleep(START_DELAY_S)
            self._throttle.begin_backlog()
        async with self._update_lock:
            self._wakeup.clear()
            added = None if self._paused else await self._run_update(indexer.UPDATE_MESSAGES_MAX)
        self._has_backlog = added is not None
        return self._has_backlog

    def close(self) -> None:
        """Close all files. Call this after the task has ended, and before the store is closed."""
        if self._collect_timer is not None:
            self._collect_timer.cancel()
        for shard in self._shards.values():
            shard.cancel_timers()
            shard.file.close()
        self._window.close()
        self._threads.close()

    async def fill(self, messages_max: int | None = None) -> int:
        """Work at full speed until the index is complete or `messages_max` more are indexed.

        Returns the number of messages that were added.
        """
        added, limit = 0, math.inf if messages_max is None else messages_max
        self._fills += 1
        self.refresh()
        try:
            async with self._update_lock:
                for shard in self._shards.values():
                    shard.cancel_timers()
                self._window.resume()
                while added < limit:
                    self._queue_changed()
                    count = await self._run_update(
                        int(min(limit - added, indexer.UPDATE_MESSAGES_MAX))
                    )
                    if count is None:
                        break
                    added += count
        finally:
            self._fills -= 1
        return added

    async def rebuild(self, shards: Collection[GroupId] = ()) -> list[GroupId]:
        """Delete the index of the given shards, or of all, so that it is built again.

        Returns those of the shards that have an index on this node.
        """
        self.refresh()
        groups = sorted(each for each in self._shards if not shards or each in shards)
        deletions = []
        for shard in [self._shards[each] for each in groups]:
            shard.clear_error()
            shard.retry_delay_s, shard.needs_scan = RETRY_MIN_S, True
            deletions.append(asyncio.wrap_future(shard.file.delete()))
        self._wakeup.set()
        # A deletion that was cancelled in the queue would leave the old file in use.
        await asyncio.shield(asyncio.gather(*deletions))
        return groups

    async def read_status(self) -> list[IndexStatus]:
        """Return the status of the index of each running replica, ordered by shard."""
        self.refresh()
        result = []
        for replica in sorted(self._replicas(), key=lambda each: each.group):
            if replica.stopped:
                continue
            shard, messages = self._shards.get(replica.group), await _count_messages(replica.view)
            if shard is None:
                result.append(IndexStatus(replica.group, "off", messages, 0, 0, 0, ""))
                continue
            indexed = await self._read(shard, IndexReader.count_messages) or 0
            pending, size_bytes = shard.count_pending(), shard.file.measure_bytes()
            state = "building" if pending else "on_demand" if self._on_demand else "ready"
            state = "failed" if shard.error else "low_disk" if self._is_low_on_space else state
            error = shard.error or (self._window.error if shard.waiting else "")
            result.append(
                IndexStatus(replica.group, state, messages, indexed, pending, size_bytes, error)
            )
        return result

    async def open_lookup(
        self,
        replica: Replica,
        view: View,
        account_id: str,
        text_filter: TextFilter,
        within_s: float,
        *,
        expects_scan: bool = False,
    ) -> IndexLookup | None:
        """Return the index of an account for one search page, or None if it cannot be used.

        `view` must be a pinned view of the replica's current state. The page should end after
        `within_s`. `expects_scan` means that the caller will probably ask about all messages.
        """
        shard, prefix = self._shards.get(replica.group), account_key_prefix(account_id)
        if shard is None or replica.stopped:
            return None
        snapshot = history.read_snapshot(view, prefix, self._describe_source(replica))
        if snapshot is None:
            return None
        lookup = IndexLookup(snapshot, text_filter, partial(self._read, shard), within_s)
        is_usable = await lookup.open(expects_scan=expects_scan)
        self._metrics.index_lookups.labels("used" if is_usable else "unavailable").inc()
        if self._on_demand and not is_usable and snapshot.has_mail:
            shard.demand(prefix)
        if not is_usable or lookup.unindexed_count:
            self._wanted = replica.group, prefix
            shard.expedite(prefix)
        unindexed_count = snapshot.record.used_messages + snapshot.record.kept_messages
        if is_usable:  # The lookup counts numbers, which do not start at 1 and may have gaps.
            unindexed_count = min(unindexed_count, lookup.unindexed_count)
        if unindexed_count >= URGENT_MESSAGES_MIN:
            self._throttle.note_urgency()
        return lookup if is_usable else None

    async def read_summaries(
        self, group: GroupId, account_id: str, messages: Sequence[tuple[int, bytes]]
    ) -> list[bytes]:
        """Return the result of imap_summaries.read_summaries for an account."""
        shard = self._shards.get(group)
        if shard is None:
            return [b""] * len(messages)
        prefix = account_key_prefix(account_id)
        stored = await self._read(shard, partial(imap_summaries.read_summaries, prefix, messages))
        if stored and prefix in shard.runs and stored.count(b"") >= MISSING_SUMMARIES_MIN:
            shard.expedite(prefix)
        return stored or [b""] * len(messages)

    async def read_chunks(self, request: pb.ReadIndexChunksRequest) -> list[pb.AccountChunks]:
        """Return the results for the request of a follower."""
        shard, positions = self._shards.get(request.shard), request.accounts[: batches.ACCOUNTS_MAX]
        if shard is None or shard.replica is None or request.version != database.compute_version():
            return []
        # Only a leader lets others wait, so that two replicas never wait for each other.
        is_leading = shard.is_running and shard.replica.leadership.leading
        is_stalled = self._paused or self._is_low_on_space or shard.error or self._window.error
        queued = set()
        if is_leading and not is_stalled:
            queued = {each.prefix for each in positions if shard.is_queued(each.prefix)}
        results = await self._read(shard, partial(copying.read_chunks, positions, queued)) or []
        for position, result in zip(positions, results, strict=False):
            if self._on_demand and not result.row:
                result.is_queued = False  # This node may never index the account.
            if result.is_queued and position.prefix in shard.runs:
                shard.expedite(position.prefix)
        return results

    # ---- Following the node ----------------------------------------------------------------------

    def refresh(self) -> None:
        """Start to follow new and replaced replicas, and delete the index of removed ones."""
        self._needs_refresh = False
        if not self.enabled:
            return
        replicas = {each.group: each for each in self._replicas()}
        for group in self._shards.keys() - replicas.keys():
            removed = self._shards.pop(group)
            removed.stop_listening()
            removed.cancel_timers()
            # This reference cycle would keep the replica's view, and thus its rows on the disk.
            removed.stop_listening = lambda: None
            removed.file.delete()
        for group, replica in replicas.items():
            shard = self._shards.get(group) or self._add_shard(group)
            if shard.replica is not replica:
                shard.stop_listening()
                shard.replica, shard.source = replica, ""
                shard.stop_listening = replica.listen(
                    partial(self._on_applied, shard), background=True
                )
            if not replica.stopped and shard.source != (source := self._describe_source(replica)):
                shard.source, shard.needs_scan = source, True
                self._wakeup.set()

    def on_disk_space(self, free_bytes: int, reserve_bytes: int) -> None:
        """Stop, resume or shrink the index after a measurement of the free disk space."""
        was_low = self._is_low_on_space
        self._is_low_on_space = free_bytes < reserve_bytes * (
            RESUME_ABOVE if was_low else STOP_BELOW
        )
        if self._is_low_on_space and not was_low and self.enabled:
            log.warning("the search index stops growing, because the disk is nearly full")
        if was_low and not self._is_low_on_space:
            for shard in self._shards.values():
                shard.needs_scan |= shard.is_deferred
                shard.is_deferred = False
            self._wakeup.set()
        if free_bytes < reserve_bytes * DELETE_BELOW:
            sizes = [(shard.file.measure_bytes(), group) for group, shard in self._shards.items()]
            size_bytes, group = max(sizes, default=(0, 0))
            if size_bytes:
                log.warning("shard %d: the search index is deleted to free disk space", group)
                self._shards[group].file.delete()
                self._shards[group].is_deferred = True

    def _add_shard(self, group: GroupId) -> ShardIndex:
        file = ShardFile(self._directory, group, self._threads)
        self._shards[group] = ShardIndex(file, self._wakeup.set)
        return self._shards[group]

    def _describe_source(self, replica: Replica) -> str:
        return f"{replica.replica} {self._store.generation(replica.group)}"

    def _on_applied(self, shard: ShardIndex, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, (Put, Delete)) and keys.is_account_record(effect.key):
                prefix = effect.key[:-1]
                shard.note_change(prefix, effect)
                if len(self._active_accounts) < runs.ACTIVE_ACCOUNTS_MIN:
                    self._active_accounts.add(prefix)
        self._budget.note_activity()
        if not effects:  # A snapshot may have been installed, or the replica may have stopped.
            assert shard.replica is not None
            self._needs_refresh |= shard.replica.stopped or shard.source != self._describe_source(
                shard.replica
            )
            self._wakeup.set()
        elif self._active_accounts:
            self._start_collect_timer()

    def _start_collect_timer(self) -> None:
        if self._collect_timer is None:
            loop = asyncio.get_running_loop()
            self._collect_timer = loop.call_later(COLLECT_S, self._queue_changed)

    def _queue_changed(self) -> None:
        if self._collect_timer is None:
            return
        self._collect_timer.cancel()
        self._collect_timer = None
        self._uses_runs = len(self._active_accounts) >= runs.ACTIVE_ACCOUNTS_MIN and not self._fills
        self._active_accounts.clear()
        opened_before_s = time.monotonic() - runs.compute_age_limit_s(self._cold_after_ms())
        runs_max = process_budget.scale(runs.OPEN_RUNS_MAX) if self._uses_runs else 0
        for shard in self._shards.values():
            shard.queue_changed()
            shard.close_runs(opened_before_s, runs_max // len(self._shards))
        # No entry announces that the load has ended.
        if self._uses_runs or any(shard.runs for shard in self._shards.values()):
            self._start_collect_timer()
        self._wakeup.set()

    # ---- Working ---------------------------------------------------------------------------------

    async def _run_update(self, messages_max: int) -> int | None:
        """Do one task of the next shard, and return the messages added, or None without a task."""
        if self._needs_refresh:
            self.refresh()
        self._update_count += 1
        if await self._read_cold_bodies():
            return 0
        group = next((group for group, shard in self._shards.items() if shard.has_work), None)
        if group is None:
            self._extractor.clear()
            return None
        if self._wanted is not None and self._update_count % 2:
            wanted_group, prefix = self._wanted
            wanted = self._shards.get(wanted_group)
            if wanted is not None and wanted.has_work and prefix in wanted.pending:
                wanted.pending.move_to_end(prefix, last=False)
                group = wanted_group
        shard = self._shards[group] = self._shards.pop(group)
        shard.is_working = True
        try:
            return await self._work(shard, 0 if self._is_low_on_space else messages_max)
        except _InterruptedError:
            shard.needs_scan = True
        except asyncio.CancelledError:  # A cancelled `fill` leaves its work to the task.
            shard.needs_scan = True
            self._wakeup.set()
            raise
        except Exception as error:  # noqa: BLE001 - the node must continue without its index
            self._fail(shard, error)
        finally:
            shard.is_working, shard.updating = False, ()
        return 0

    async def _read_cold_bodies(self) -> bool:
        """Read the next window of cold bodies if that is due, and return whether it was."""
        window = self._window
        owner = self._shards.get(window.group)
        if owner is not None and owner.is_taking_turns:
            return False
        window.clear()
        if window.error or self._is_low_on_space:
            return False
        for group, shard in self._shards.items():
            if shard.waiting and shard.is_running and not (shard.error or shard.is_taking_turns):
                assert shard.replica is not None
                # Packs are filled in the order of the log, and so are the accounts.
                positions = min(shard.waiting.values())
                try:
                    await window.read(group, shard.replica.view, positions, paced=not self._fills)
                except Exception as error:  # noqa: BLE001 - the node must continue without its index
                    self._fail(shard, error)
                ready = [prefix for prefix, each in shard.waiting.items() if window.has(each)]
                for prefix in ready:
                    del shard.waiting[prefix]
                shard.queue(ready)
                shard.turns_before_read = len(shard.pending)
                return True
        return False

    async def _work(self, shard: ShardIndex, messages_max: int) -> int:
        replica = shard.replica
        assert replica is not None
        if self._is_low_on_space and not shard.file.exists:
            shard.pending.clear()
            shard.may_open_run.clear()
            shard.needs_scan, shard.is_deferred = False, True
        elif shard.needs_scan and not (shard.file.exists or _has_accounts(replica.view)):
            shard.needs_scan = False  # An empty shard needs no files.
            await asyncio.sleep(0)
        elif shard.needs_scan:
            shard.needs_scan = False
            prefixes = await self._run(
                shard, _open_and(shard.file, indexer.list_accounts, replica.view.pin())
            )
            for start in range(0, len(prefixes), _QUEUED_ACCOUNTS):
                shard.queue(prefixes[start : start + _QUEUED_ACCOUNTS])
                await asyncio.sleep(0)
        elif shard.file.has_deleted_text and (
            not shard.pending or time.monotonic() > shard.erased_s + ERASE_INTERVAL_S
        ):
            shard.erased_s = time.monotonic()
            self._extractor.clear()
            await self._run(shard, _open_and(shard.file, _erase_deleted_text))
        elif shard.pending:
            return await self._update_batch(shard, replica, messages_max)
        return 0

    async def _update_batch(self, shard: ShardIndex, replica: Replica, messages_max: int) -> int:
        is_wanted = self._wanted == (replica.group, next(iter(shard.pending)))
        view, origin = replica.view, shard.source  # The view keeps its generation's bodies on disk.
        open_bodies = partial(
            BodySource,
            self._store.body_reader(replica.group),
            self._window.get_bodies(replica.group),
        )
        shard.begin_batch(1 if is_wanted else batches.ACCOUNTS_MAX)
        await self._skip_accounts(shard, replica)
        prefixes = shard.updating
        if not prefixes:
            return 0
        may_be_cold = cold_rows.read_shard(view) is not None
        updates = [AccountUpdate(each, open_bodies(may_be_cold=may_be_cold)) for each in prefixes]
        if messages_max and not replica.stopped:
            updates = await self._add_copies(shard, replica, updates, may_wait=not is_wanted)
        if replica.stopped or replica.view is not view:
            raise _InterruptedError
        pinned = self._store.view(replica.group).pin(bulk=True)
        arguments = pinned, updates, origin, self._extractor, messages_max
        count = await self._run(shard, _open_and(shard.file, batches.update_accounts, *arguments))
        shard.end_batch(updates[:count], not messages_max and self._is_low_on_space)
        if not updates[0].has_more and self._wanted == (replica.group, prefixes[0]):
            self._wanted = None
        added = sum(each.added for each in updates)
        self._metrics.index_messages.inc(added)
        return added

    async def _skip_accounts(self, shard: ShardIndex, replica: Replica) -> None:
        """Remove the accounts from the batch that need no index, or that can wait for more mail."""
        if self._on_demand:
            listing = _open_and(shard.file, batches.list_unindexed, shard.updating)
            unindexed = await self._run(shard, listing)
            shard.skip(unindexed - shard.demanded)
        prefixes = shard.may_open_run.intersection(shard.updating)
        if self._uses_runs and prefixes and not replica.stopped:
            work = _open_and(shard.file, runs.plan_runs, replica.view.pin(), prefixes, shard.source)
            shard.open_runs(await self._run(shard, work))
            self._start_collect_timer()

    async def _add_copies(
        self, shard: ShardIndex, replica: Replica, updates: list[AccountUpdate], *, may_wait: bool
    ) -> list[AccountUpdate]:
        """Ask the leader for the new texts, and return the first updates, as far as it answered."""
        if self._leaders is None or (leader := self._leaders.find_leader(replica)) is None:
            return updates
        work = _open_and(shard.file, batches.list_positions, replica.view.pin(), updates)
        positions = await self._run(shard, work)
        copies = await self._leaders.request(leader, replica.group, positions) if positions else ()
        return batches.assign_copies(updates, positions, copies, may_wait and not self._fills)

    async def _run[Result](self, shard: ShardIndex, work: Generator[None, None, Result]) -> Result:
        """Run a generator on the writer thread in paced steps, and return its result."""
        writer, replica, deletions = self._threads.writer, shard.replica, shard.file.deletions
        finished: list[Result] = []
        try:
            while not finished:
                if shard.file.deletions != deletions or replica is None or replica.stopped:
                    raise _InterruptedError
                busy_step_s = self._throttle.sizer.scale * STEP_S
                cpu_s = await asyncio.wrap_future(
                    writer.submit(_run_step, work, finished, self._budget, busy_step_s)
                )
                add_cpu(cpu_s)
                if not self._fills:
                    await self._throttle.pace_cpu(cpu_s + STEP_OVERHEAD_S)
        finally:
            if not finished:  # Its pinned view would otherwise keep the store from closing.
                writer.submit(work.close)
        return finished[0]

    async def _read[Result](
        self, shard: ShardIndex, function: Callable[[IndexReader], Result]
    ) -> Result | None:
        deletions = shard.file.deletions
        try:
            return await shard.file.read(function)
        except Exception as error:  # noqa: BLE001 - the search continues without the index
            if database.is_transient(error):
                self._metrics.index_errors.inc()
                log.warning("cannot read the search index: %s", error)
            elif shard.file.deletions == deletions:
                self._fail(shard, error)
        return None

    def _fail(self, shard: ShardIndex, error: Exception) -> None:
        """Delete the index of a shard unless the store is at fault, and schedule a retry."""

        def retry() -> None:
            shard.error = ""
            self._wakeup.set()

        self._metrics.index_errors.inc()
        shard.clear_error()
        shard.error, shard.needs_scan = f"{type(error).__name__}: {error}", True
        log.warning(
            "shard %d: the search index failed (%s); indexing resumes in %d s",
            shard.replica.group if shard.replica else 0,
            shard.error,
            shard.retry_delay_s,
        )
        if database.is_damage(error):
            count_repair(self._directory.parent, RepairKind.INDEX)
        if not isinstance(error, EngineError):
            shard.file.delete()
        shard.retry_timer = asyncio.get_running_loop().call_later(shard.retry_delay_s, retry)
        shard.retry_delay_s = min(RETRY_MAX_S, 2 * shard.retry_delay_s)


def _open_and[Result](
    file: ShardFile, function: Callable[..., Generator[None, None, Result]], *arguments: Any
) -> Generator[None, None, Result]:
    """Open a file for writing at the first step, run a generator function on it, and commit."""
    db = file.open_writer()
    result = yield from function(db, *arguments)
    db.commit()  # The changes of abandoned work are committed by the scan that follows it.
    return result


def _erase_deleted_text(db: IndexWriter) -> Generator[None]:
    db.erase_deleted_text()
    yield


def _run_step[Result](
    work: Generator[None, None, Result],
    finished: list[Result],
    budget: BackgroundBudget,
    busy_step_s: float,
) -> float:
    """Advance a generator for one step, add its result to `finished`, and return the CPU time."""
    start_cpu_s, start_s = time.thread_time(), time.monotonic()
    try:
        next(work)
        while time.monotonic() - start_s < (busy_step_s if budget.is_busy() else IDLE_STEP_S):
            next(work)
    except StopIteration as stop:
        finished.append(stop.value)
    return time.thread_time() - start_cpu_s


def _has_accounts(view: View) -> bool:
    return next(view.scan(b"", keys.SHARD_ROWS), None) is not None


async def _count_messages(view: View) -> int:
    total, after = 0, ""
    while True:
        accounts, after = queries.list_accounts(view, after, _STATUS_ACCOUNTS)
        total += sum(record.used_messages + record.kept_messages for _, record in accounts)
        if not after:
            return total
        await asyncio.sleep(0)
