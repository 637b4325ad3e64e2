"""The state machine that multiplexes the watches of many callers over few streams to the nodes.

This module performs no I/O and takes no locks. The asyncio and blocking drivers each subclass
WatchStream to send requests and receive responses.
"""

from __future__ import annotations

import abc
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.subscriptions import EVENTS_WAITING_MAX, Subscriptions
from mailraft.v1 import change_pb2, error_pb2
from mailraft.wire import errors, heartbeats

# With these reasons, a node ends a subscription that another replica can continue.
STALE_REASONS = (error_pb2.ERROR_REASON_STALE_ROUTE, error_pb2.ERROR_REASON_REPLICA_LAGGING)


class CallerWatch[Stream: "WatchStream"]:
    """One caller's watch: the accounts that it subscribes to, and its unread events.

    `wake` is called whenever `events` or `error` changes. `on_stale_route` is called when a node
    ends a subscription because the node has a newer cluster map.
    """

    def __init__(self, wake: Callable[[], object], on_stale_route: Callable[[], object]) -> None:
        self.streams: dict[str, Stream] = {}  # The key is the account id.
        self.events: deque[change_pb2.WatchResponse] = deque()
        # The driver raises this error after the caller has read all queued events.
        self.error: errors.MailraftError | None = None
        self._wake, self._on_stale_route = wake, on_stale_route

    def subscribe(self, account_id: str, stream: Stream) -> None:
        """Route the events of an account from `stream` to this watch."""
        self.streams[account_id] = stream
        stream.subscriptions.add(account_id, self)

    def unsubscribe(self, account_id: str, error: errors.MailraftError | None = None) -> None:
        """Cancel the subscription to an account, and queue its `end` event for the caller."""
        self.leave(account_id)
        self.end(account_id, error)

    def leave(self, account_id: str) -> None:
        """Cancel the subscription to an account, if there is one, without queueing an event."""
        stream = self.streams.pop(account_id, None)
        if stream is not None:
            stream.leave(account_id)

    def put(self, response: change_pb2.WatchResponse) -> None:
        """Queue an event for the caller, or abort the watch if too many events are unread."""
        if response.WhichOneof("event") == "end":
            self.streams.pop(response.account_id, None)
            if response.end.reason == error_pb2.ERROR_REASON_STALE_ROUTE:
                self._on_stale_route()
        if len(self.events) >= EVENTS_WAITING_MAX:
            message = f"the watch was closed because {EVENTS_WAITING_MAX} events were not read"
            self.abort(errors.OverloadedError(message))
        elif self.error is None:
            self.events.append(response)
            self._wake()

    def end(self, account_id: str, error: errors.MailraftError | None) -> None:
        """Queue the `end` event of an account. `error` is None if the caller unsubscribed."""
        end = change_pb2.WatchEnd()
        if error is not None:
            end.code, end.reason, end.message = error.code.value[0], error.reason, error.message
        self.put(change_pb2.WatchResponse(account_id=account_id, end=end))

    def abort(self, error: errors.MailraftError) -> None:
        """End the whole watch with an error. Later events are dropped."""
        self.error = self.error or error
        self._wake()

    def close(self) -> None:
        """Cancel all subscriptions of this watch."""
        for account_id in list(self.streams):
            self.leave(account_id)


class WatchStream(abc.ABC):
    """A Watch stream to one node, which carries the subscriptions of several callers."""

    def __init__(self, address: str, balancer: Balancer) -> None:
        self.address = address
        self._balancer = balancer
        self.subscriptions: Subscriptions[CallerWatch[Any]] = Subscriptions()
        self.is_closed = False  # A closed stream accepts no new subscriptions.

    @property
    def silence_limit_s(self) -> float:
        """The time without an event or a heartbeat after which the node is abandoned."""
        return heartbeats.get_silence_limit_s(self._balancer.table.topology.feature_level)

    @abc.abstractmethod
    def send(self, request: change_pb2.WatchRequest) -> None:
        """Queue a request for the node, without blocking."""

    @abc.abstractmethod
    def cancel(self) -> None:
        """Cancel the gRPC call of this stream."""

    def receive(self, response: change_pb2.WatchResponse) -> None:
        """Pass an event from the node to the watch that subscribes to its account, if any."""
        watch = self.subscriptions.route_event(response)
        if watch is not None:
            if response.end.reason in STALE_REASONS:
                self.record_failure(response.account_id)
            watch.put(response)

    def record_failure(self, account_id: str) -> None:
        """Direct the next subscriptions in an account's shard to another node."""
        shard = self._balancer.table.topology.find_shard(account_id)
        self._balancer.record_failed_watch(shard, self.address)

    def leave(self, account_id: str) -> None:
        """Unsubscribe from an account, and close the stream if no subscription remains."""
        if account_id in self.subscriptions.watches:
            self.send(self.subscriptions.leave(account_id))
            if not self.subscriptions.watches:
                self.is_closed = True
                self.cancel()


class WatchStreamPool[Stream: "WatchStream"]:
    """The open Watch streams of one client or router. `open_stream` opens one to an address."""

    def __init__(self, open_stream: Callable[[str], Stream]) -> None:
        self._open_stream = open_stream
        self._streams: dict[str, list[Stream]] = {}

    def acquire(self, address: str, account_id: str) -> Stream:
        """Return a stream to `address` that can subscribe to the account, opening one if needed."""
        streams = [stream for stream in self._streams.get(address, ()) if not stream.is_closed]
        self._streams[address] = streams
        for stream in streams:
            if stream.subscriptions.can_subscribe(account_id):
                return stream
        streams.append(self._open_stream(address))
        return streams[-1]


def make_heartbeat() -> change_pb2.WatchResponse:
    """Return a heartbeat event that carries the current time."""
    heartbeat = change_pb2.WatchHeartbeat(time_ms=time.time_ns() // 1_000_000)
    return change_pb2.WatchResponse(heartbeat=heartbeat)
