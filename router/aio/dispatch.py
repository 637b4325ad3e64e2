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
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

from google.protobuf.message import Message

from mailraft.router.aio import read_batches
from mailraft.router.aio.batched_attempts import BatchedAttempt, FirstAttemptFastPath
from mailraft.router.aio.batching import (
    SINGLE_RECIPIENT_UNITS,
    BatchQueues,
    SmallCall,
    count_units,
    make_delivery_batch_key,
)
from mailraft.router.aio.interrupt import InterruptibleWait
from mailraft.router.aio.nodes import AsyncClusterView, Refresh, run_query
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core import cold_reads, default_reads, local_map, silence
from mailraft.router.core.attempts import ReplicaTarget
from mailraft.router.core.call import AttemptPlan, Backoff, FetchMap, RoutedCall
from mailraft.router.core.compatibility import replace_unsupported_level
from mailraft.router.core.destinations import (
    encode_request_level,
    find_delivery_destination,
    find_destination,
    find_router_destination,
    get_routed_account,
    is_hedgeable,
)
from mailraft.router.core.failures import AttemptTimeoutError, LostError, make_commit_unknown
from mailraft.router.core.listing import AccountListing
from mailraft.router.core.map_refresh import CapabilitiesQuery, MapQuery
from mailraft.router.core.methods import (
    TUNNELED_METHODS,
    ApiMethod,
    Route,
    get_batched_method,
    is_small_mutation,
    is_small_read,
    is_submission,
)
from mailraft.router.core.placeholder_map import make_placeholder_map
from mailraft.router.core.recipients import ShardDelivery, check_delivery_counts, split_by_shard
from mailraft.v1 import batch_pb2, cluster_pb2, common_pb2, delivery_pb2
from mailraft.wire import batch_limit, deletions, errors, limits, tracing
from mailraft.wire import credentials as wire_credentials
from mailraft.wire.deadlines import compute_fallback_time_s
from mailraft.wire.read_defaults import choose_fallback_error

# A stream has no deadline by default, but its first response has, so that a dead node is skipped.
STREAM_START_S = 10.0
# A request larger than this is never batched.
SMALL_REQUEST_MAX_BYTES = 64 * 1024
# An append may wait for merges of threads, so submissions share no batch with other mutations.
_SUBMISSION_BATCH_KEY = -1_000

type SendAttempt[Result] = Callable[[AttemptPlan], Coroutine[Any, Any, Result]]


class _StartedStream(NamedTuple):
    address: str
    responses: AsyncGenerator[Message]
    first_response: Message | None
    is_movable: bool  # Another node could serve the rest of the stream.


def _import_access() -> Any:
    """Import the access rules, which take long to load and which only a server needs."""
    from mailraft.wire.server import access  # noqa: PLC0415

    return access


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
        names_caller: Whether requests name the caller of the current task, as only a router may.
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
        pool: ConnectionPool | None = None,
        seeds: Sequence[str] = (),
        names_caller: bool = True,
    ) -> None:
        self._access = _import_access() if names_caller else None
        self.nodes = AsyncClusterView(
            cluster_map,
            pool or ConnectionPool(credentials),
            refresh=refresh,
            zone=zone,
            seeds=seeds,
        )
        self.table = self.nodes.table
        self.queues = BatchQueues(self.nodes)
        self._fast_path = FirstAttemptFastPath(self.nodes.balancer, self.queues)
        self._capabilities, self._direct = capabilities, direct
        self._find_destination = find_destination if direct else find_router_destination

    @classmethod
    async def connect(
        cls,
        addresses: Sequence[str],
        credentials: wire_credentials.AnyCredentials,
        *,
        zone: str = "",
        direct: bool = True,
        names_caller: bool = False,
        capabilities: cluster_pb2.GetCapabilitiesResponse | None = None,
    ) -> Dispatcher:
        """Return a dispatcher that uses the cluster map of the first node or router that responds.

        If `direct` is False, the addresses are routers, and every request is sent through them.
        They are asked for their capabilities unless those are given.
        """
        metadata = _import_access().FORWARDED_METADATA if names_caller else ()
        pool = ConnectionPool(credentials, metadata=metadata)
        try:
            if direct:
                cluster_map = await run_query(pool, MapQuery(addresses))
                return cls(
                    cluster_map,
                    credentials,
                    zone=zone,
                    pool=pool,
                    seeds=addresses,
                    names_caller=names_caller,
                )
            if capabilities is None:
                capabilities = await run_query(pool, CapabilitiesQuery(addresses))
            placeholder_map = make_placeholder_map(addresses, capabilities)

            async def refresh() -> cluster_pb2.ClusterMap:
                return placeholder_map

            return cls(
                placeholder_map,
                credentials,
                refresh=refresh,
                capabilities=capabilities,
                direct=False,
                pool=pool,
                names_caller=names_caller,
            )
        except BaseException:
            await pool.close()
            raise

    async def close(self) -> None:
        """Cancel all calls and close all connections."""
        await self.nodes.close()  # This comes first, because the queues wait for their calls.
        await self.queues.close()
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
        end_s, topology, first = _resolve_deadline_s(deadline_s), self.table.topology, None
        recipients = delivery.recipients
        if len(recipients) == 1:
            shard, idempotent = (
                topology.find_shard(recipients[0].account_id),
                bool(delivery.request_id),
            )
            destination = find_delivery_destination(
                topology, shard, write_options, idempotent=idempotent
            )
            first = await self._fast_path.send(
                destination,
                end_s,
                make_delivery_batch_key(write_options),
                delivery,
                SINGLE_RECIPIENT_UNITS,
            )
            if isinstance(first, delivery_pb2.DeliveryResult):
                return first
        with tracing.span("deliver", parent=delivery.traceparent):
            parts, results = split_by_shard(delivery, topology.find_shard)
            if len(parts) == 1:
                await self._deliver_to_shard(parts[0], write_options, end_s, first)
            else:
                await _run_concurrently(
                    self._deliver_to_shard(part, write_options, end_s) for part in parts
                )
            return delivery_pb2.DeliveryResult(recipients=results)

    async def unary(
        self, method: ApiMethod, request: Message, deadline_s: float | None = None
    ) -> Message:
        """Send any unary request of the API and return its response, retrying until the
        deadline.
        """
        end_s = _resolve_deadline_s(deadline_s)
        if not method.coalesced and self._direct:
            if isinstance(request, delivery_pb2.DeliverMessagesRequest):
                return await self._deliver_all(request, end_s)
            if isinstance(request, batch_pb2.ExecuteRequest):
                return await self._execute(request, end_s)
            if method.route is Route.EVERY_SHARD:
                return await self._list_accounts(method, request, end_s)
            if method.route is Route.MAP:
                local_response = local_map.respond_locally(self.table, request, self._capabilities)
                if local_response is not None:
                    return local_response
        try:
            if not cold_reads.may_defer(request):
                return await self._call_shard(method, request, end_s)
            if not cold_reads.is_bulk_read(request):
                with cold_reads.DeferredColdRead(request):
                    return await self._call_shard(method, request, end_s)
            return await self._call_shard(method, request, end_s, is_cold=True)
        except errors.CommitUnknownError as error:
            raise make_commit_unknown(error, getattr(request, "request_id", b"")) from None

    async def stream(
        self,
        method: ApiMethod,
        request: Message,
        deadline_s: float | None = None,
        start_timeout_s: float | None = None,
    ) -> AsyncGenerator[Message]:
        """Yield the responses of a server-streaming call.

        Another node is tried only before the first response. If the stream breaks later,
        UnavailableError is raised and the caller must resume from its own position.
        `start_timeout_s` limits the wait for the first response, over all attempts.
        """
        nodes = self.nodes
        if isinstance(request, cluster_pb2.WatchClusterMapRequest):
            for update in local_map.generate_updates(self.table, request):
                version = self.table.version
                yield update
                await nodes.wait_for_change(version, local_map.HEARTBEAT_S)
        end_s = deadline_s or time.monotonic() + STREAM_START_S
        if start_timeout_s is not None:
            end_s = min(end_s, time.monotonic() + start_timeout_s)
        start = partial(self._start_stream, method, deadline_s)
        is_fallback = False
        if self._direct and default_reads.may_fall_back(self.table.topology, method, request):
            started, is_fallback = await _read_or_fall_back(start, request, end_s)
        else:
            started = await start(request, end_s)
        address, responses, response, is_movable = started
        is_probed = is_movable and silence.is_download(method)
        try:
            if is_fallback and response is not None:
                default_reads.mark_fallback(response)
            while response is not None:
                yield response
                async with asyncio.timeout(silence.get_limit_s(nodes.balancer, method)):
                    with nodes.monitor_node(address) if is_probed else nullcontext():
                        response = await anext(responses, None)
        except TimeoutError:
            raise silence.abandon_node(nodes.balancer, address) from None
        except errors.ReplicaLaggingError:
            # A node that can send but not receive would leave the next stream unanswered.
            nodes.balancer.loads.mark_suspect(address)
            raise
        except LostError as error:
            raise errors.ShuttingDownError(f"the stream was interrupted: {error.message}") from None
        finally:
            await responses.aclose()

    async def _start_stream(
        self, method: ApiMethod, deadline_s: float | None, request: Message, end_s: float
    ) -> _StartedStream:
        """Open a stream before `end_s`, and return it with its first response."""
        nodes = self.nodes

        async def start_stream(call: RoutedCall, plan: AttemptPlan) -> _StartedStream:
            remaining_s = None if deadline_s is None else max(0.001, deadline_s - time.monotonic())
            metadata = (*nodes.make_metadata(), *self._build_caller_metadata(method))
            node = nodes.pool.get_connection(plan.endpoint.address, streams=True)
            responses = node.stream(method, request, remaining_s, metadata)
            limit_s = silence.get_start_limit_s(nodes.balancer, method, request)
            # In an earlier release, WatchShard may send nothing until the shard changes.
            if method.name != "WatchShard":
                limit_s = min(limit_s or plan.timeout_s, plan.timeout_s)
            try:
                async with asyncio.timeout(limit_s):
                    first = await anext(responses, None)
            except TimeoutError:
                await responses.aclose()
                raise AttemptTimeoutError(
                    "the node did not start the stream before the timeout"
                ) from None
            return _StartedStream(plan.endpoint.address, responses, first, call.is_movable_read)

        replace_unsupported_level(request, self.table.topology, self._capabilities)
        destination = self._find_destination(self.table.topology, method, request)
        get_account = partial(get_routed_account, method, request)
        if cold_reads.may_defer(request):
            with cold_reads.DeferredColdRead(request):
                call = RoutedCall(nodes.balancer, destination, end_s, get_account=get_account)
                return await self.run(call, partial(start_stream, call))
            destination = cold_reads.to_cold_destination(destination)
        call = RoutedCall(nodes.balancer, destination, end_s, get_account=get_account)
        return await self.run(call, partial(start_stream, call))

    async def run[Result](
        self, call: RoutedCall, send: SendAttempt[Result], adopted: BatchedAttempt | None = None
    ) -> Result:
        """Execute the steps of `call` until it succeeds or fails, and return its result.

        `send` makes one attempt. If `adopted` is given, that attempt is already in flight, and the
        first call of `send` must wait for it instead of sending again.
        """
        nodes = self.nodes
        step = (
            call.next_step()
            if adopted is None
            else call.adopt(adopted.plan, adopted.started_s, adopted.epoch)
        )
        while True:
            match step:
                case AttemptPlan() as plan:
                    try:
                        if plan.slow_after_s is None and call.needs_silence_probe(plan):
                            with nodes.monitor_node(plan.endpoint.address):
                                outcome = await send(plan)
                        elif plan.slow_after_s is None:
                            outcome = await send(plan)
                        elif call.destination.target is ReplicaTarget.LEADER:
                            with nodes.monitor_leader(
                                plan.endpoint.address, call.destination.shard, plan.slow_after_s
                            ):
                                outcome = await send(plan)
                        else:
                            outcome = await self._send_hedged(call, plan, send)
                    except errors.MailraftError as error:
                        if nodes.closed:
                            call.end_s = 0.0
                        call.record_failure(error)
                    else:
                        call.record_success()
                        return outcome
                case Backoff(pause_s):
                    await asyncio.sleep(pause_s)
                case FetchMap(timeout_s):
                    await nodes.refresh(timeout_s)
            step = call.next_step()

    def _build_caller_metadata(self, method: ApiMethod) -> tuple[tuple[str, str], ...]:
        return self._access.build_forwarding_metadata(method.path) if self._access else ()

    # ---- calls to one shard ----------------------------------------------------------------------

    async def _call_shard(
        self, method: ApiMethod, request: Message, end_s: float, *, is_cold: bool = False
    ) -> Message:
        if not (self._direct and default_reads.may_fall_back(self.table.topology, method, request)):
            return await self._call_replicas(method, is_cold, request, end_s)
        send = partial(self._call_replicas, method, is_cold)
        response, is_fallback = await _read_or_fall_back(send, request, end_s)
        if is_fallback:
            default_reads.mark_fallback(response)
        return response

    async def _call_replicas(
        self, method: ApiMethod, is_cold: bool, request: Message, end_s: float
    ) -> Message:
        topology = self.table.topology
        replace_unsupported_level(request, topology, self._capabilities)
        destination = self._find_destination(topology, method, request)
        level = encode_request_level(request)
        if method.mutation and is_submission(request):
            level += _SUBMISSION_BATCH_KEY
        size_bytes = request.ByteSize()
        is_batched = (
            (
                is_small_read(method, request)
                or (is_small_mutation(method, request) and not tracing.recorded_traceparent())
            )
            and destination.target is not ReplicaTarget.EXACT
            and size_bytes <= SMALL_REQUEST_MAX_BYTES
        )
        hedge_key = (method.name, level) if is_hedgeable(destination, method) else None
        if is_cold:
            destination = cold_reads.to_cold_destination(destination)
            is_batched, hedge_key = False, None
        small_call, outcome = SmallCall(method, request, size_bytes, ""), None
        if is_batched:
            if self._access and deletions.may_delete(request):
                small_call.caller = self._access.build_item_caller()
            outcome = await self._fast_path.send(
                destination, end_s, level, small_call, 1, hedge_key
            )
        if outcome is None or type(outcome) is BatchedAttempt:
            get_account = partial(get_routed_account, method, request)
            call = RoutedCall(
                self.nodes.balancer,
                destination,
                end_s,
                hedge_key=hedge_key,
                get_account=get_account,
            )
            outcome = await self._call_with_retries(
                call, small_call, level if is_batched else None, outcome
            )
        response: Message = outcome
        served = getattr(response, "served", None)
        if type(served) is common_pb2.Served and served.map_epoch > topology.epoch:
            self.nodes.observe_epoch(served.map_epoch)
        return response

    def _may_tunnel(self, small_call: SmallCall) -> bool:
        """Return whether a call that is not batched is frequent and small enough for a tunnel."""
        return (
            self._direct  # A node does not forward the calls of a tunnel.
            and small_call.method.name in TUNNELED_METHODS
            and small_call.size_bytes <= SMALL_REQUEST_MAX_BYTES
        )

    async def _call_with_retries(
        self,
        call: RoutedCall,
        small_call: SmallCall,
        level: int | None,
        adopted: BatchedAttempt | None,
    ) -> Any:
        """Run a small call with retries. A `level` of None means that the call is not batched."""
        nodes, balancer = self.nodes, self.nodes.balancer

        async def send(plan: AttemptPlan) -> Any:
            nonlocal adopted
            attempt, adopted, address = adopted, None, plan.endpoint.address
            destination = call.destination
            with tracing.client_span("try", {"shard": destination.shard, "node": address}):
                if level is None:
                    caller = self._build_caller_metadata(small_call.method)
                    metadata = (*nodes.make_metadata(), *caller, *tracing.build_metadata())
                    # A tunnel cannot name the caller for the node's access checks and audit log.
                    is_tunneled = not caller and self._may_tunnel(small_call)
                    is_large = (
                        small_call.size_bytes > limits.RPC_MAX_BYTES
                        and small_call.method.route is Route.GATEWAY
                    )
                    with balancer.loads.measure_attempt(address, sampled=bool(call.hedge_key)):
                        return await nodes.pool.get_connection(address, streams=is_large).unary(
                            small_call.method,
                            small_call.request,
                            plan.timeout_s,
                            metadata,
                            small_call.size_bytes,
                            frequent=is_tunneled,
                        )
                if attempt is None:
                    item = SmallCall(
                        small_call.method,
                        small_call.request,
                        small_call.size_bytes,
                        tracing.traceparent(),
                        small_call.caller,
                    )
                    attempt = BatchedAttempt(
                        balancer,
                        self.queues,
                        destination,
                        plan,
                        balancer.now(),
                        level,
                        item,
                        1,
                        call.hedge_key,
                    )
                return await attempt.wait()

        return await self.run(call, send, adopted)

    async def _deliver_to_shard(
        self,
        part: ShardDelivery,
        write_options: common_pb2.WriteOptions | None,
        end_s: float,
        adopted: BatchedAttempt | None = None,
    ) -> None:
        balancer, batch_key = self.nodes.balancer, make_delivery_batch_key(write_options)
        destination = find_delivery_destination(
            self.table.topology, part.shard, write_options, idempotent=part.idempotent
        )
        call = RoutedCall(balancer, destination, end_s, get_account=part.get_next_account)

        async def send(plan: AttemptPlan) -> None:
            nonlocal adopted
            attempt, adopted, destination = adopted, None, call.destination
            with tracing.client_span(
                "try", {"shard": destination.shard, "node": plan.endpoint.address}
            ):
                if attempt is None:
                    message = part.build_request()
                    if traceparent := tracing.traceparent():
                        message.traceparent = traceparent
                    units = (
                        SINGLE_RECIPIENT_UNITS if len(part.pending) == 1 else count_units(message)
                    )
                    attempt = BatchedAttempt(
                        balancer,
                        self.queues,
                        destination,
                        plan,
                        balancer.now(),
                        batch_key,
                        message,
                        units,
                        None,
                    )
                part.record_results((await attempt.wait()).recipients[:])

        try:
            await self.run(call, send, adopted)
        except errors.MailraftError as error:
            part.record_failure(error)

    async def _send_hedged[Result](
        self, call: RoutedCall, first: AttemptPlan, send: SendAttempt[Result]
    ) -> Result:
        """Send a read, send it to a second replica if it is slow, and return the first response.

        The slower attempt is cancelled. If both replicas fail, the error of the first replica is
        raised.
        """
        second: asyncio.Task[Result] | None = None

        def start_second() -> None:
            nonlocal second
            plan = call.plan_hedge()
            if plan is not None:
                second = asyncio.ensure_future(send(plan))
                second.add_done_callback(on_second_done)

        def on_second_done(done: asyncio.Task[Result]) -> None:
            if not done.cancelled() and done.exception() is None:
                wait.interrupt(AttemptTimeoutError("another replica responded first"))

        assert first.slow_after_s is not None
        timer = asyncio.get_running_loop().call_later(first.slow_after_s, start_second)
        wait = InterruptibleWait({})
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
        check_delivery_counts(request)
        write_options = request.write_options if request.HasField("write_options") else None
        results = await _run_concurrently(
            self.deliver(delivery, write_options, end_s) for delivery in request.deliveries
        )
        return delivery_pb2.DeliverMessagesResponse(results=results)

    async def _list_accounts(self, method: ApiMethod, request: Any, end_s: float) -> Message:
        listing = AccountListing(self.table, request, end_s)
        while shard_request := listing.next_request():
            try:
                listing.record_success(await self._call_shard(method, *shard_request))
            except errors.MailraftError as error:
                listing.record_failure(error)
        return listing.page

    async def _execute(
        self, request: batch_pb2.ExecuteRequest, end_s: float
    ) -> batch_pb2.ExecuteResponse:
        _check_count("items", len(request.items), limits.BATCH_ITEMS_MAX)
        # Each result is written in place, because a copy of a result also copies its body.
        response = batch_pb2.ExecuteResponse()
        items = request.items[:]
        results = [response.results.add() for _ in items]
        await read_batches.try_reads(self.nodes, self.queues, items, results, end_s)
        await _run_concurrently(
            self._execute_one(item, result, end_s)
            for item, result in zip(items, results, strict=True)
            if result.WhichOneof("result") is None
        )
        for result, fitted in zip(results, fit_results(items, results), strict=True):
            if fitted is not result:
                result.CopyFrom(fitted)
        return response

    async def _execute_one(
        self, item: batch_pb2.BatchItem, result: batch_pb2.BatchResult, end_s: float
    ) -> None:
        field = item.WhichOneof("request")
        try:
            if field is None:
                raise errors.BadFieldError(fields={"items": "every item must contain a request"})
            response = await self.unary(get_batched_method(field), getattr(item, field), end_s)
        except errors.MailraftError as error:
            result.error.CopyFrom(error.to_status())
        else:
            getattr(result, field).CopyFrom(response)


def fit_results(
    items: Sequence[batch_pb2.BatchItem], results: Sequence[batch_pb2.BatchResult]
) -> list[batch_pb2.BatchResult]:
    """Return the results of a batch, with errors in place of those that exceed the size limit."""

    def get_mutation_id(index: int) -> bytes | None:
        field = items[index].WhichOneof("request")
        if field is None or not get_batched_method(field).mutation:
            return None
        return getattr(getattr(items[index], field), "request_id", b"")

    sizes_bytes = [result.ByteSize() for result in results]
    replacements = batch_limit.choose_replacements(sizes_bytes, get_mutation_id)
    return [replacements.get(index, result) for index, result in enumerate(results)]


async def _read_or_fall_back[Result](
    send: Callable[[Message, float], Coroutine[Any, Any, Result]], request: Any, end_s: float
) -> tuple[Result, bool]:
    """Send a default read, and return its result and whether it had to fall back."""
    request.read_options.defer_fallback = True
    try:
        return await send(request, compute_fallback_time_s(time.monotonic(), end_s)), False
    except default_reads.FALLBACK_ERRORS as error:
        cause = error
    finally:
        request.read_options.defer_fallback = False
    try:
        return await send(default_reads.make_fallback(request), end_s), True
    except errors.NotFoundError as absence:
        raise choose_fallback_error(absence, cause) from None


async def _run_concurrently[Result](calls: Iterable[Coroutine[Any, Any, Result]]) -> list[Result]:
    pending = list(calls)
    if len(pending) == 1:  # A task would cost three more iterations of the event loop.
        return [await pending[0]]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(call) for call in pending]
    return [task.result() for task in tasks]


def _check_count(field: str, count: int, maximum: int) -> None:
    if not 1 <= count <= maximum:
        raise errors.BadFieldError(fields={field: f"must have 1 to {maximum} entries, not {count}"})


def _resolve_deadline_s(deadline_s: float | None) -> float:
    now_s = time.monotonic()
    if deadline_s is None:
        return now_s + limits.DEADLINE_DEFAULT_MS / 1000
    return min(deadline_s, now_s + limits.DEADLINE_MAX_MS / 1000)
