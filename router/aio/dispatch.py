"""The asyncio dispatcher, which sends each request to the right node and returns the response.

The router process and AsyncClient both use it. It executes the steps that a RoutedCall
(mailraft.router.core.call) prescribes.

    dispatcher = await Dispatcher.connect(["127.0.0.1:7400"], Credentials("certs", "client"))
    result = await dispatcher.deliver(delivery, write_options, deadline_s)
    response = await dispatcher.unary(method, request, deadline_s)
    async for response in dispatcher.stream(method, request): ...

Deadlines are absolute values of time.monotonic(), which is also the event loop's clock. None
selects the API's default deadline. All methods raise the errors of mailraft.wire.errors.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from google.protobuf.message import Message

from mailraft.router.aio.batched_attempts import BatchedAttempt, FirstAttemptFastPath
from mailraft.router.aio.batching import UNITS_OF_ONE, Lanes, Small, kind_of, units_of
from mailraft.router.aio.interrupt import Interrupt
from mailraft.router.aio.nodes import Nodes, Refresh, run_query
from mailraft.router.aio.pool import Pool
from mailraft.router.core import own_map
from mailraft.router.core.attempts import Target
from mailraft.router.core.call import Ask, Call, FetchMap, Wait
from mailraft.router.core.failures import LostError, NoAnswerError, commit_unknown
from mailraft.router.core.goals import (
    delivery_goal,
    forwarded,
    goal_of,
    level_of,
    read_anywhere,
)
from mailraft.router.core.listing import Listing
from mailraft.router.core.map_refresh import CapabilitiesQuery, MapQuery
from mailraft.router.core.methods import (
    Method,
    Route,
    batched_method,
    small_change,
)
from mailraft.router.core.recipients import Part, split
from mailraft.router.core.stand_in import stand_in_map
from mailraft.v1 import batch_pb2, cluster_pb2, common_pb2, delivery_pb2
from mailraft.wire import batch_limit, errors, limits, tracing
from mailraft.wire import credentials as wire_credentials
from mailraft.wire.server import access

# A stream has no deadline by default, but its first response has, so that a dead node is skipped.
STREAM_START_S = 10.0
# A request larger than this is never batched.
SMALL_REQUEST_MAX_BYTES = 64 * 1024

Answer = TypeVar("Answer")
Send = Callable[[Ask], Coroutine[Any, Any, Answer]]


class Dispatcher:
    """A dispatcher that routes requests to nodes, batches them, and retries them when that is safe.

    All of its queues and retries are bounded.

    Args:
        cluster_map: The initial cluster map.
        credentials: The credentials for connections to the nodes.
        refresh: A function that fetches a newer map. By default, the nodes are queried.
        capabilities: The response to GetCapabilities. By default, a node is queried.
        zone: The zone whose replicas are preferred for reads.
        direct: False if the nodes of the map are routers, which forward each request themselves.
        pool: An existing connection pool to use.
        seeds: Addresses to query for the map if none of the known nodes has a newer one.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        credentials: wire_credentials.AnyCredentials,
        *,
        refresh: Refresh | None = None,
        capabilities: cluster_pb2.GetCapabilitiesResponse | None = None,
        zone: str = "",
        direct: bool = True,
        pool: Pool | None = None,
        seeds: Sequence[str] = (),
    ) -> None:
        self.nodes = Nodes(
            cluster_map, pool or Pool(credentials), refresh=refresh, zone=zone, seeds=seeds
        )
        self.table = self.nodes.table
        self.lanes = Lanes(self.nodes)
        self._fast_path = FirstAttemptFastPath(self.nodes.balancer, self.lanes)
        self._capabilities, self._direct = capabilities, direct
        self._find_destination = goal_of if direct else forwarded

    @classmethod
    async def connect(
        cls,
        addresses: Sequence[str],
        credentials: wire_credentials.AnyCredentials,
        *,
        zone: str = "",
        direct: bool = True,
    ) -> Dispatcher:
        """Return a dispatcher that uses the cluster map of the first node or router that responds.

        If `direct` is False, the addresses are routers, and every request is sent through them.
        """
        pool = Pool(credentials)
        try:
            if direct:
                cluster_map = await run_query(pool, MapQuery(addresses))
                return cls(cluster_map, credentials, zone=zone, pool=pool, seeds=addresses)
            capabilities = await run_query(pool, CapabilitiesQuery(addresses))
            stand_in = stand_in_map(addresses, capabilities)

            async def refresh() -> cluster_pb2.ClusterMap:
                return stand_in

            return cls(stand_in, credentials, refresh=refresh, direct=False, pool=pool)
        except BaseException:
            await pool.close()
            raise

    async def close(self) -> None:
        """Cancel all calls and close all connections."""
        await self.nodes.close()  # This comes first, because the queues wait for their calls.
        await self.lanes.close()
        self._fast_path.close()

    # ---- calls -----------------------------------------------------------------------------------

    async def deliver(
        self,
        delivery: delivery_pb2.Delivery,
        write_options: common_pb2.WriteOptions | None = None,
        deadline_s: float | None = None,
    ) -> delivery_pb2.DeliveryResult:
        """Deliver a message and return one result per recipient, in order.

        A failure for one recipient is reported in that recipient's result and is not raised.
        """
        end_s, topology, first = _end_s(deadline_s), self.table.topology, None
        recipients = delivery.recipients
        if len(recipients) == 1:
            shard, repeatable = (
                topology.shard_of(recipients[0].account_id),
                bool(delivery.request_id),
            )
            goal = delivery_goal(topology, shard, write_options, repeatable=repeatable)
            first = await self._fast_path.send(
                goal, end_s, kind_of(write_options), delivery, UNITS_OF_ONE
            )
            if isinstance(first, delivery_pb2.DeliveryResult):
                return first
        with tracing.span("deliver", parent=delivery.traceparent):
            parts, results = split(delivery, topology.shard_of)
            if len(parts) == 1:
                await self._deliver(parts[0], write_options, end_s, first)
            else:
                await _together(self._deliver(part, write_options, end_s) for part in parts)
            return delivery_pb2.DeliveryResult(recipients=results)

    async def unary(
        self, method: Method, request: Message, deadline_s: float | None = None
    ) -> Message:
        """Send any unary request of the API and return its response, retrying until the
        deadline.
        """
        end_s = _end_s(deadline_s)
        if not method.coalesced and self._direct:
            if isinstance(request, delivery_pb2.DeliverMessagesRequest):
                return await self._deliver_all(request, end_s)
            if isinstance(request, batch_pb2.ExecuteRequest):
                return await self._execute(request, end_s)
            if method.route is Route.EVERY_SHARD:
                return await self._list_accounts(method, request, end_s)
            if method.route is Route.MAP:
                own = own_map.answer(self.table, request, self._capabilities)
                if own is not None:
                    return own
        try:
            return await self._ask(method, request, end_s)
        except errors.CommitUnknownError as error:
            raise commit_unknown(error, getattr(request, "request_id", b"")) from None

    async def stream(
        self, method: Method, request: Message, deadline_s: float | None = None
    ) -> AsyncGenerator[Message, None]:
        """Yield the responses of a server-streaming call.

        Another node is tried only before the first response. If the stream breaks later,
        UnavailableError is raised and the caller must resume from its own position.
        """
        nodes = self.nodes
        if isinstance(request, cluster_pb2.WatchClusterMapRequest):
            for update in own_map.generate_updates(self.table, request):
                version = self.table.version
                yield update
                await nodes.wait_for_change(version, own_map.HEARTBEAT_S)
        end_s = deadline_s or time.monotonic() + STREAM_START_S

        async def begin(ask: Ask) -> tuple[AsyncGenerator[Message, None], Message | None]:
            left_s = None if deadline_s is None else max(0.001, deadline_s - time.monotonic())
            metadata = (*nodes.metadata(), *access.metadata())
            node = nodes.pool.node(ask.place.address, streams=True)
            responses = node.stream(method, request, left_s, metadata)
            try:
                # WatchShard may send nothing until the shard changes.
                async with asyncio.timeout(None if method.name == "WatchShard" else ask.timeout_s):
                    return responses, await anext(responses, None)
            except TimeoutError:
                await responses.aclose()
                raise NoAnswerError(
                    "the node did not start the stream before the timeout"
                ) from None

        goal = self._find_destination(self.table.topology, method, request)
        call = Call(nodes.balancer, goal, end_s, stream=True)
        responses, response = await self.run(call, begin)
        try:
            while response is not None:
                yield response
                response = await anext(responses, None)
        except LostError as error:
            raise errors.ShuttingDownError(f"the stream was interrupted: {error.message}") from None
        finally:
            await responses.aclose()

    async def run(
        self, call: Call, send: Send[Answer], begun: BatchedAttempt | None = None
    ) -> Answer:
        """Execute the steps of `call` until it succeeds or fails, and return its result.

        `send` makes one attempt. If `adopted` is given, that attempt is already in flight, and the
        first call of `send` must wait for it instead of sending again.
        """
        nodes = self.nodes
        step = (
            call.next() if begun is None else call.adopt(begun.plan, begun.started_s, begun.epoch)
        )
        while True:
            match step:
                case Ask() as ask:
                    try:
                        if ask.patience_s is None:
                            answer = await send(ask)
                        elif call.goal.target is Target.LEADER:
                            with nodes.led_by(ask.place.address, call.goal.shard, ask.patience_s):
                                answer = await send(ask)
                        else:
                            answer = await self._ask_two(call, ask, send)
                    except errors.MailraftError as error:
                        if nodes.closed:
                            call.end_s = 0.0
                        call.failed(error)
                    else:
                        call.answered()
                        return answer
                case Wait(pause_s):
                    await asyncio.sleep(pause_s)
                case FetchMap(timeout_s):
                    await nodes.refresh(timeout_s)
            step = call.next()

    # ---- calls to one shard ----------------------------------------------------------------------

    async def _ask(self, method: Method, request: Message, end_s: float) -> Message:
        topology = self.table.topology
        goal = self._find_destination(topology, method, request)
        level = level_of(request)
        size_bytes = request.ByteSize()
        together = (
            (method.coalesced or (small_change(method, request) and not tracing.recorded()))
            and goal.target is not Target.EXACT
            and size_bytes <= SMALL_REQUEST_MAX_BYTES
        )
        hedged = (method.name, level) if read_anywhere(goal, method) else None
        small, answer = Small(method, request, size_bytes, ""), None
        if together:
            answer = await self._fast_path.send(goal, end_s, level, small, 1, hedged)
        if answer is None or type(answer) is BatchedAttempt:
            call = Call(self.nodes.balancer, goal, end_s, hedged=hedged)
            answer = await self._keep_asking(call, small, level if together else None, answer)
        response: Message = answer
        served = getattr(response, "served", None)
        if type(served) is common_pb2.Served and served.map_epoch > topology.epoch:
            self.nodes.saw_epoch(served.map_epoch)
        return response

    async def _keep_asking(
        self, call: Call, asked: Small, level: int | None, begun: BatchedAttempt | None
    ) -> Any:
        """Run a small call with retries. A `level` of None means that the call is not batched."""
        nodes, goal, balancer = self.nodes, call.goal, self.nodes.balancer

        async def send(ask: Ask) -> Any:
            nonlocal begun
            attempt, begun, address = begun, None, ask.place.address
            with tracing.calling("try", {"shard": goal.shard, "node": address}):
                if level is None:
                    metadata = (*nodes.metadata(), *access.metadata(), *tracing.metadata())
                    with balancer.loads.measured(address, sampled=bool(call.hedged)):
                        return await nodes.pool.node(address).unary(
                            asked.method, asked.request, ask.timeout_s, metadata, asked.size_bytes
                        )
                if attempt is None:
                    item = Small(
                        asked.method, asked.request, asked.size_bytes, tracing.traceparent()
                    )
                    attempt = BatchedAttempt(
                        balancer, self.lanes, goal, ask, balancer.now(), level, item, 1, call.hedged
                    )
                return await attempt.wait()

        return await self.run(call, send, begun)

    async def _deliver(
        self,
        part: Part,
        write_options: common_pb2.WriteOptions | None,
        end_s: float,
        begun: BatchedAttempt | None = None,
    ) -> None:
        balancer, kind = self.nodes.balancer, kind_of(write_options)
        goal = delivery_goal(
            self.table.topology, part.shard, write_options, repeatable=part.repeatable
        )

        async def send(ask: Ask) -> None:
            nonlocal begun
            attempt, begun = begun, None
            with tracing.calling("try", {"shard": part.shard, "node": ask.place.address}):
                if attempt is None:
                    message = part.message()
                    if traceparent := tracing.traceparent():
                        message.traceparent = traceparent
                    units = UNITS_OF_ONE if len(part.waiting) == 1 else units_of(message)
                    attempt = BatchedAttempt(
                        balancer, self.lanes, goal, ask, balancer.now(), kind, message, units, None
                    )
                part.answered((await attempt.wait()).recipients[:])

        try:
            await self.run(Call(balancer, goal, end_s), send, begun)
        except errors.MailraftError as error:
            part.failed(error)

    async def _ask_two(self, call: Call, first: Ask, send: Send[Answer]) -> Answer:
        """Send a read, send it to a second replica if it is slow, and return the first response.

        The slower attempt is cancelled. If both replicas fail, the error of the first replica is
        raised.
        """
        second: asyncio.Task[Answer] | None = None

        def ask_second() -> None:
            nonlocal second
            ask = call.second()
            if ask is not None:
                second = asyncio.ensure_future(send(ask))
                second.add_done_callback(second_is_done)

        def second_is_done(done: asyncio.Task[Answer]) -> None:
            if not done.cancelled() and done.exception() is None:
                wait.end(NoAnswerError("another replica responded first"))

        assert first.patience_s is not None
        timer = asyncio.get_running_loop().call_later(first.patience_s, ask_second)
        wait = Interrupt({})
        try:
            # The first attempt runs in the caller's task, because a new task costs more than a
            # batched read.
            with wait:
                return await send(first)
        except errors.MailraftError:
            timer.cancel()
            if second is None:
                raise
            await asyncio.wait((second,))
            if second.exception() is not None:
                raise
            self.nodes.balancer.hedging.won += 1
            return second.result()
        finally:
            timer.cancel()
            if second is not None:
                second.cancel()

    # ---- calls to several shards -----------------------------------------------------------------

    async def _deliver_all(
        self, request: delivery_pb2.DeliverMessagesRequest, end_s: float
    ) -> delivery_pb2.DeliverMessagesResponse:
        _check_count("deliveries", len(request.deliveries), limits.DELIVERIES_PER_CALL_MAX)
        recipients = sum(len(delivery.recipients) for delivery in request.deliveries)
        if recipients > limits.RECIPIENTS_PER_CALL_MAX:
            what = f"must have at most {limits.RECIPIENTS_PER_CALL_MAX} recipients in total"
            raise errors.BadFieldError(f"deliveries: {what}", fields={"deliveries": what})
        write_options = request.write_options if request.HasField("write_options") else None
        results = await _together(
            self.deliver(delivery, write_options, end_s) for delivery in request.deliveries
        )
        return delivery_pb2.DeliverMessagesResponse(results=results)

    async def _list_accounts(self, method: Method, request: Any, end_s: float) -> Message:
        listing = Listing(self.table, request, end_s)
        while part := listing.next():
            try:
                listing.answered(await self._ask(method, *part))
            except errors.MailraftError as error:
                listing.failed(error)
        return listing.page

    async def _execute(
        self, request: batch_pb2.ExecuteRequest, end_s: float
    ) -> batch_pb2.ExecuteResponse:
        _check_count("items", len(request.items), limits.BATCH_ITEMS_MAX)
        results = await _together(self._execute_one(item, end_s) for item in request.items)
        return batch_pb2.ExecuteResponse(results=fitting(request.items, results))

    async def _execute_one(self, item: batch_pb2.BatchItem, end_s: float) -> batch_pb2.BatchResult:
        field = item.WhichOneof("request")
        if field is None:
            error = errors.BadFieldError(fields={"items": "every item must contain a request"})
            return batch_pb2.BatchResult(error=error.to_status())
        try:
            response = await self.unary(batched_method(field), getattr(item, field), end_s)
        except errors.MailraftError as error:
            return batch_pb2.BatchResult(error=error.to_status())
        result = batch_pb2.BatchResult()
        getattr(result, field).CopyFrom(response)
        return result


def fitting(
    items: Sequence[batch_pb2.BatchItem], results: Sequence[batch_pb2.BatchResult]
) -> list[batch_pb2.BatchResult]:
    """Return the results of a batch, with errors in place of those that exceed the size limit."""

    def get_mutation_id(index: int) -> bytes | None:
        field = items[index].WhichOneof("request")
        if field is None or not batched_method(field).mutation:
            return None
        return getattr(getattr(items[index], field), "request_id", b"")

    sizes_bytes = [result.ByteSize() for result in results]
    replacements = batch_limit.choose_replacements(sizes_bytes, get_mutation_id)
    return [replacements.get(index, result) for index, result in enumerate(results)]


async def _together(calls: Iterable[Coroutine[Any, Any, Answer]]) -> list[Answer]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(call) for call in calls]
    return [task.result() for task in tasks]


def _check_count(field: str, count: int, maximum: int) -> None:
    if not 1 <= count <= maximum:
        raise errors.BadFieldError(fields={field: f"must have 1 to {maximum} entries, not {count}"})


def _end_s(deadline_s: float | None) -> float:
    now_s = time.monotonic()
    if deadline_s is None:
        return now_s + limits.DEADLINE_DEFAULT_MS / 1000
    return min(deadline_s, now_s + limits.DEADLINE_MAX_MS / 1000)
