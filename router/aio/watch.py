"""The asyncio driver of the watch state machine in mailraft.router.core.watch."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import Any

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.call import AttemptPlan, RoutedCall
from mailraft.router.core.methods import METHODS
from mailraft.router.core.subscriptions import ACCOUNTS_PER_STREAM_MAX
from mailraft.router.core.watch import CallerWatch, WatchStream, WatchStreamPool, make_heartbeat
from mailraft.v1 import change_pb2
from mailraft.wire import errors, limits, principals
from mailraft.wire.grpc_wakeups import wakeup_socket
from mailraft.wire.heartbeats import SLOW_HEARTBEAT_S

# If a node does not read its stream, a caller's next request is delayed by at most this time.
SUBSCRIBE_TIMEOUT_S = 5.0

_WATCH = METHODS["/mailraft.v1.MessageService/Watch"]


class Watches:
    """All watches of one client or router, which share their streams to the nodes.

    A router sets `checks_principals`, because its callers may not have checked the feature level.
    """

    def __init__(self, dispatcher: Dispatcher, *, checks_principals: bool = False) -> None:
        self._dispatcher, self._checks_principals = dispatcher, checks_principals
        self._streams = WatchStreamPool(lambda address: _AsyncStream(dispatcher.nodes, address))

    async def watch(
        self, requests: AsyncIterator[change_pb2.WatchRequest]
    ) -> AsyncGenerator[change_pb2.WatchResponse]:
        """Forward a caller's requests to the nodes and yield the events, until `requests` ends.

        When the stream to a node ends, each account on it gets a WatchEnd with a retryable reason.
        The caller then subscribes again from its last state and is routed to a live node.
        """
        nodes, changed, drained = self._dispatcher.nodes, asyncio.Event(), asyncio.Event()
        watch: CallerWatch[_AsyncStream] = CallerWatch(
            changed.set, lambda: nodes.observe_epoch(nodes.table.epoch + 1)
        )
        reader = asyncio.ensure_future(self._read_requests(watch, requests, drained))
        reader.add_done_callback(lambda _: changed.set())
        try:
            while True:
                while watch.events:
                    yield watch.events.popleft()
                drained.set()
                if watch.error is not None:
                    raise watch.error
                if reader.done():
                    reader.result()  # This raises the reader's exception, if it had one.
                    return
                changed.clear()
                try:
                    async with asyncio.timeout(SLOW_HEARTBEAT_S):
                        await changed.wait()
                except TimeoutError:
                    yield make_heartbeat()
        finally:
            reader.cancel()
            watch.close()

    async def _read_requests(
        self,
        watch: CallerWatch[_AsyncStream],
        requests: AsyncIterator[change_pb2.WatchRequest],
        drained: asyncio.Event,
    ) -> None:
        # The access rules take long to load, so a client that never watches does not import them.
        from mailraft.wire.server import access  # noqa: PLC0415

        async for request in requests:
            account_id = request.account_id
            if len(account_id) > limits.ACCOUNT_ID_MAX_BYTES:
                # The rejection repeats the oversized id. To bound memory, the next request is read
                # only after the caller has received the rejection.
                message = f"account_id: must be 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes long"
                drained.clear()
                watch.end(account_id, errors.BadFieldError(message))
                await drained.wait()
                continue
            try:
                access.check_stream_request(request)
                if self._checks_principals:
                    level = self._dispatcher.table.topology.feature_level
                    principals.check_feature_level(request, level)
                if request.WhichOneof("action") == "unsubscribe":
                    watch.unsubscribe(account_id)
                else:
                    await self._subscribe(watch, request)
            except errors.MailraftError as error:
                watch.unsubscribe(account_id, error)

    async def _subscribe(
        self, watch: CallerWatch[_AsyncStream], request: change_pb2.WatchRequest
    ) -> None:
        account_id, balancer = request.account_id, self._dispatcher.nodes.balancer
        current = watch.streams.get(account_id)
        if current is not None:  # A second stream would deliver every event twice.
            await current.send_and_wait(request)
            return
        if len(watch.streams) >= ACCOUNTS_PER_STREAM_MAX:
            metadata = {"limit": "watched_accounts_per_stream", "max": str(ACCOUNTS_PER_STREAM_MAX)}
            raise errors.LimitReachedError(metadata=metadata)

        async def send(attempt: AttemptPlan) -> None:
            stream = self._streams.acquire(attempt.endpoint.address, account_id)
            watch.subscribe(account_id, stream)
            try:
                await stream.send_and_wait(request)
            except errors.MailraftError:
                watch.leave(account_id)
                raise

        # Every replica has the events, but the leader has them first.
        destination = Destination(
            balancer.table.topology.find_shard(account_id), ReplicaTarget.LEADER
        )
        end_s = time.monotonic() + limits.DEADLINE_DEFAULT_MS / 1000
        call = RoutedCall(balancer, destination, end_s, stream=True, get_account=lambda: account_id)
        call.avoid_failed_watch()
        await self._dispatcher.run(call, send)


class _AsyncStream(WatchStream):
    """A Watch stream to one node, served by a reader task and a writer task."""

    def __init__(self, nodes: AsyncClusterView, address: str) -> None:
        super().__init__(address, nodes.balancer)
        self._nodes = nodes
        self._requests: asyncio.Queue[change_pb2.WatchRequest] = asyncio.Queue()
        self._opened = asyncio.Event()
        self._error: errors.MailraftError | None = None  # This is set when the stream has ended.
        self._task = asyncio.ensure_future(self._run())

    def send(self, request: change_pb2.WatchRequest) -> None:
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        self._task.cancel()
        self._close(errors.ShuttingDownError("the watch stream has no subscriptions left"))

    async def send_and_wait(self, request: change_pb2.WatchRequest) -> None:
        """Send a request and wait until it is written. If the stream has ended, raise its error."""
        await self._opened.wait()
        if self._error is not None:
            raise self._error
        self.send(request)
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBSCRIBE_TIMEOUT_S):
                await self._requests.join()

    async def _run(self) -> None:
        node = self._nodes.pool.get_connection(self.address, streams=True)
        try:
            call = await node.open_stream(_WATCH, None, self._nodes.make_metadata())
        except errors.MailraftError as rejection:
            self._close(rejection)
            return
        self._opened.set()
        writer = asyncio.ensure_future(self._write(call))
        error: errors.MailraftError = errors.ShuttingDownError(f"{self.address} ended the stream")
        try:
            await self._read(call)
        except TimeoutError:
            self._nodes.balancer.loads.mark_suspect(self.address)
            error = errors.ShuttingDownError(f"{self.address} is silent: no heartbeat was received")
        except grpc.aio.AioRpcError as rpc_error:
            error = node.classify_failure(rpc_error)
            if not error.reason:
                error = errors.ShuttingDownError(error.message)
        finally:
            writer.cancel()
            call.cancel()
            self._close(error)
            for account_id, watch in list(self.subscriptions.watches.items()):
                self.record_failure(account_id)
                watch.end(account_id, error)

    async def _write(self, call: Any) -> None:
        # Only this task writes, because gRPC accepts one message at a time and a cancelled write
        # ends the call. If a write fails, _read raises the cause.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                request = await self._requests.get()
                try:
                    await call.write(request)
                finally:
                    self._requests.task_done()

    async def _read(self, call: Any) -> None:
        responses = aiter(call)
        while True:
            async with asyncio.timeout(self.silence_limit_s):
                response = await anext(responses, None)
            if response is None:
                return
            wakeup_socket.record_call()
            self.receive(response)

    def _close(self, error: errors.MailraftError) -> None:
        """Reject new subscriptions and release every task that waits in `send_and_wait`."""
        self.is_closed, self._error = True, error
        self._opened.set()
        while not self._requests.empty():
            self._requests.get_nowait()
            self._requests.task_done()
