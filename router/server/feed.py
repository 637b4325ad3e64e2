"""Serves WatchFeed by merging one WatchFeedRange stream for each shard.

The cursor advances only when a page is added to a response, and a range is reopened from the cursor
only after all its earlier pages. A failure therefore neither repeats nor skips an event. The queue
of pages is short, so the backlog of a slow consumer stays in the shards.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import NamedTuple

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.feed_cursor import FeedCursor, compute_partition_slots
from mailraft.router.core.methods import get_method
from mailraft.v1 import common_pb2
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import errors, feed
from mailraft.wire.server import access

START_TIMEOUT_S = 10.0
# An election is shorter than this, and is not reported as a delay.
DELAYED_AFTER_S = 3.0
# This suits nodes before 1.0.0. From feature level 8 on, the dispatcher has a shorter limit.
SILENCE_TIMEOUT_S = 10.0
CHECK_INTERVAL_S = 0.5
REOPEN_PAUSE_S = 0.2
QUEUED_PAGES_MAX = 16
# No further page is added to a response of this size.
RESPONSE_BYTES = 256 * 1024
_TEMPORARY_ERRORS = (
    TimeoutError,
    errors.UnavailableError,
    errors.OverloadedError,
    errors.DeadlineExceededError,
    errors.FeatureNotEnabledError,  # The node has yet to learn that the upgrade is finalized.
)


async def watch_feed(
    dispatcher: Dispatcher, request: pb.WatchFeedRequest
) -> AsyncGenerator[pb.WatchFeedResponse]:
    """Yield the responses of WatchFeed for the current caller."""
    event_filter = feed.EventFilter(request.filter, access.get_scope())
    await dispatcher.nodes.require_feature_level(event_filter.required_level)
    topology = dispatcher.table.topology
    digest = event_filter.compute_digest()
    slots = compute_partition_slots(request.partition, request.partition_count)
    cursor = FeedCursor.parse(request.cursor, topology.cluster_id, digest, slots)
    if len(cursor.positions) > len(topology.map.slots):
        await dispatcher.nodes.refresh()
        # Each range costs a stream, so the cluster map must bound their number, not the caller.
        if len(cursor.positions) > len(dispatcher.table.topology.map.slots):
            raise errors.NoLeaderError("the cursor has more shards than this server's cluster map")
    merger = _FeedMerger(dispatcher, request.filter, cursor)
    try:
        yield await merger.start()
        while True:
            yield await merger.read_response()
    finally:
        merger.close()


class _RangeUpdate(NamedTuple):
    """A page of a range, its permanent error, or None if its stream must be reopened."""

    slots: range
    outcome: pb.WatchFeedRangeResponse | Exception | None


class _FeedMerger:
    """The streams and the cursor of one WatchFeed call."""

    def __init__(
        self, dispatcher: Dispatcher, event_filter: pb.FeedFilter, cursor: FeedCursor
    ) -> None:
        self._dispatcher = dispatcher
        self._filter = event_filter
        self._cursor = cursor
        self._updates: asyncio.Queue[_RangeUpdate] = asyncio.Queue(QUEUED_PAGES_MAX)
        self._tasks: set[asyncio.Task[None]] = set()
        self._started = asyncio.Event()
        self._interrupted_s: dict[range, float] = {}  # Since when each range has had no stream.
        self._was_delayed = False

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def start(self) -> pb.WatchFeedResponse:
        """Open the streams, and return the first response once the shards have accepted them."""
        positions = self._cursor.positions
        end_s = time.monotonic() + START_TIMEOUT_S
        for slots in list(positions):
            self._open(slots)
        response = pb.WatchFeedResponse()
        # A resumed feed can start without a shard, but a new one lacks that shard's position.
        while self._interrupted_s and not (self._is_delayed() and all(positions.values())):
            if time.monotonic() >= end_s:
                slot = next(iter(self._interrupted_s)).start
                shard = self._dispatcher.table.topology.find_shard_by_slot(slot)
                raise errors.NoLeaderError(
                    f"the feed cannot start while shard {shard} is unavailable"
                )
            await self._receive(response)
        self._started.set()
        return self._complete(response)

    async def read_response(self) -> pb.WatchFeedResponse:
        """Wait for events, for a change of `delayed`, or for the time of a heartbeat."""
        end_s = time.monotonic() + feed.HEARTBEAT_S
        response = pb.WatchFeedResponse()
        while True:
            await self._receive(response)
            if (
                response.events
                or response.account_deletions
                or self._is_delayed() != self._was_delayed
                or time.monotonic() >= end_s
            ):
                return self._complete(response)

    def _complete(self, response: pb.WatchFeedResponse) -> pb.WatchFeedResponse:
        self._was_delayed = self._is_delayed()
        response.delayed = self._was_delayed
        response.cursor = self._cursor.encode()
        return response

    def _is_delayed(self) -> bool:
        cutoff_s = time.monotonic() - DELAYED_AFTER_S
        return any(each <= cutoff_s for each in self._interrupted_s.values())

    async def _receive(self, response: pb.WatchFeedResponse) -> None:
        """Wait briefly for updates, and apply those that fit in the response."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_INTERVAL_S):
                self._apply(await self._updates.get(), response)
        while not self._updates.empty() and response.ByteSize() < RESPONSE_BYTES:
            self._apply(self._updates.get_nowait(), response)

    def _apply(self, update: _RangeUpdate, response: pb.WatchFeedResponse) -> None:
        slots, outcome = update
        if isinstance(outcome, Exception):
            raise outcome
        if outcome is None:
            self._open(slots)
            return
        self._interrupted_s.pop(slots, None)
        self._cursor.positions[slots] = outcome.position
        response.events.extend(outcome.events)
        response.account_deletions.extend(outcome.account_deletions)

    def _open(self, slots: range) -> None:
        topology = self._dispatcher.table.topology
        since_s = self._interrupted_s.pop(slots, time.monotonic())
        for part in self._cursor.divide(slots, topology):
            self._interrupted_s[part] = since_s
            request = pb.WatchFeedRangeRequest(
                shard=topology.find_shard_by_slot(part.start),
                read_options=common_pb2.ReadOptions(
                    consistency=common_pb2.CONSISTENCY_LINEARIZABLE
                ),
                first_slot=part.start,
                last_slot=part.stop - 1,
                position=self._cursor.positions[part],
                filter=self._filter,
            )
            task = asyncio.create_task(self._follow(part, request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _follow(self, slots: range, request: pb.WatchFeedRangeRequest) -> None:
        """Queue the pages of one stream, and then the way in which it has ended."""
        try:
            with suppress(*_TEMPORARY_ERRORS):
                try:
                    await self._queue_pages(slots, request)
                except errors.ReplicaLaggingError:
                    # The replica has already been stale or silent for longer than an election.
                    self._interrupted_s[slots] = time.monotonic() - DELAYED_AFTER_S
            await asyncio.gather(
                asyncio.sleep(REOPEN_PAUSE_S), self._dispatcher.nodes.refresh(REOPEN_PAUSE_S)
            )
        except Exception as error:  # noqa: BLE001 - the task of the call raises it
            await self._updates.put(_RangeUpdate(slots, error))
        else:
            await self._updates.put(_RangeUpdate(slots, None))

    async def _queue_pages(self, slots: range, request: pb.WatchFeedRangeRequest) -> None:
        async with aclosing(self._dispatcher.stream(get_method(request), request)) as pages:
            # The dispatcher limits the wait for the first page, which has no events.
            page = await anext(pages, None)
            while isinstance(page, pb.WatchFeedRangeResponse):
                await self._updates.put(_RangeUpdate(slots, page))
                await self._started.wait()
                async with asyncio.timeout(SILENCE_TIMEOUT_S):
                    page = await anext(pages, None)
