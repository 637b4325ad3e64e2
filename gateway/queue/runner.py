"""Finds the due entries of one kind, and runs a bounded number of attempts at a time."""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import aclosing, suppress
from typing import Final

from mailraft.accounts.queue.entries import PREFIX, EntryRef, list_shards, now_ms
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.gateway.queue.handler import QueuePolicy

log = logging.getLogger(__name__)

WAITING_MAX: Final = 1_024  # Further entries stay in the store until a poll finds them.
PAGE_SIZE: Final = 64  # A poll takes this many entries per shard, so that no shard is starved.
POLL_DEADLINE_S: Final = 3.0
SHARDS_PER_STEP: Final = 8
POLLS_PER_S_MAX: Final = 20.0  # An idle gateway polls a cluster with many shards less often.


class QueueRunner:
    """The poller and the workers for one kind of entry."""

    def __init__(
        self,
        client: AsyncClient,
        kind: str,
        processor: EntryProcessor,
        policy: QueuePolicy,
        metrics: GatewayMetrics,
    ) -> None:
        self._client, self._kind, self._processor, self._policy = client, kind, processor, policy
        self._waiting: asyncio.Queue[EntryRef] = asyncio.Queue(WAITING_MAX)
        self._known: set[EntryRef] = set()  # These entries are waiting or being processed.
        self._tasks: list[asyncio.Task[None]] = []
        self._attempts: set[asyncio.Task[float]] = set()
        self._attempt_count = 0
        self._is_poll_failing = self._is_poll_denied = False
        self._poll_failed = metrics.queue_poll_failed.labels(kind)
        metrics.queue_access_failures.labels(kind)  # An alert must see the first increase.

    def start(self) -> None:
        """Start the poller and the workers."""
        self._tasks = [asyncio.create_task(self._work()) for _ in range(self._policy.concurrency)]
        self._tasks.append(asyncio.create_task(self._poll_forever()))

    async def stop(self, grace_s: float) -> None:
        """Start no further attempts, and cancel those that do not end within `grace_s` seconds."""
        for task in self._tasks:
            task.cancel()
        if attempts := set(self._attempts):
            await asyncio.wait(attempts, timeout=grace_s)
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*self._tasks, *attempts, return_exceptions=True)

    def offer(self, ref: EntryRef) -> None:
        """Process an entry soon, unless too many are waiting."""
        if ref not in self._known:
            with suppress(asyncio.QueueFull):
                self._waiting.put_nowait(ref)
                self._known.add(ref)

    async def _work(self) -> None:
        while True:
            attempt = asyncio.create_task(self._attempt(await self._waiting.get()))
            self._attempts.add(attempt)
            attempt.add_done_callback(self._attempts.discard)
            # An attempt that is interrupted may be repeated, so a shutdown lets it finish.
            await asyncio.sleep(await asyncio.shield(attempt))

    async def _attempt(self, ref: EntryRef) -> float:
        """Process one entry, and return how long the worker has to pause."""
        try:
            outcome = await self._processor.process(ref)
        except errors.MailraftError as error:
            log.warning("%s: the entry stays queued after a store error: %s", ref.entry_id, error)
            return 0.0
        except Exception:
            log.exception("%s: the entry stays queued after an internal error", ref.entry_id)
            return self._policy.service_down_pause_s
        finally:
            self._known.discard(ref)
        if outcome is None:
            return 0.0
        self._attempt_count += 1
        if outcome.status == "continued":
            self.offer(ref)
        return self._policy.service_down_pause_s if outcome.is_service_down else 0.0

    async def _poll_forever(self) -> None:
        while True:
            interval_s, attempt_count = self._policy.poll_interval_s, self._attempt_count
            try:
                shards = await list_shards(self._client)
                interval_s = max(interval_s, len(shards) / POLLS_PER_S_MAX)
                # Without the second condition, entries that cannot be claimed would be polled in a
                # tight loop.
                if await self._poll(shards) and self._attempt_count > attempt_count:
                    continue
            except errors.MailraftError as error:
                self._report_poll(error)
            except Exception:
                log.exception("cannot poll the %s queue", self._kind)
            await asyncio.sleep(interval_s * random.uniform(0.75, 1.25))

    async def _poll(self, shards: list[int]) -> bool:
        """Pass due entries to the workers, and return whether a shard has more of them."""
        has_more, failure = False, None
        random.shuffle(shards)
        for start in range(0, len(shards), SHARDS_PER_STEP):
            reads = map(self._read_page, shards[start : start + SHARDS_PER_STEP])
            for page in await asyncio.gather(*reads):
                if isinstance(page, errors.MailraftError):
                    failure = page
                    continue
                has_more |= len(page) == PAGE_SIZE
                random.shuffle(page)  # Otherwise all gateways would compete for the same entry.
                for ref in page:
                    await self._wait_for_backlog(PAGE_SIZE)
                    self.offer(ref)
        self._report_poll(failure)
        if has_more:
            await self._wait_for_backlog(1)
        return has_more

    async def _wait_for_backlog(self, below: int) -> None:
        """Wait until fewer entries are waiting, but so briefly that new mail starves no retry."""
        for _ in range(20):
            if self._waiting.qsize() < below:
                return
            await asyncio.sleep(0.05)

    async def _read_page(self, shard: int) -> list[EntryRef] | errors.MailraftError:
        # Any replica may answer, because the claim verifies what the listing has found.
        listing = self._client.list_due_documents(
            shard,
            [PREFIX + self._kind],
            due_by_time_ms=now_ms(),
            page_size=PAGE_SIZE,
            consistency=Consistency.LOCAL,
            deadline_s=POLL_DEADLINE_S,
        )
        page: list[EntryRef] = []
        try:
            async with aclosing(listing):
                async for due in listing:
                    page.append(EntryRef.from_due_document(due))
                    if len(page) == PAGE_SIZE:
                        break
        except errors.MailraftError as error:
            return error
        return page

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
