"""Keeps a recent file of the message table of every large account, in the background.

Each replica does this for itself, so the first query is fast after a restart and after a failover.
The accounts are found by a slow scan, which costs deliveries nothing.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import numpy as np

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.throttle import Throttle
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.query_index import cache
from mailraft.node.query_index.account_index import AccountIndex
from mailraft.node.query_index.eraser import TableEraser
from mailraft.node.query_index.sort_keys import SortField
from mailraft.node.query_index.steps import Steps, run_in_thread
from mailraft.node.query_index.table_files import TableFiles, TableHeader
from mailraft.node.replica.shard import Replica
from mailraft.node.search_index.history import PinnedAccount
from mailraft.wire import errors

log = logging.getLogger(__name__)

TABLES_DIRECTORY = "query-index"
ROUND_INTERVAL_S, RETRY_S = 15.0, 300.0
ACCOUNTS_PER_S = (
    2_000  # The rate of the scan for large accounts, which repeats on an idle node too.
)
SLICE_S = 0.003
# A file is replaced when it lacks this many messages or changes, or any change and is this old.
# Reading those after a restart takes about as long as sorting a million saved rows.
BEHIND_MAX = 5_000
AGE_MAX_S = 86_400.0
RESCAN_S = 3_600.0  # The files of an idle shard grow old too, and may describe deleted mail.
# Every file has these keys. It also has any others that are in memory when it is written.
SAVED_FIELDS = (SortField("subject"), SortField("from"))
_SCANNED_ACCOUNTS = 100


class TableSaver:
    """Writes and deletes a node's table files. No file is kept while `is_disk_full` holds."""

    def __init__(
        self,
        indexes: cache.QueryCache,
        files: TableFiles,
        replicas: Callable[[], Iterable[Replica]],
        is_disk_full: Callable[[], bool],
        throttle: Throttle,
    ) -> None:
        self.eraser = TableEraser(indexes, files, replicas, throttle)
        self._throttle = throttle
        self._cache, self._files = indexes, files
        self._replicas, self._is_disk_full = replicas, is_disk_full
        # The applied index at which each shard was last scanned, and its large accounts.
        self._scanned: dict[GroupId, tuple[int, list[bytes]]] = {}
        self._rescanned_s = time.monotonic()

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "query index",
            self._run_unless_overloaded,
            interval_s=ROUND_INTERVAL_S,
            on_failure=OnFailure.RETRY,
            retry_s=RETRY_S,
        )

    async def _run_unless_overloaded(self) -> None:
        with suppress(errors.OverloadedError):  # Queries have priority in the cache.
            await self.run_round()

    async def run_round(self) -> None:
        """Save the outdated tables of the shards that have changed, and delete obsolete files."""
        if time.monotonic() - self._rescanned_s >= RESCAN_S:
            self._rescanned_s = time.monotonic()
            self._scanned = {}
        scanned = {}
        for replica in [] if self._is_disk_full() else list(self._replicas()):
            applied_index, prefixes = self._scanned.get(replica.group, (0, []))
            if applied_index != replica.applied_index:
                applied_index = replica.applied_index
                prefixes = await _find_large_accounts(replica, self._throttle)
                for prefix in prefixes:
                    await self._save_if_due(replica, prefix)
            scanned[replica.group] = applied_index, prefixes
        if scanned != self._scanned or not scanned:
            kept = [prefix for _, prefixes in scanned.values() for prefix in prefixes]
            async with self.eraser.lock_files():
                await run_in_thread(partial(self._files.delete_others, kept))
        self._scanned = scanned

    async def _save_if_due(self, replica: Replica, prefix: bytes) -> None:
        header, saved_s = await run_in_thread(partial(self._files.read_header, prefix))
        saved = header.progress
        account = (
            None if replica.stopped else self._cache.read_account(replica, replica.view, prefix)
        )
        if account is None or self._is_disk_full():
            return
        record = account.record
        behind = max(record.modseq - saved.modseq, record.next_message - saved.scanned_end)
        allowed = BEHIND_MAX if abs(time.time() - saved_s) < AGE_MAX_S else 1
        if header.has_text and account.continues(saved) and behind < allowed:
            await asyncio.sleep(SLICE_S)
            return
        was_cached = prefix in self._cache
        with self._cache.use(prefix, 0) as index:
            busy_s = await self._update_and_save(replica, prefix, index)
            while busy_s is not None:
                # The index is not locked during the pause, so a query can continue at full speed.
                await self._throttle.pace_cpu(busy_s)
                await asyncio.sleep(0)
                busy_s = await self._update_and_save(replica, prefix, index)
        if not (was_cached or index.lists):
            self._cache.discard(prefix)

    async def _update_and_save(
        self, replica: Replica, prefix: bytes, index: AccountIndex
    ) -> float | None:
        """Do one update and return its CPU time, or save the finished table and return None."""
        async with self._cache.lock(index):
            if replica.stopped:
                return None
            account = self._cache.read_account(replica, replica.view.pin(), prefix)
            if account is None:
                return None
            busy_s = until_s = 0.0
            work = self._update(index, account, lambda: time.monotonic() > until_s)
            try:
                while True:
                    start_cpu_s, until_s = time.thread_time(), time.monotonic() + SLICE_S
                    awaited = next(work)
                    busy_s += time.thread_time() - start_cpu_s
                    await (awaited or asyncio.sleep(0))
            except StopIteration as finished:
                if not finished.value:
                    return busy_s
            finally:  # A pinned view would keep the store from closing.
                work.close()
                del account
            header = TableHeader(index.progress, replica.group, prefix)
            table = await run_in_thread(index.table.copy_without_expunged)
        # The index is unlocked first, so that no query waits for the eraser or the disk.
        async with self.eraser.lock_files(prefix):
            await run_in_thread(partial(self._files.save, header, table))
        return None

    def _update(
        self, index: AccountIndex, account: PinnedAccount, should_pause: Callable[[], bool]
    ) -> Steps[bool]:
        """Read the next rows or sort keys, and return whether the table is complete."""
        if not (yield from self._cache.update(index, account, should_pause)):
            return False
        rows = np.arange(len(index.table))
        return (yield from index.complete_keys(account, SAVED_FIELDS, rows, should_pause))


async def _find_large_accounts(replica: Replica, throttle: Throttle) -> list[bytes]:
    prefixes, after = [], ""
    while not replica.stopped:
        accounts, after = queries.list_accounts(replica.view, after, _SCANNED_ACCOUNTS)
        prefixes += [
            account_key_prefix(name)
            for name, record in accounts
            if record.used_messages >= cache.LARGE_ACCOUNT_MESSAGES
        ]
        # A page with few accounts has read tombstones instead, unless it is the last one.
        await throttle.pace(0, _SCANNED_ACCOUNTS if after else len(accounts), ACCOUNTS_PER_S)
        if not after:
            break
    return prefixes
