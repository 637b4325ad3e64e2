"""Batch queues, which combine the requests of many callers to one node into few gRPC calls.

A gRPC call has a high fixed cost in a Python server, whatever it carries. An idle queue sends
immediately, together with all items submitted in the same event loop iteration. While its calls are
in flight, new items accumulate into the next batch. Batches therefore grow with the load, and no
item waits for a timer. Callers receive their responses before the next call starts, so their
follow-up requests can join that call.
"""

from __future__ import annotations

import asyncio
import copy
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from google.protobuf.message import Message

from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core.attempts import Destination
from mailraft.router.core.destinations import classify_timeout
from mailraft.router.core.failures import AttemptTimeoutError
from mailraft.router.core.methods import METHODS, ApiMethod
from mailraft.router.core.table import Endpoint
from mailraft.v1 import batch_pb2, common_pb2, delivery_pb2
from mailraft.wire import errors, limits, tracing

# Items can share a batch if they have the same key. For small calls, the key encodes the read
# consistency or write acknowledgement level, because a batch is as slow as its slowest item. For
# deliveries, the key is the serialized WriteOptions.
BatchKey = int | bytes

# With two calls in flight, the next batch is in transit while the server works on the first.
CALLS_IN_FLIGHT_MAX = 2
BATCH_ITEMS_MAX = limits.DELIVERIES_PER_CALL_MAX
BATCH_BYTES_MAX = 1024 * 1024
# Larger deliveries have a queue of their own, so that the others do not wait behind them.
LARGE_ITEM_BYTES = 128 * 1024
# A node limits the recipients and the target mailboxes of one DeliverMessages call. One unit stands
# for one recipient or for TARGETS_PER_UNIT target mailboxes.
BATCH_UNITS_MAX = limits.RECIPIENTS_PER_CALL_MAX
TARGETS_PER_UNIT = limits.TARGETS_PER_CALL_MAX // BATCH_UNITS_MAX
# A delivery to one recipient is charged for the maximum number of target mailboxes, which avoids
# counting them. Nearly all deliveries have one recipient, and a full batch of them is still within
# the limit.
SINGLE_RECIPIENT_UNITS = limits.TARGETS_PER_MESSAGE_MAX // TARGETS_PER_UNIT
# When a queue reaches either of these limits, new items are rejected with OVERLOADED.
WAITING_ITEMS_MAX = 8_192
WAITING_BYTES_MAX = 64 * 1024 * 1024
# A call that has run this long no longer blocks the next batch. The first value applies to calls
# that may wait for replicas, and the second to all other calls.
REPLICA_WAIT_BLOCKING_MAX_S, BLOCKING_MAX_S = 0.2, 1.0
# This delay lets the gRPC call's own deadline expire first, because its error is more specific.
DEADLINE_GRACE_S = 0.05
# With these errors a node rejects a whole batch, before executing any of it, because of one item.
SINGLE_ITEM_REJECTIONS = (errors.InvalidArgumentError, errors.LimitReachedError)
# Idle queues are dropped when there are this many queues. They are cheap to create again.
QUEUES_KEPT = 512

_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
_EXECUTE = METHODS["/mailraft.v1.BatchService/Execute"]


@dataclass(slots=True, eq=False)
class QueuedItem[Item, Result]:
    """An item in a batch queue, together with the future that receives its result."""

    item: Item
    size_bytes: int
    units: int
    deadline_s: float
    future: asyncio.Future[Result]
    sent: bool = False


@dataclass(slots=True)
class BatchCounts:
    """Counters of batched calls and their items, for metrics and tests."""

    calls: int = 0
    items: int = 0
    largest: int = 0
    rejected: int = 0


@dataclass(slots=True)
class BatchQueue[Item, Result]:
    """A queue that collects items for one node and sends them in batches.

    `send` receives the items of a batch and a deadline, and returns the results in the order of the
    items. If it raises an error, every item of the batch gets that error. The exception is an error
    that a single item may have caused (SINGLE_ITEM_REJECTIONS): the batch is then split in halves
    and sent again until that item is isolated.

    While a call is in flight, a second call starts only when it would carry at least as many items.
    Smaller batches would multiply the cost per item, yet a few callers never wait for each other.

    The deadline of a batch is normally the latest deadline of its items. If `waits_for_replicas` is
    set, the node may respond only at the deadline, so the earliest deadline is used instead,
    ignoring items that have less than half as much time left as the latest one.
    """

    send: Callable[[Sequence[Item], float], Awaitable[Sequence[Result]]]
    items_max: int = BATCH_ITEMS_MAX
    bytes_max: int = BATCH_BYTES_MAX
    calls_max: int = CALLS_IN_FLIGHT_MAX
    waits_for_replicas: bool = False
    counts: BatchCounts = field(default_factory=BatchCounts)
    _queue: deque[QueuedItem[Item, Result]] = field(default_factory=deque)
    _waiting_bytes: int = 0
    # The value is the batch size.
    _in_flight: dict[asyncio.Task[None], int] = field(default_factory=dict)
    _scheduled: bool = False
    # This is cached because a lookup makes a system call.
    _loop: asyncio.AbstractEventLoop | None = None
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    # These are the items without a result, in arrival order. They share one timer, which fires at
    # the earliest deadline, because a timer per item would cost more than batching the item does.
    _pending: dict[QueuedItem[Item, Result], None] = field(default_factory=dict)
    _timer: asyncio.TimerHandle | None = None
    _timer_s: float = math.inf

    @property
    def idle(self) -> bool:
        return not (self._queue or self._scheduled) and all(task.done() for task in self._tasks)

    @property
    def load(self) -> int:
        """The number of queued items plus the number of calls in flight."""
        return len(self._queue) + len(self._tasks)

    async def submit(
        self, item: Item, size_bytes: int, deadline_s: float, *, units: int = 1
    ) -> Result:
        """Queue one item and return its result.

        `deadline_s` is on the event loop's clock.

        Raises:
            OverloadedError: The queue is full.
            DeadlineExceededError: The deadline expired before the item was sent, so it had no
                effect.
            AttemptTimeoutError: The deadline expired after the item was sent.
            MailraftError: The `send` function failed.
        """
        queued = self.put(item, size_bytes, deadline_s, units)
        try:
            return await queued.future
        finally:
            self.discard(queued)

    def put(
        self, item: Item, size_bytes: int, deadline_s: float, units: int
    ) -> QueuedItem[Item, Result]:
        """Queue one item without waiting for its result.

        The caller must call `discard` afterwards.
        """
        loop = self._loop = self._loop or asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        queued = QueuedItem(item, size_bytes, units, deadline_s, future)
        if (
            len(self._queue) >= WAITING_ITEMS_MAX
            or self._waiting_bytes + size_bytes > WAITING_BYTES_MAX
        ):
            self.counts.rejected += 1
            full = errors.OverloadedError(
                f"the request queue for this node is full ({len(self._queue)} items are waiting)"
            )
            queued.future.set_exception(full)
            return queued
        self._queue.append(queued)
        self._waiting_bytes += size_bytes
        if not self._scheduled:
            self._schedule()
        self._pending[queued] = None
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)
        return queued

    def discard(self, queued: QueuedItem[Item, Result]) -> None:
        """Stop tracking an item whose caller no longer waits. An unsent item is never sent."""
        queued.future.cancel()
        self._pending.pop(queued, None)

    def _set_timer(self, deadline_s: float) -> None:
        """Set the timer that fails all items whose deadline is `deadline_s` or earlier."""
        if self._timer is not None:
            self._timer.cancel()
        at = asyncio.get_running_loop().call_at
        self._timer_s, self._timer = (
            deadline_s,
            at(deadline_s + DEADLINE_GRACE_S, self._fail_expired),
        )

    def _fail_expired(self) -> None:
        expired_s, self._timer_s, self._timer = self._timer_s, math.inf, None
        for queued in self._pending:
            if queued.future.done():
                continue
            if queued.deadline_s <= expired_s:
                queued.future.set_exception(
                    AttemptTimeoutError("the node did not respond before the timeout")
                    if queued.sent
                    else errors.DeadlineExceededError(
                        f"the deadline expired in the request queue, behind {self.load} other items"
                    )
                )
            else:
                self._timer_s = min(self._timer_s, queued.deadline_s)
        if self._timer_s < math.inf:
            self._set_timer(self._timer_s)

    async def close(self) -> None:
        """Fail all queued items, and wait for the calls that are in flight."""
        while self._queue:
            queued = self._queue.popleft()
            if not queued.future.done():
                queued.future.set_exception(errors.ShuttingDownError())
        self._waiting_bytes = 0
        if self._tasks:
            await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._timer_s = None, math.inf

    def _schedule(self) -> None:
        # Sending is deferred so that all items submitted in this loop iteration join the batch.
        if self._queue and not self._scheduled and self._may_start():
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._start)

    def _may_start(self) -> bool:
        calls = len(self._in_flight)
        is_large_enough = len(self._queue) * calls >= sum(self._in_flight.values())
        return calls < self.calls_max and is_large_enough

    def _start(self) -> None:
        self._scheduled = False
        while self._queue and self._may_start():
            if batch := self._take_batch():
                self._start_batch(batch)

    def _start_batch(self, batch: list[QueuedItem[Item, Result]]) -> None:
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._send_batch(batch))
        self._in_flight[task] = len(batch)
        self._tasks.add(task)
        timer = loop.call_later(
            REPLICA_WAIT_BLOCKING_MAX_S if self.waits_for_replicas else BLOCKING_MAX_S,
            self._unblock,
            task,
        )
        task.add_done_callback(partial(self._on_batch_done, timer))

    def _on_batch_done(self, timer: asyncio.TimerHandle, task: asyncio.Task[None]) -> None:
        timer.cancel()
        self._tasks.discard(task)

    def _unblock(self, task: asyncio.Task[None] | None) -> None:
        """Stop counting a call as in flight, so that the next batch can start."""
        if task is not None and self._in_flight.pop(task, 0):
            self._schedule()

    def _take_batch(self) -> list[QueuedItem[Item, Result]]:
        batch: list[QueuedItem[Item, Result]] = []
        size_bytes = units = 0
        now_s = time.monotonic()
        while self._queue and len(batch) < self.items_max:
            first = self._queue[0]
            is_full = (
                size_bytes + first.size_bytes > self.bytes_max
                or units + first.units > BATCH_UNITS_MAX
            )
            if batch and is_full:
                break
            self._queue.popleft()
            self._waiting_bytes -= first.size_bytes
            if first.future.done():  # The caller no longer waits for this item.
                continue
            if first.deadline_s <= now_s:
                first.future.set_exception(errors.DeadlineExceededError())
                continue
            size_bytes += first.size_bytes
            units += first.units
            first.sent = True
            batch.append(first)
        return batch

    async def _send_batch(self, batch: list[QueuedItem[Item, Result]]) -> None:
        self.counts.calls += 1
        self.counts.items += len(batch)
        self.counts.largest = max(self.counts.largest, len(batch))
        try:
            results = await self.send(
                [queued.item for queued in batch], self._choose_deadline_s(batch)
            )
            if len(results) != len(batch):
                raise errors.InternalError(
                    f"the server returned {len(results)} results for {len(batch)} items"
                )
            for queued, result in zip(batch, results, strict=True):
                if not queued.future.done():
                    queued.future.set_result(result)
        except errors.MailraftError as error:
            if len(batch) > 1 and isinstance(error, SINGLE_ITEM_REJECTIONS):
                self._resend_halves(batch)
            else:
                self._fail(batch, error)
        except asyncio.CancelledError:
            self._fail(batch, errors.CommitUnknownError("the call was cancelled"))
            raise
        except Exception as error:  # noqa: BLE001 - a bug must not leave callers waiting
            self._fail(batch, errors.InternalError(f"{type(error).__name__}: {error}"))
        finally:
            self._unblock(asyncio.current_task())

    def _resend_halves(self, batch: list[QueuedItem[Item, Result]]) -> None:
        """Send both halves of a batch again, concurrently because either may wait for replicas."""
        half = len(batch) // 2
        for part in (batch[:half], batch[half:]):
            if remaining := [queued for queued in part if not queued.future.done()]:
                self._start_batch(remaining)

    def _choose_deadline_s(self, batch: list[QueuedItem[Item, Result]]) -> float:
        latest_s = max(queued.deadline_s for queued in batch)
        if not self.waits_for_replicas:
            return latest_s
        # An item whose time has nearly run out in the queue must not shorten the time of the
        # others. All deadlines may have expired since the batch was formed.
        half_s = min((time.monotonic() + latest_s) / 2, latest_s)
        return min(each.deadline_s for each in batch if each.deadline_s >= half_s)

    def _fail(self, batch: list[QueuedItem[Item, Result]], error: errors.MailraftError) -> None:
        for queued in batch:
            if not queued.future.done():
                # Each item gets a copy, because raising one exception in many tasks would grow its
                # traceback.
                queued.future.set_exception(copy.copy(error))


@dataclass(slots=True)
class SmallCall:
    """A small unary call that can be sent as one item of a batch."""

    method: ApiMethod
    request: Message
    size_bytes: int
    traceparent: str
    caller: batch_pb2.ForwardedCaller | None = None  # Only a forwarded deletion has this.


class BatchQueues:
    """All batch queues of a dispatcher, indexed by node and by the kind of item that they carry.

    A shard that recently timed out gets separate queues for a while, because a batch that hangs on
    one shard would delay all its other items.
    """

    def __init__(self, nodes: AsyncClusterView) -> None:
        self._nodes = nodes
        self._queues: dict[Any, BatchQueue[Any, Any]] = {}
        self.counts = BatchCounts()  # These totals include queues that have been dropped.

    def get_queue(
        self,
        endpoint: Endpoint,
        destination: Destination,
        timeout_s: float,
        batch_key: BatchKey,
        size_bytes: int = 0,
    ) -> BatchQueue[Any, Any]:
        """Return the queue to a node for items with the same batch key and a similar timeout.

        The result of a Delivery is its DeliveryResult. The result of a SmallCall is its response or
        its error.
        """
        isolated_shard = (
            destination.shard if self._nodes.balancer.is_degraded(destination.shard) else None
        )
        timeout_class = classify_timeout(timeout_s) if destination.uses_full_deadline else None
        is_large = size_bytes > LARGE_ITEM_BYTES
        key = endpoint.address, batch_key, isolated_shard, timeout_class, is_large
        queue = self._queues.get(key)
        if queue is None:
            if len(self._queues) >= QUEUES_KEPT:
                self._queues = {key: queue for key, queue in self._queues.items() if not queue.idle}
            send: Callable[..., Any] = partial(self._execute, endpoint)
            if isinstance(batch_key, bytes):
                send = partial(
                    self._deliver, endpoint, common_pb2.WriteOptions.FromString(batch_key)
                )
            queue = self._queues[key] = BatchQueue(
                send, waits_for_replicas=timeout_class is not None, counts=self.counts
            )
        return queue

    async def close(self) -> None:
        for queue in list(self._queues.values()):
            await queue.close()

    # ---- sending a batch -------------------------------------------------------------------------

    async def _deliver(
        self,
        endpoint: Endpoint,
        write_options: common_pb2.WriteOptions,
        items: Sequence[delivery_pb2.Delivery],
        end_s: float,
    ) -> Sequence[delivery_pb2.DeliveryResult]:
        request = delivery_pb2.DeliverMessagesRequest(deliveries=items, write_options=write_options)
        response = await self._nodes.pool.get_connection(endpoint.address).unary(
            _DELIVER,
            request,
            _compute_remaining_s(end_s),
            self._nodes.make_metadata(),
            request.ByteSize(),
            frequent=self._nodes.may_tunnel_batches,
        )
        assert isinstance(response, delivery_pb2.DeliverMessagesResponse)
        for result in response.results[:1]:
            for recipient in result.recipients[:1]:
                self._nodes.observe_epoch(recipient.served.map_epoch)
        return response.results[:]

    async def _execute(
        self, endpoint: Endpoint, items: Sequence[SmallCall], end_s: float
    ) -> Sequence[Message | errors.MailraftError]:
        node, metadata = (
            self._nodes.pool.get_connection(endpoint.address),
            self._nodes.make_metadata(),
        )
        # A tunnel has no metadata for each call, so only an item of a batch can name its caller.
        if len(items) == 1 and items[0].caller is None:
            only = items[0]
            if only.traceparent:
                metadata = (*metadata, (tracing.TRACEPARENT_KEY, only.traceparent))
            return [
                await node.unary(
                    only.method,
                    only.request,
                    _compute_remaining_s(end_s),
                    metadata,
                    only.size_bytes,
                    frequent=self._nodes.may_tunnel_batches,
                )
            ]
        request = batch_pb2.ExecuteRequest()
        add = request.items.add
        for item in items:
            added = add(traceparent=item.traceparent) if item.traceparent else add()
            inner = getattr(added, item.method.batch_field)
            inner.SetInParent()
            inner.CopyFrom(item.request)
            if item.caller is not None:
                added.caller.CopyFrom(item.caller)
        response = await node.unary(
            _EXECUTE,
            request,
            _compute_remaining_s(end_s),
            metadata,
            request.ByteSize(),
            frequent=self._nodes.may_tunnel_batches,
        )
        assert isinstance(response, batch_pb2.ExecuteResponse)
        return [_unpack_result(result) for result in response.results[:]]


def make_delivery_batch_key(write_options: common_pb2.WriteOptions | None) -> BatchKey:
    """Return the batch key of a delivery, which is its serialized write options."""
    return b"" if write_options is None else write_options.SerializeToString()


def count_units(delivery: delivery_pb2.Delivery) -> int:
    """Return how many of a batch's BATCH_UNITS_MAX units a delivery to several recipients uses."""
    recipients = delivery.recipients[:]
    targets = sum([len(each.targets) for each in recipients])
    return max(len(recipients), -(-targets // TARGETS_PER_UNIT))


def _unpack_result(result: batch_pb2.BatchResult) -> Message | errors.MailraftError:
    """Return the response or the error that one result of a batch contains."""
    field = result.WhichOneof("result")
    if field is None:
        return errors.UnimplementedError(
            "the server returned a type of batch result that this release does not know"
        )
    if field == "error":
        return errors.from_status(result.error)
    response: Message = getattr(result, field)
    return response


def _compute_remaining_s(end_s: float) -> float:
    return max(0.001, end_s - time.monotonic())
