"""Watch: the accounts of many callers, over as few streams to the nodes as it takes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import Any

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.nodes import Nodes
from mailraft.router.core.attempts import Goal, Target
from mailraft.router.core.call import Ask, Call
from mailraft.router.core.methods import METHODS
from mailraft.router.core.subscriptions import (
    ACCOUNTS_PER_STREAM_MAX,
    EVENTS_WAITING_MAX,
    HEARTBEAT_S,
    SILENT_S,
    Subscriptions,
)
from mailraft.v1 import change_pb2, error_pb2
from mailraft.wire import errors, limits
from mailraft.wire.server import access

# A node that does not read what is asked of it keeps a caller's next request waiting for so long.
SUBSCRIBE_TIMEOUT_S = 5.0

_WATCH = METHODS["/mailraft.v1.MessageService/Watch"]


class Watches:
    """Of a whole process, so that they can share the streams to the nodes."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._streams: dict[str, list[_Stream]] = {}  # by address

    async def watch(
        self, requests: AsyncIterator[change_pb2.WatchRequest]
    ) -> AsyncGenerator[change_pb2.WatchResponse, None]:
        """Carry a caller's requests to the nodes and yield their events, until it ends its side.

        When a node's stream ends, each of its accounts gets a WatchEnd with a retryable reason. The
        caller subscribes again from the state it has, and is led to a node that lives.
        """
        watch = _Watch(self._dispatcher, self._streams)
        reading = asyncio.ensure_future(watch.read(requests))
        reading.add_done_callback(lambda _: watch.due.set())
        try:
            while True:
                while watch.events:
                    yield watch.events.popleft()
                watch.taken.set()
                if watch.slow:
                    raise errors.OverloadedError(f"{EVENTS_WAITING_MAX} events were not read")
                if reading.done():
                    reading.result()  # raises what reading raised
                    return
                watch.due.clear()
                try:
                    async with asyncio.timeout(HEARTBEAT_S):
                        await watch.due.wait()
                except TimeoutError:
                    heartbeat = change_pb2.WatchHeartbeat(time_ms=time.time_ns() // 1_000_000)
                    yield change_pb2.WatchResponse(heartbeat=heartbeat)
        finally:
            reading.cancel()
            watch.close()


class _Watch:
    """One caller's accounts, and the events that it has not read yet."""

    def __init__(self, dispatcher: Dispatcher, streams: dict[str, list[_Stream]]) -> None:
        self._nodes, self._run, self._streams = dispatcher.nodes, dispatcher.run, streams
        self._where: dict[str, _Stream] = {}  # by account
        self.events: deque[change_pb2.WatchResponse] = deque()
        self.due = asyncio.Event()
        self.taken = asyncio.Event()  # all events were
        self.slow = False

    async def read(self, requests: AsyncIterator[change_pb2.WatchRequest]) -> None:
        async for request in requests:
            if len(request.account_id) > limits.ACCOUNT_ID_MAX_BYTES:
                # Nothing of it is kept but the answer, and no two of these.
                what = f"account_id: 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes"
                self.taken.clear()
                self.end(request.account_id, errors.BadFieldError(what))
                await self.taken.wait()
                continue
            try:
                access.check_account(request.account_id)
                if request.WhichOneof("action") == "unsubscribe":
                    self._leave(request.account_id)
                    self.end(request.account_id, None)
                else:
                    await self._subscribe(request)
            except errors.MailraftError as error:
                self._leave(request.account_id)
                self.end(request.account_id, error)

    def put(self, response: change_pb2.WatchResponse) -> None:
        if response.WhichOneof("event") == "end":
            self._where.pop(response.account_id, None)
            if response.end.reason == error_pb2.ERROR_REASON_STALE_ROUTE:
                self._nodes.saw_epoch(self._nodes.table.epoch + 1)  # the node has a newer map
        if not self.slow and len(self.events) < EVENTS_WAITING_MAX:
            self.events.append(response)
        else:
            self.slow = True
        self.due.set()

    def end(self, account_id: str, error: errors.MailraftError | None) -> None:
        """The caller hears no more of an account; None: it asked for that."""
        end = change_pb2.WatchEnd()
        if error is not None:
            end.code, end.reason, end.message = error.code.value[0], error.reason, error.message
        self.put(change_pb2.WatchResponse(account_id=account_id, end=end))

    def close(self) -> None:
        for account_id in list(self._where):
            self._leave(account_id)

    # ---- inside ----------------------------------------------------------------------------------

    def _leave(self, account_id: str) -> None:
        stream = self._where.pop(account_id, None)
        if stream is not None:
            stream.leave(account_id)

    async def _subscribe(self, request: change_pb2.WatchRequest) -> None:
        account_id = request.account_id
        known = self._where.get(account_id)
        if known is not None:  # where it is already, so that no event comes twice
            await known.ask(request)
            return
        if len(self._where) >= ACCOUNTS_PER_STREAM_MAX:
            metadata = {"limit": "watched_accounts_per_stream", "max": str(ACCOUNTS_PER_STREAM_MAX)}
            raise errors.LimitReachedError(metadata=metadata)

        async def subscribe(ask: Ask) -> None:
            stream = self._stream(ask.place.address, account_id)
            self._where[account_id] = stream
            stream.subscriptions.add(account_id, self)
            try:
                await stream.ask(request)
            except errors.MailraftError:
                self._leave(account_id)
                raise

        # Any replica has the events; the leader has them first.
        goal = Goal(self._nodes.table.topology.shard_of(account_id), Target.LEADER)
        end_s = time.monotonic() + limits.DEADLINE_DEFAULT_MS / 1000
        await self._run(Call(self._nodes.balancer, goal, end_s, stream=True), subscribe)

    def _stream(self, address: str, account_id: str) -> _Stream:
        streams = self._streams.setdefault(address, [])
        for stream in streams:
            if stream.subscriptions.has_room(account_id):
                return stream
        return _Stream(self._nodes, address, streams)


class _Stream:
    """A stream to a node, in the list `among` for as long as others can join it."""

    def __init__(self, nodes: Nodes, address: str, among: list[_Stream]) -> None:
        self.subscriptions: Subscriptions[_Watch] = Subscriptions()
        self._nodes, self._address, self._among = nodes, address, among
        self._asked: asyncio.Queue[change_pb2.WatchRequest] = asyncio.Queue()
        self._opened = asyncio.Event()
        self._error: errors.MailraftError | None = None  # that it ended with
        self._task = asyncio.ensure_future(self._run())
        among.append(self)

    async def ask(self, request: change_pb2.WatchRequest) -> None:
        """Until the node has taken it. Raises what ended the stream."""
        await self._opened.wait()
        if self._error is not None:
            raise self._error
        self._asked.put_nowait(request)
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBSCRIBE_TIMEOUT_S):
                await self._asked.join()

    def leave(self, account_id: str) -> None:
        """The watch of an account has no more use for it. The last one ends the stream."""
        if account_id in self.subscriptions.watches:
            self._asked.put_nowait(self.subscriptions.leave(account_id))
            if not self.subscriptions.watches:
                self._task.cancel()
                self._ended(errors.ShuttingDownError("nobody watches here any more"))

    # ---- inside ----------------------------------------------------------------------------------

    async def _run(self) -> None:
        node = self._nodes.pool.node(self._address, streams=True)
        try:
            call = await node.open_stream(_WATCH, None, self._nodes.metadata())
        except errors.MailraftError as refused:
            self._ended(refused)
            return
        self._opened.set()
        writing = asyncio.ensure_future(self._write(call))
        error: errors.MailraftError = errors.ShuttingDownError(f"{self._address} ended the stream")
        try:
            await self._read(call)
        except TimeoutError:
            self._nodes.balancer.loads.lost(self._address)
            error = errors.ShuttingDownError(f"{self._address} is silent")
        except grpc.aio.AioRpcError as failed:
            error = node.failure(failed)
            if not error.reason:
                error = errors.ShuttingDownError(error.message)
        finally:
            writing.cancel()
            call.cancel()
            self._ended(error)
            for account_id, watch in list(self.subscriptions.watches.items()):
                watch.end(account_id, error)

    async def _write(self, call: Any) -> None:
        # Here alone: gRPC takes one message at a time, and a write that is cancelled ends the call.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # _read raises why
            while True:
                request = await self._asked.get()
                try:
                    await call.write(request)
                finally:
                    self._asked.task_done()

    async def _read(self, call: Any) -> None:
        responses = aiter(call)
        while True:
            async with asyncio.timeout(SILENT_S):
                response = await anext(responses, None)
            if response is None:
                return
            watch = self.subscriptions.take(response)
            if watch is not None:
                watch.put(response)

    def _ended(self, error: errors.MailraftError) -> None:
        """Nobody joins it any more, or waits for it."""
        if self in self._among:
            self._among.remove(self)
        self._error = error
        self._opened.set()
        while not self._asked.empty():
            self._asked.get_nowait()
            self._asked.task_done()
