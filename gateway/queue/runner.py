"""Finds the due entries of one kind, and runs a bounded number of attempts at a time.

The gateway that commits an entry starts on it at once. Polls find all other entries. They look
ahead and set timers, so that an entry is attempted when it is due, and not at the following poll.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import aclosing, suppress
from typing import Final

from mailraft.accounts.addresses.restore_gate import RestoreGate, RestoreInProgressError
from mailraft.accounts.domains.cache import as_one_request
from mailraft.accounts.queue.entries import PREFIX, EntryRef, NewEntry, list_shards, now_ms
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.process_tasks import start_task
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.queue.attempt import (
    EntryProcessor,
    LargeEntryLimitError,
    NotDueError,
    Outcome,
)
from mailraft.gateway.queue.attempt_limit import AttemptLimit
from mailraft.gateway.queue.backlog import EntryBacklog
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.v1.document_pb2 import DueDocument
from mailraft.wire.caches import BudgetedLruCache
from mailraft.wire.memory import KIB, MIB

log = logging.getLogger(__name__)

PAGE_SIZE: Final = 256
# A poll must see past the full queue of one account, or that account would delay all others.
LISTED_PER_SHARD_MAX: Final = 30_000
LISTED_PER_S_MAX: Final = 500.0  # A long backlog is listed less often.
TIMERS_MAX: Final = 10_000
NEW_ENTRIES_MAX_BYTES: Final = 8 * MIB  # The documents of further waiting entries are read again.
NEW_ENTRY_MAX_BYTES: Final = 64 * KIB
NEW_ENTRY_OVERHEAD_BYTES: Final = 4 * KIB  # This is an estimate for the objects of one entry.
LOOKAHEAD_INTERVALS: Final = 2
POLL_DEADLINE_S: Final = 3.0
SHARDS_PER_STEP: Final = 8
POLLS_PER_S_MAX: Final = 20.0  # An idle gateway polls a cluster with many shards less often.


def _estimate_memory(new_entry: NewEntry) -> int:
    return NEW_ENTRY_OVERHEAD_BYTES + new_entry.measure_bytes()


class QueueRunner:
    """Polls for the entries of one kind, and starts their attempts."""

    def __init__(
        self,
        client: AsyncClient,
        kind: str,
        processor: EntryProcessor,
        policy: QueuePolicy,
        metrics: GatewayMetrics,
        gate: RestoreGate | None = None,
    ) -> None:
        self._gate = gate
        self._client, self._kind, self._processor, self._policy = client, kind, processor, policy
        self._waiting = EntryBacklog()
        self._limit = AttemptLimit(policy)
        self._has_more = False  # Whether due entries were left in the store since the last poll.
        self._timers: dict[EntryRef, asyncio.TimerHandle] = {}
        self._interval_s = policy.poll_interval_s
        self._known: set[EntryRef] = set()  # These entries are waiting or being processed.
        self._new_entries: BudgetedLruCache[EntryRef, NewEntry] = BudgetedLruCache(
            "new_queue_entries", NEW_ENTRIES_MAX_BYTES, 1, count_entries=_estimate_memory
        )
        self._tasks: list[asyncio.Task[None]] = []
        self._attempts: set[asyncio.Task[float]] = set()
        self._attempt_count = 0
        self._is_poll_failing = self._is_poll_denied = False
        self._poll_failed = metrics.queue_poll_failed.labels(kind)
        # An alert must see the first increase.
        metrics.queue_access_failures.labels(kind)
        metrics.queue_attempts.labels(kind, "failed")

    def start(self) -> None:
        """Start the poller and the worker."""
        worker = BackgroundTask(
            f"{self._kind} queue worker", self._work, interval_s=0, on_failure=OnFailure.RETRY
        )
        poller = BackgroundTask(
            f"{self._kind} queue poll",
            self._run_poll,
            interval_s=lambda: self._interval_s * random.uniform(0.75, 1.25),
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=self._policy.poll_interval_s,
        )
        self._tasks = [start_task(worker), start_task(poller)]

    async def stop(self, grace_s: float) -> None:
        """Start no further attempts, and cancel those that do not end within `grace_s` seconds."""
        for task in self._tasks:
            task.cancel()
        if attempts := set(self._attempts):
            await asyncio.wait(attempts, timeout=grace_s)
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*self._tasks, *attempts, return_exceptions=True)
        for timer in self._timers.values():
            timer.cancel()

    def offer(self, ref: EntryRef, due_ms: int = 0, new_entry: NewEntry | None = None) -> None:
        """Process an entry from `due_ms` on, or leave it to a poll if too many are waiting."""
        if timer := self._timers.pop(ref, None):
            timer.cancel()
        delay_s = (due_ms - now_ms()) / 1000
        if delay_s > 0:
            if due_ms <= self._compute_horizon_ms() and len(self._timers) < TIMERS_MAX:
                self._timers[ref] = asyncio.get_running_loop().call_later(delay_s, self.offer, ref)
        elif ref not in self._known:
            if self._waiting.put(ref):
                self._known.add(ref)
                if new_entry is not None:
                    self._remember(ref, new_entry)
            else:
                self._has_more = True

    def _remember(self, ref: EntryRef, new_entry: NewEntry) -> None:
        # An eviction would remove the entry that is needed next.
        free_bytes = self._new_entries.maxsize - self._new_entries.currsize
        if _estimate_memory(new_entry) <= min(free_bytes, NEW_ENTRY_MAX_BYTES):
            self._new_entries[ref] = new_entry

    def _compute_horizon_ms(self) -> int:
        """Return the due time beyond which a later poll finds an entry early enough."""
        return now_ms() + round(LOOKAHEAD_INTERVALS * self._interval_s * 1000)

    async def _work(self) -> None:
        """Wait for an entry, and start as many attempts as the limit allows."""
        await self._limit.wait()
        ref = await self._waiting.get()
        await self._limit.wait()  # The limit may have fallen meanwhile.
        self._start_attempt(ref)
        while not self._limit.is_reached and not self._waiting.drained.is_set():
            self._start_attempt(await self._waiting.get())

    def _start_attempt(self, ref: EntryRef) -> None:
        # An attempt that is interrupted may be repeated, so it outlasts the worker in a shutdown.
        attempt = asyncio.create_task(self._attempt(ref))
        self._limit.acquire()
        self._attempts.add(attempt)
        attempt.add_done_callback(self._end_attempt)

    def _end_attempt(self, attempt: asyncio.Task[float]) -> None:
        self._attempts.discard(attempt)
        if not attempt.cancelled() and (pause_s := attempt.result()):
            asyncio.get_running_loop().call_later(pause_s, self._limit.release)
        else:
            self._limit.release()

    async def _attempt(self, ref: EntryRef) -> float:
        """Process one entry, and return for how long it still counts against the limit."""
        new_entry = self._new_entries.pop(ref, None)
        try:
            await self._check_restore(ref)
            outcome = await self._processor.process(ref, new_entry)
        except RestoreInProgressError:
            return 0.0  # The entry is unchanged, so each poll offers it again.
        except NotDueError as error:
            # The entry still counts as being processed until this method has returned.
            asyncio.get_running_loop().call_soon(self.offer, ref, error.due_ms)
            return 0.0
        except LargeEntryLimitError:
            # Below the lowest limit, there is always capacity for a large entry.
            self._limit.reset()
            asyncio.get_running_loop().call_soon(self.offer, ref)
            return 0.0
        except errors.MailraftError as error:
            self._limit.reset()
            log.warning("%s: the entry stays queued after a store error: %s", ref.entry_id, error)
            return 0.0
        except Exception:
            self._limit.reset()
            log.exception("%s: the entry stays queued after an internal error", ref.entry_id)
            return self._policy.service_down_pause_s
        finally:
            self._known.discard(ref)
        if outcome is None:
            return 0.0
        self._attempt_count += 1
        self._adapt_limit(outcome)
        if outcome.status == "continued":
            self.offer(ref)
        return self._policy.service_down_pause_s if outcome.is_service_down else 0.0

    def _adapt_limit(self, outcome: Outcome) -> None:
        if outcome.is_service_down:
            self._limit.reset()
        elif outcome.allows_more and not self._waiting.drained.is_set():
            self._limit.increase()
        else:
            self._limit.decrease()

    async def _check_restore(self, ref: EntryRef) -> None:
        """Raise RestoreInProgressError during a restore, which may have brought the entry."""
        if self._gate is not None:
            with as_one_request():
                await self._gate.check(as_of_request=True)
                await self._gate.confirm(ref.account_id, as_of_request=True)

    async def _run_poll(self) -> bool:
        """Poll all shards, and return whether the next poll must follow at once."""
        attempt_count = self._attempt_count
        self._has_more = False
        listed = 0
        try:
            shards = await list_shards(self._client)
            self._interval_s = max(self._policy.poll_interval_s, len(shards) / POLLS_PER_S_MAX)
            listed = await self._poll(shards)
        except errors.MailraftError as error:
            self._report_poll(error)
        with suppress(TimeoutError):
            async with asyncio.timeout(listed / LISTED_PER_S_MAX):
                await self._waiting.drained.wait()
        # Without the last condition, entries that cannot be claimed would cause a busy loop.
        is_idle = self._waiting.drained.is_set()
        return self._has_more and is_idle and self._attempt_count > attempt_count

    async def _poll(self, shards: list[int]) -> int:
        """Offer the entries that are due soon, and return how many were listed."""
        listed = 0
        failure = None
        if len(shards) > SHARDS_PER_STEP:
            shards = await self._client.find_due_shards(
                shards,
                [PREFIX + self._kind],
                due_by_time_ms=self._compute_horizon_ms(),
                deadline_s=POLL_DEADLINE_S,
            )
        random.shuffle(shards)
        for start in range(0, len(shards), SHARDS_PER_STEP):
            polls = map(self._poll_shard, shards[start : start + SHARDS_PER_STEP])
            for result in await asyncio.gather(*polls):
                if isinstance(result, errors.MailraftError):
                    failure = result
                else:
                    listed += result
        self._report_poll(failure)
        return listed

    async def _poll_shard(self, shard: int) -> int | errors.MailraftError:
        # Any replica may answer, because the claim verifies what the listing has found.
        listing = self._client.list_due_documents(
            shard,
            [PREFIX + self._kind],
            due_by_time_ms=self._compute_horizon_ms(),
            page_size=PAGE_SIZE,
            consistency=Consistency.LOCAL,
            deadline_s=POLL_DEADLINE_S,
        )
        listed = 0
        page: list[DueDocument] = []
        try:
            async with aclosing(listing):
                async for due in listing:
                    listed += 1
                    page.append(due)
                    if len(page) == PAGE_SIZE:
                        self._offer_page(page)
                        page.clear()
                    if listed == LISTED_PER_SHARD_MAX:
                        self._has_more = True
                        break
        except errors.MailraftError as error:
            return error
        self._offer_page(page)
        return listed

    def _offer_page(self, page: list[DueDocument]) -> None:
        random.shuffle(page)  # Otherwise all gateways would compete for the same entry.
        for due in page:
            self.offer(EntryRef.from_due_document(due), due.document.due_time_ms)

    def _report_poll(self, failure: errors.MailraftError | None) -> None:
        if isinstance(failure, errors.AccountNotAllowedError) and not self._is_poll_denied:
            # Unlike an outage, this does not end by itself.
            self._is_poll_denied = True
            log.error(
                "this gateway cannot poll the %s queue, because its certificate is restricted to "
                "some accounts; deferred entries are retried only if another gateway has an "
                "unrestricted certificate",
                self._kind,
            )
        elif failure is not None and not self._is_poll_failing:
            log.warning("cannot poll the %s queue: %s", self._kind, failure)
        elif failure is None and self._is_poll_failing:
            log.info("the %s queue can be polled again", self._kind)
            self._is_poll_denied = False
        self._is_poll_failing = failure is not None
        self._poll_failed.set(self._is_poll_failing)
