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
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from mailraft.router.aio.nodes import Nodes
from mailraft.router.core.attempts import Goal
from mailraft.router.core.failures import NoAnswerError
from mailraft.router.core.goals import patience_of
from mailraft.router.core.methods import METHODS, Method
from mailraft.router.core.table import Place
from mailraft.v1 import batch_pb2, common_pb2, delivery_pb2
from mailraft.wire import errors, limits, tracing

Item = TypeVar("Item")
Result = TypeVar("Result")
# Items can share a batch if they have the same key. For small calls, the key encodes the read
# consistency or write acknowledgement level, because a batch is as slow as its slowest item. For
# deliveries, the key is the serialized WriteOptions.
Kind = int | bytes

# With two calls in flight, the next batch is in transit while the server works on the first.
CALLS_IN_FLIGHT_MAX = 2
BATCH_ITEMS_MAX = limits.DELIVERIES_PER_CALL_MAX
BATCH_BYTES_MAX = 1024 * 1024
# A node limits the recipients and the target mailboxes of one DeliverMessages call. One unit stands
# for one recipient or for TARGETS_PER_UNIT target mailboxes.
BATCH_UNITS_MAX = limits.RECIPIENTS_PER_CALL_MAX
TARGETS_PER_UNIT = limits.TARGETS_PER_CALL_MAX // BATCH_UNITS_MAX
# A delivery to one recipient is charged for the maximum number of target mailboxes, which avoids
# counting them. Nearly all deliveries have one recipient, and a full batch of them is still within
# the limit.
UNITS_OF_ONE = limits.TARGETS_PER_MESSAGE_MAX // TARGETS_PER_UNIT
# When a queue reaches either of these limits, new items are rejected with OVERLOADED.
WAITING_ITEMS_MAX = 8_192
WAITING_BYTES_MAX = 64 * 1024 * 1024
# A call that has run this long no longer blocks the next batch. The first value applies to calls
# that may wait for replicas, and the second to all other calls.
WAITS_S, BUSY_S = 0.2, 1.0
# This delay lets the gRPC call's own deadline expire first, because its error is more specific.
DEADLINE_GRACE_S = 0.05
# With these errors a node rejects a whole batch, before executing any of it, because of one item.
REFUSED_FOR_ONE = (errors.InvalidArgumentError, errors.LimitReachedError)
# Idle queues are dropped when there are this many queues. They are cheap to create again.
LANES_KEPT = 512

_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
_EXECUTE = METHODS["/mailraft.v1.BatchService/Execute"]


@dataclass(slots=True, eq=False)
class Waiting(Generic[Item, Result]):
    """An item in a batch queue, together with the future that receives its result."""

    item: Item
    size_bytes: int
    units: int
    deadline_s: float
    done: asyncio.Future[Result]
    sent: bool = False


@dataclass(slots=True)
class LaneCounts:
    """Counters of batched calls and their items, for metrics and tests."""

    calls: int = 0
    items: int = 0
    largest: int = 0
    refused: int = 0


@dataclass(slots=True)
class Lane(Generic[Item, Result]):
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
    waits: bool = False
    counts: LaneCounts = field(default_factory=LaneCounts)
    _queue: deque[Waiting[Item, Result]] = field(default_factory=deque)
    _waiting_bytes: int = 0
    # The value is the batch size.
    _in_flight: dict[asyncio.Task[None], int] = field(default_factory=dict)
    _scheduled: bool = False
    # This is cached because a lookup makes a system call.
    _loop: asyncio.AbstractEventLoop | None = None
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    # These are the items without a result, in arrival order. They share one timer, which fires at
    # the earliest deadline, because a timer per item would cost more than batching the item does.
    _open: dict[Waiting[Item, Result], None] = field(default_factory=dict)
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
            NoAnswerError: The deadline expired after the item was sent.
            MailraftError: The `send` function failed.
        """
        waiting = self.put(item, size_bytes, deadline_s, units)
        try:
            return await waiting.done
        finally:
            self.leave(waiting)

    def put(
        self, item: Item, size_bytes: int, deadline_s: float, units: int
    ) -> Waiting[Item, Result]:
        """Queue one item without waiting for its result.

        The caller must call `discard` afterwards.
        """
        loop = self._loop = self._loop or asyncio.get_running_loop()
        done: asyncio.Future[Result] = loop.create_future()
        waiting = Waiting(item, size_bytes, units, deadline_s, done)
        if (
            len(self._queue) >= WAITING_ITEMS_MAX
            or self._waiting_bytes + size_bytes > WAITING_BYTES_MAX
        ):
            self.counts.refused += 1
            full = errors.OverloadedError(
                f"the request queue for this node is full ({len(self._queue)} items are waiting)"
            )
            waiting.done.set_exception(full)
            return waiting
        self._queue.append(waiting)
        self._waiting_bytes += size_bytes
        if not self._scheduled:
            self._schedule()
        self._open[waiting] = None
        if deadline_s < self._timer_s:
            self._watch(deadline_s)
        return waiting

    def leave(self, waiting: Waiting[Item, Result]) -> None:
        """Stop tracking an item whose caller no longer waits. An unsent item is never sent."""
        waiting.done.cancel()
        self._open.pop(waiting, None)

    def _watch(self, deadline_s: float) -> None:
        """Set the timer that fails all items whose deadline is `deadline_s` or earlier."""
        if self._timer is not None:
            self._timer.cancel()
        at = asyncio.get_running_loop().call_at
        self._timer_s, self._timer = deadline_s, at(deadline_s + DEADLINE_GRACE_S, self._late)

    def _late(self) -> None:
        passed_s, self._timer_s, self._timer = self._timer_s, math.inf, None
        for waiting in self._open:
            if waiting.done.done():
                continue
            if waiting.deadline_s <= passed_s:
                waiting.done.set_exception(
                    NoAnswerError("the node did not respond before the timeout")
                    if waiting.sent
                    else errors.DeadlineExceededError(
                        f"the deadline expired in the request queue, behind {self.load} other items"
                    )
                )
            else:
                self._timer_s = min(self._timer_s, waiting.deadline_s)
        if self._timer_s < math.inf:
            self._watch(self._timer_s)

    async def close(self) -> None:
        """Fail all queued items, and wait for the calls that are in flight."""
        while self._queue:
            waiting = self._queue.popleft()
            if not waiting.done.done():
                waiting.done.set_exception(errors.ShuttingDownError())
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
        as_many = len(self._queue) * calls >= sum(self._in_flight.values())
        return calls < self.calls_max and as_many

    def _start(self) -> None:
        self._scheduled = False
        while self._queue and self._may_start():
            if batch := self._take():
                self._begin(batch)

    def _begin(self, batch: list[Waiting[Item, Result]]) -> None:
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._carry(batch))
        self._in_flight[task] = len(batch)
        self._tasks.add(task)
        timer = loop.call_later(WAITS_S if self.waits else BUSY_S, self._let_by, task)
        task.add_done_callback(partial(self._carried, timer))

    def _carried(self, timer: asyncio.TimerHandle, task: asyncio.Task[None]) -> None:
        timer.cancel()
        self._tasks.discard(task)

    def _let_by(self, task: asyncio.Task[None] | None) -> None:
        """Stop counting a call as in flight, so that the next batch can start."""
        if task is not None and self._in_flight.pop(task, 0):
            self._schedule()

    def _take(self) -> list[Waiting[Item, Result]]:
        batch: list[Waiting[Item, Result]] = []
        size_bytes = units = 0
        now_s = time.monotonic()
        while self._queue and len(batch) < self.items_max:
            first = self._queue[0]
            too_much = (
                size_bytes + first.size_bytes > self.bytes_max
                or units + first.units > BATCH_UNITS_MAX
            )
            if batch and too_much:
                break
            self._queue.popleft()
            self._waiting_bytes -= first.size_bytes
            if first.done.done():  # The caller no longer waits for this item.
                continue
            if first.deadline_s <= now_s:
                first.done.set_exception(errors.DeadlineExceededError())
                continue
            size_bytes += first.size_bytes
            units += first.units
            first.sent = True
            batch.append(first)
        return batch

    async def _carry(self, batch: list[Waiting[Item, Result]]) -> None:
        self.counts.calls += 1
        self.counts.items += len(batch)
        self.counts.largest = max(self.counts.largest, len(batch))
        try:
            results = await self.send([waiting.item for waiting in batch], self._until_s(batch))
            if len(results) != len(batch):
                raise errors.InternalError(
                    f"the server returned {len(results)} results for {len(batch)} items"
                )
            for waiting, result in zip(batch, results, strict=True):
                if not waiting.done.done():
                    waiting.done.set_result(result)
        except errors.MailraftError as error:
            if len(batch) > 1 and isinstance(error, REFUSED_FOR_ONE):
                self._halve(batch)
            else:
                self._fail(batch, error)
        except asyncio.CancelledError:
            self._fail(batch, errors.CommitUnknownError("the call was cancelled"))
            raise
        except Exception as error:  # noqa: BLE001 - a bug must not leave callers waiting
            self._fail(batch, errors.InternalError(f"{type(error).__name__}: {error}"))
        finally:
            self._let_by(asyncio.current_task())

    def _halve(self, batch: list[Waiting[Item, Result]]) -> None:
        """Send both halves of a batch again, concurrently because either may wait for replicas."""
        half = len(batch) // 2
        for part in (batch[:half], batch[half:]):
            if left := [waiting for waiting in part if not waiting.done.done()]:
                self._begin(left)

    def _until_s(self, batch: list[Waiting[Item, Result]]) -> float:
        latest_s = max(waiting.deadline_s for waiting in batch)
        if not self.waits:
            return latest_s
        # An item whose time has nearly run out in the queue must not shorten the time of the
        # others.
        half_s = (time.monotonic() + latest_s) / 2
        return min(each.deadline_s for each in batch if each.deadline_s >= half_s)

    def _fail(self, batch: list[Waiting[Item, Result]], error: errors.MailraftError) -> None:
        for waiting in batch:
            if not waiting.done.done():
                # Each item gets a copy, because raising one exception in many tasks would grow its
                # traceback.
                waiting.done.set_exception(copy.copy(error))


@dataclass(slots=True)
class Small:
    """A small unary call that can be sent as one item of a batch."""

    method: Method
    request: Message
    size_bytes: int
    traceparent: str


class Lanes:
    """All batch queues of a dispatcher, indexed by node and by the kind of item that they carry.

    A shard that recently timed out gets separate queues for a while, because a batch that hangs on
    one shard would delay all its other items.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._lanes: dict[Any, Lane[Any, Any]] = {}
        self.counts = LaneCounts()  # These totals include queues that have been dropped.

    def of(self, place: Place, goal: Goal, timeout_s: float, kind: Kind) -> Lane[Any, Any]:
        """Return the queue to a node for items with the same batch key and a similar timeout.

        The result of a Delivery is its DeliveryResult. The result of a SmallCall is its response or
        its error.
        """
        alone = goal.shard if self._nodes.balancer.in_trouble(goal.shard) else None
        patience = patience_of(timeout_s) if goal.whole_time else None
        key = place.address, kind, alone, patience
        lane = self._lanes.get(key)
        if lane is None:
            if len(self._lanes) >= LANES_KEPT:
                self._lanes = {key: lane for key, lane in self._lanes.items() if not lane.idle}
            send: Callable[..., Any] = partial(self._execute, place)
            if isinstance(kind, bytes):
                send = partial(self._deliver, place, common_pb2.WriteOptions.FromString(kind))
            lane = self._lanes[key] = Lane(send, waits=patience is not None, counts=self.counts)
        return lane

    async def close(self) -> None:
        for lane in list(self._lanes.values()):
            await lane.close()

    # ---- sending a batch -------------------------------------------------------------------------

    async def _deliver(
        self,
        place: Place,
        write_options: common_pb2.WriteOptions,
        items: Sequence[delivery_pb2.Delivery],
        end_s: float,
    ) -> Sequence[delivery_pb2.DeliveryResult]:
        request = delivery_pb2.DeliverMessagesRequest(deliveries=items, write_options=write_options)
        response = await self._nodes.pool.node(place.address).unary(
            _DELIVER,
            request,
            _left_s(end_s),
            self._nodes.metadata(),
            request.ByteSize(),
            frequent=True,
        )
        assert isinstance(response, delivery_pb2.DeliverMessagesResponse)
        for result in response.results[:1]:
            for recipient in result.recipients[:1]:
                self._nodes.saw_epoch(recipient.served.map_epoch)
        return response.results[:]

    async def _execute(
        self, place: Place, items: Sequence[Small], end_s: float
    ) -> Sequence[Message | errors.MailraftError]:
        node, metadata = self._nodes.pool.node(place.address), self._nodes.metadata()
        if len(items) == 1:
            only = items[0]
            if only.traceparent:
                metadata = (*metadata, (tracing.TRACEPARENT_KEY, only.traceparent))
            return [
                await node.unary(
                    only.method,
                    only.request,
                    _left_s(end_s),
                    metadata,
                    only.size_bytes,
                    frequent=True,
                )
            ]
        request = batch_pb2.ExecuteRequest()
        add = request.items.add
        for item in items:
            added = add(traceparent=item.traceparent) if item.traceparent else add()
            inner = getattr(added, item.method.batch_field)
            inner.SetInParent()
            inner.CopyFrom(item.request)
        response = await node.unary(
            _EXECUTE, request, _left_s(end_s), metadata, request.ByteSize(), frequent=True
        )
        assert isinstance(response, batch_pb2.ExecuteResponse)
        return [_opened(result) for result in response.results[:]]


def kind_of(write_options: common_pb2.WriteOptions | None) -> Kind:
    """Return the batch key of a delivery, which is its serialized write options."""
    return b"" if write_options is None else write_options.SerializeToString()


def units_of(delivery: delivery_pb2.Delivery) -> int:
    """Return how many of a batch's BATCH_UNITS_MAX units a delivery to several recipients uses."""
    recipients = delivery.recipients[:]
    targets = sum([len(each.targets) for each in recipients])
    return max(len(recipients), -(-targets // TARGETS_PER_UNIT))


def _opened(result: batch_pb2.BatchResult) -> Message | errors.MailraftError:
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


def _left_s(end_s: float) -> float:
    return max(0.001, end_s - time.monotonic())
