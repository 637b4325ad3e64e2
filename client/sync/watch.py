"""Watch for Client: the accounts of many watches, over as few streams to the nodes as it takes. A
thread reads each (a greenlet under gevent).
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any

import grpc

from mailraft.client.watching import Watching
from mailraft.router.blocking.nodes import Nodes
from mailraft.router.core.attempts import Goal, Target
from mailraft.router.core.call import Ask, Call
from mailraft.router.core.methods import METHODS
from mailraft.router.core.subscriptions import (
    EVENTS_WAITING_MAX,
    HEARTBEAT_S,
    SILENT_S,
    Subscriptions,
)
from mailraft.v1 import change_pb2
from mailraft.wire import errors

_WATCH = METHODS["/mailraft.v1.MessageService/Watch"]


class Watches:
    """Of a whole client, so that they can share streams. Usable from several threads."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()  # of all streams and their subscriptions
        self._streams: dict[str, list[_Stream]] = {}  # by address

    def watch(
        self, watching: Watching, shard_of: Callable[[str], int]
    ) -> Generator[change_pb2.WatchResponse, None, None]:
        """Until one of the streams breaks, or events are not read: that ends it, as its error."""
        watch = _Watch()
        where: dict[str, _Stream] = {}  # by account

        def ask(requests: Sequence[change_pb2.WatchRequest]) -> None:
            for request in requests:
                account_id = request.account_id
                if request.HasField("unsubscribe"):
                    with self._lock:
                        where.pop(account_id).leave(account_id, watch)
                        end = change_pb2.WatchEnd()
                        watch.put(change_pb2.WatchResponse(account_id=account_id, end=end))
                    continue
                goal = Goal(shard_of(account_id), Target.LEADER)
                step = Call(self._nodes.balancer, goal, math.inf, stream=True).next()
                assert isinstance(step, Ask)
                where[account_id] = self._subscribe(step.place.address, request, watch)

        try:
            with watching.waking(watch.due.set):
                ask(watching.requests())
                while True:
                    yield from watch.take(lambda: ask(watching.more_requests()))
                    for stream in set(where.values()):
                        stream.check()
                    heartbeat = change_pb2.WatchHeartbeat(time_ms=time.time_ns() // 1_000_000)
                    yield change_pb2.WatchResponse(heartbeat=heartbeat)
        finally:
            with self._lock:
                for account_id, stream in where.items():
                    stream.leave(account_id, watch)

    def _subscribe(self, address: str, request: change_pb2.WatchRequest, watch: _Watch) -> _Stream:
        with self._lock:
            streams = self._streams.setdefault(address, [])
            room = (it for it in streams if it.subscriptions.has_room(request.account_id))
            stream = next(room, None) or _Stream(self._nodes, address, streams, self._lock)
            stream.subscriptions.add(request.account_id, watch)
            stream.asked.put(request)
            return stream


class _Watch:
    """The events that a caller has not read yet."""

    def __init__(self) -> None:
        self._events: deque[change_pb2.WatchResponse] = deque()
        self.due = threading.Event()
        self._error: errors.MailraftError | None = None

    def put(self, event: change_pb2.WatchResponse) -> None:
        if len(self._events) >= EVENTS_WAITING_MAX:
            self.end(errors.OverloadedError(f"{EVENTS_WAITING_MAX} events were not read"))
        if self._error is None:
            self._events.append(event)
            self.due.set()

    def end(self, error: errors.MailraftError) -> None:
        self._error = self._error or error
        self.due.set()

    def take(self, ask_more: Callable[[], None]) -> Iterator[change_pb2.WatchResponse]:
        """Events as they come, until none has for a while. Raises what ended the watch."""
        while True:
            self.due.clear()  # first: what comes from here on sets it again
            ask_more()
            while self._events:
                yield self._events.popleft()
                ask_more()
            if self._error is not None:
                raise self._error
            if not self.due.wait(HEARTBEAT_S):
                return


class _Stream:
    """A stream to a node, in the list `among` for as long as others can join it."""

    def __init__(
        self, nodes: Nodes, address: str, among: list[_Stream], lock: threading.Lock
    ) -> None:
        self.subscriptions: Subscriptions[_Watch] = Subscriptions()
        self.asked: queue.Queue[change_pb2.WatchRequest | None] = queue.Queue()
        self._nodes, self._address, self._among, self._lock = nodes, address, among, lock
        self._heard_s = time.monotonic()
        self._call = nodes.open(address, _WATCH, iter(self.asked.get, None), None)
        threading.Thread(target=self._read, args=(self._call,), daemon=True).start()
        among.append(self)

    def leave(self, account_id: str, watch: _Watch) -> None:
        """The watch of an account has no more use for it. The last one ends the stream."""
        if self.subscriptions.watches.get(account_id) is watch:
            self.asked.put(self.subscriptions.leave(account_id))
            if not self.subscriptions.watches:
                self._join_no_more()
                self._call.cancel()

    def check(self) -> None:
        """End it if the node has sent nothing for so long, not even a heartbeat."""
        if time.monotonic() - self._heard_s > SILENT_S:
            self._nodes.balancer.loads.lost(self._address)
            self._call.cancel()

    # ---- inside ----------------------------------------------------------------------------------

    def _read(self, call: Any) -> None:
        error: errors.MailraftError = errors.ShuttingDownError(f"{self._address} ended the stream")
        try:
            for response in call:
                self._heard_s = time.monotonic()
                with self._lock:
                    watch = self.subscriptions.take(response)
                    if watch is not None:
                        watch.put(response)
        except grpc.RpcError as failed:
            error = self._nodes.failure(self._address, failed)
        with self._lock:
            self._join_no_more()
            watches = set(self.subscriptions.watches.values())
        for watch in watches:
            watch.end(error)

    def _join_no_more(self) -> None:
        if self in self._among:
            self._among.remove(self)
            self.asked.put(None)  # ends the thread of gRPC that sends requests
