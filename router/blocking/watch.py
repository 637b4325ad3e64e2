"""The blocking driver of the watch state machine in mailraft.router.core.watch.

Each stream to a node is read by its own thread, which is a greenlet under gevent.
"""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Callable, Generator, Sequence

import grpc

from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.blocking.nodes import BlockingClusterView
from mailraft.router.blocking.silence import TimedStream
from mailraft.router.core import silence
from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.call import AttemptPlan, RoutedCall
from mailraft.router.core.methods import METHODS
from mailraft.router.core.watch import CallerWatch, WatchStream, WatchStreamPool, make_heartbeat
from mailraft.v1 import change_pb2
from mailraft.wire import errors
from mailraft.wire.heartbeats import SLOW_HEARTBEAT_S

_WATCH = METHODS["/mailraft.v1.MessageService/Watch"]


class BlockingWatches:
    """All watches of one blocking client, which share their streams. This class is thread-safe."""

    def __init__(self, dispatcher: BlockingDispatcher) -> None:
        self._dispatcher = dispatcher
        self._lock = threading.Lock()  # This protects all streams and their subscriptions.
        self._stale_route = threading.Event()
        self._streams = WatchStreamPool(self._open_stream)

    def watch(
        self,
        requests: Sequence[change_pb2.WatchRequest],
        poll_requests: Callable[[], Sequence[change_pb2.WatchRequest]],
        changed: threading.Event,
    ) -> Generator[change_pb2.WatchResponse]:
        """Send `requests` to the nodes and yield the events of the subscribed accounts.

        The caller sets `changed` when `poll_requests` has further requests to return. The generator
        raises an error when one of its streams breaks or when too many events are unread.
        """
        watch: CallerWatch[_BlockingStream] = CallerWatch(changed.set, self._stale_route.set)
        try:
            self._send_requests(watch, requests)
            while True:
                changed.clear()  # This comes first, so that no later change is missed.
                self._send_requests(watch, poll_requests())
                while watch.events:
                    yield watch.events.popleft()
                    self._send_requests(watch, poll_requests())
                if watch.error is not None and not watch.events:
                    raise watch.error
                if not changed.wait(SLOW_HEARTBEAT_S):
                    yield make_heartbeat()
        finally:
            with self._lock:
                watch.close()

    def _open_stream(self, address: str) -> _BlockingStream:
        # The node may have left the cluster. A client that only watches makes no other call that
        # would reveal the newer map.
        on_unreachable = self._stale_route.set
        return _BlockingStream(self._dispatcher.nodes, address, self._lock, on_unreachable)

    def _send_requests(
        self, watch: CallerWatch[_BlockingStream], requests: Sequence[change_pb2.WatchRequest]
    ) -> None:
        nodes = self._dispatcher.nodes
        for request in requests:
            account_id = request.account_id
            if request.HasField("unsubscribe"):
                with self._lock:
                    watch.unsubscribe(account_id)
                continue
            if self._stale_route.is_set():
                self._stale_route.clear()
                nodes.refresh_map()
            destination = Destination(self._dispatcher.find_shard(account_id), ReplicaTarget.LEADER)
            call = RoutedCall(nodes.balancer, destination, math.inf, stream=True)
            call.avoid_failed_watch()
            attempt = call.next_step()
            assert isinstance(attempt, AttemptPlan)
            with self._lock:
                stream = self._streams.acquire(attempt.endpoint.address, account_id)
                watch.subscribe(account_id, stream)
                stream.send(request)


class _BlockingStream(WatchStream):
    """A Watch stream to one node, served by a reader thread.

    `on_unreachable` is called if the node is unavailable before it has sent any response.
    """

    def __init__(
        self,
        nodes: BlockingClusterView,
        address: str,
        lock: threading.Lock,
        on_unreachable: Callable[[], object],
    ) -> None:
        super().__init__(address, nodes.balancer)
        self._nodes, self._lock = nodes, lock
        self._on_unreachable = on_unreachable
        # None ends the iterator, and with it the gRPC thread that sends the requests.
        self._requests: queue.Queue[change_pb2.WatchRequest | None] = queue.Queue()
        self._call = TimedStream(
            nodes.invoke(address, _WATCH, iter(self._requests.get, None), None)
        )
        threading.Thread(target=self._read, daemon=True).start()

    def send(self, request: change_pb2.WatchRequest) -> None:
        self._requests.put(request)

    def cancel(self) -> None:
        self._requests.put(None)
        self._call.close()

    def _read(self) -> None:
        error: errors.MailraftError = errors.ShuttingDownError(f"{self.address} ended the stream")
        has_responded = False
        try:
            while (response := self._call.read(self.silence_limit_s)) is not None:
                has_responded = True
                with self._lock:
                    self.receive(response)
        except TimeoutError:
            error = silence.abandon_node(self._balancer, self.address)
        except grpc.RpcError as rpc_error:
            error = self._nodes.classify_failure(self.address, rpc_error)
        if not has_responded and isinstance(error, errors.UnavailableError):
            self._on_unreachable()
        with self._lock:
            self.is_closed = True
            self.cancel()
            for account_id in self.subscriptions.watches:
                self.record_failure(account_id)
            for watch in set(self.subscriptions.watches.values()):
                watch.abort(error)
