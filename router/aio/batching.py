"""Many callers, few calls: what is bound for one node travels together, in a lane.

A gRPC call costs a Python server about 0.3 ms whatever it carries. An idle lane sends at once (what
is submitted in one turn of the event loop goes together); while its calls are in flight, what
arrives forms the next one. So a batch grows with the load and no item waits for a timer. What was
answered is taken by its callers before the next call goes: what they ask next goes along.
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
# What may travel together: small calls of one level (goals.level_of), since those beside a call
# wait for what it waits for; or deliveries with the same WriteOptions, serialized.
Kind = int | bytes

# Two calls: while the server works on one, the next is on its way.
CALLS_IN_FLIGHT_MAX = 2
BATCH_ITEMS_MAX = limits.DELIVERIES_PER_CALL_MAX
BATCH_BYTES_MAX = 1024 * 1024
# Recipients of a DeliverMessages call, or so many targets for each: what a node takes.
BATCH_UNITS_MAX = limits.RECIPIENTS_PER_CALL_MAX
TARGETS_PER_UNIT = limits.TARGETS_PER_CALL_MAX // BATCH_UNITS_MAX
# A delivery to one recipient, with all the targets that it may have: those are not counted, since
# nearly all deliveries are such, and a full batch of them is within the limit.
UNITS_OF_ONE = limits.TARGETS_PER_MESSAGE_MAX // TARGETS_PER_UNIT
# What may wait here for its turn; past it callers get OVERLOADED.
WAITING_ITEMS_MAX = 8_192
WAITING_BYTES_MAX = 64 * 1024 * 1024
# A call that takes longer holds up nothing behind it: one that may wait for replicas, any other.
WAITS_S, BUSY_S = 0.2, 1.0
# The call's own deadline passes first: its error says more.
DEADLINE_GRACE_S = 0.05
# How a node refuses a whole call, before it does anything, for what one item in it asks.
REFUSED_FOR_ONE = (errors.InvalidArgumentError, errors.LimitReachedError)
# Idle lanes are dropped when there are more than this; they cost nothing to make again.
LANES_KEPT = 512

_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
_EXECUTE = METHODS["/mailraft.v1.BatchService/Execute"]


@dataclass(slots=True, eq=False)
class Waiting(Generic[Item, Result]):
    """An item in a lane."""

    item: Item
    size_bytes: int
    units: int
    deadline_s: float
    done: asyncio.Future[Result]
    sent: bool = False


@dataclass(slots=True)
class LaneCounts:
    """For metrics and tests."""

    calls: int = 0
    items: int = 0
    largest: int = 0
    refused: int = 0


@dataclass(slots=True)
class Lane(Generic[Item, Result]):
    """One lane to one node.

    `send` gets items and the latest of their deadlines, and answers in the order of the items. When
    it raises, every item of its batch gets that error; but what was refused for one of them
    (REFUSED_FOR_ONE) is sent again in halves, until that one is alone.

    While a call is on its way another goes beside it once it carries as much: halves would cost
    twice as much, and one caller or a few do not wait for each other.

    waits: for replicas, so that an answer may come no sooner than the call's deadline. That is the
    earliest of those of the items, without what has less than half as long as others.
    """

    send: Callable[[Sequence[Item], float], Awaitable[Sequence[Result]]]
    items_max: int = BATCH_ITEMS_MAX
    bytes_max: int = BATCH_BYTES_MAX
    calls_max: int = CALLS_IN_FLIGHT_MAX
    waits: bool = False
    counts: LaneCounts = field(default_factory=LaneCounts)
    _queue: deque[Waiting[Item, Result]] = field(default_factory=deque)
    _waiting_bytes: int = 0
    _in_flight: dict[asyncio.Task[None], int] = field(default_factory=dict)  # how many items each
    _scheduled: bool = False
    _loop: asyncio.AbstractEventLoop | None = None  # to look it up takes a system call
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)
    # What has no result yet, as it came, and the one timer for all: it goes off for the first
    # deadline. A timer for each item would cost it more than its place in a batch.
    _open: dict[Waiting[Item, Result], None] = field(default_factory=dict)
    _timer: asyncio.TimerHandle | None = None
    _timer_s: float = math.inf

    @property
    def idle(self) -> bool:
        return not (self._queue or self._scheduled) and all(task.done() for task in self._tasks)

    @property
    def load(self) -> int:
        """Items that wait, and calls in flight."""
        return len(self._queue) + len(self._tasks)

    async def submit(
        self, item: Item, size_bytes: int, deadline_s: float, *, units: int = 1
    ) -> Result:
        """The result of one item; deadline_s is on the event loop's clock.

        Raises OverloadedError when too much waits already, DeadlineExceededError when the time was
        over before it was sent (nothing was done), NoAnswerError when it was over later, else what
        `send` raises.
        """
        waiting = self.put(item, size_bytes, deadline_s, units)
        try:
            return await waiting.done
        finally:
            self.leave(waiting)

    def put(
        self, item: Item, size_bytes: int, deadline_s: float, units: int
    ) -> Waiting[Item, Result]:
        """The first half of `submit`; `result` or `leave` has to follow."""
        loop = self._loop = self._loop or asyncio.get_running_loop()
        done: asyncio.Future[Result] = loop.create_future()
        waiting = Waiting(item, size_bytes, units, deadline_s, done)
        if (
            len(self._queue) >= WAITING_ITEMS_MAX
            or self._waiting_bytes + size_bytes > WAITING_BYTES_MAX
        ):
            self.counts.refused += 1
            full = errors.OverloadedError(f"{len(self._queue)} items wait for this node")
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
        """Nobody waits for it any more. If it is not sent yet, it will not be."""
        waiting.done.cancel()
        self._open.pop(waiting, None)

    def _watch(self, deadline_s: float) -> None:
        """Have what is too late by this deadline ended."""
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
                    NoAnswerError("no answer in time")
                    if waiting.sent
                    else errors.DeadlineExceededError(f"{self.load} items were before it")
                )
            else:
                self._timer_s = min(self._timer_s, waiting.deadline_s)
        if self._timer_s < math.inf:
            self._watch(self._timer_s)

    async def close(self) -> None:
        """Fail what waits, and wait for what is in flight."""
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
        # Not at once: what else is submitted in this turn of the loop goes along.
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
        """Nobody waits for this call any more."""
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
            if first.done.done():  # its caller has gone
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
                raise errors.InternalError(f"{len(results)} results for {len(batch)} items")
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
        except Exception as error:  # noqa: BLE001 - a bug of ours must not leave callers waiting
            self._fail(batch, errors.InternalError(f"{type(error).__name__}: {error}"))
        finally:
            self._let_by(asyncio.current_task())

    def _halve(self, batch: list[Waiting[Item, Result]]) -> None:
        """Send each half again. Together, since either may wait for replicas."""
        half = len(batch) // 2
        for part in (batch[:half], batch[half:]):
            if left := [waiting for waiting in part if not waiting.done.done()]:
                self._begin(left)

    def _until_s(self, batch: list[Waiting[Item, Result]]) -> float:
        latest_s = max(waiting.deadline_s for waiting in batch)
        if not self.waits:
            return latest_s
        # One that waited here until its time was nearly over may not take that of the others.
        half_s = (time.monotonic() + latest_s) / 2
        return min(each.deadline_s for each in batch if each.deadline_s >= half_s)

    def _fail(self, batch: list[Waiting[Item, Result]], error: errors.MailraftError) -> None:
        for waiting in batch:
            if not waiting.done.done():
                # Each its own: raising one object in many tasks would grow its traceback.
                waiting.done.set_exception(copy.copy(error))


@dataclass(slots=True)
class Small:
    """A small unary call on its way into a batch."""

    method: Method
    request: Message
    size_bytes: int
    traceparent: str


class Lanes:
    """Every lane, by node and by what may travel together.

    A shard in trouble gets lanes of its own for a while: a call whose answer hangs on one shard
    would hold up every other item that travels with it.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._lanes: dict[Any, Lane[Any, Any]] = {}
        self.counts = LaneCounts()  # of all lanes together, also of those that are dropped

    def of(self, place: Place, goal: Goal, timeout_s: float, kind: Kind) -> Lane[Any, Any]:
        """The lane to a node for items of one kind that wait for replicas about as long. It answers
        a Delivery with its result, a Small with its response or its error.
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

    # ---- inside ----------------------------------------------------------------------------------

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
    """Of a delivery."""
    return b"" if write_options is None else write_options.SerializeToString()


def units_of(delivery: delivery_pb2.Delivery) -> int:
    """How much of a call a delivery to several recipients takes up (BATCH_UNITS_MAX)."""
    recipients = delivery.recipients[:]
    targets = sum([len(each.targets) for each in recipients])
    return max(len(recipients), -(-targets // TARGETS_PER_UNIT))


def _opened(result: batch_pb2.BatchResult) -> Message | errors.MailraftError:
    """The response in a batch's result, or its error."""
    field = result.WhichOneof("result")
    if field is None:
        return errors.UnimplementedError("the server answered with a kind that is not known here")
    if field == "error":
        return errors.from_status(result.error)
    response: Message = getattr(result, field)
    return response


def _left_s(end_s: float) -> float:
    return max(0.001, end_s - time.monotonic())
