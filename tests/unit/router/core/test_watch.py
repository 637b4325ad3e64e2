"""The watch state machine that both drivers share, tested without any I/O."""

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.placeholder_map import make_placeholder_map
from mailraft.router.core.subscriptions import EVENTS_WAITING_MAX
from mailraft.router.core.watch import CallerWatch, WatchStream, WatchStreamPool
from mailraft.v1 import change_pb2
from mailraft.wire import errors


class RecordingStream(WatchStream):
    """A stream that records its requests and whether it was cancelled."""

    def __init__(self, address: str) -> None:
        super().__init__(address, Balancer(make_placeholder_map([address]), NodeLoads(lambda: 0.0)))
        self.requests: list[change_pb2.WatchRequest] = []
        self.cancelled = False

    def send(self, request: change_pb2.WatchRequest) -> None:
        """Record a request."""
        self.requests.append(request)

    def cancel(self) -> None:
        """Record the cancellation."""
        self.cancelled = True


def make_change(account_id: str) -> change_pb2.WatchResponse:
    """Return a change event of an account."""
    return change_pb2.WatchResponse(account_id=account_id, change=change_pb2.WatchChange())


def test_a_shared_stream_is_closed_with_its_last_subscription() -> None:
    """Each watch receives only its own events, and a closed stream is not used again."""
    pool = WatchStreamPool(RecordingStream)
    alice, bob = (CallerWatch[RecordingStream](lambda: None, lambda: None) for _ in range(2))
    stream = pool.acquire("node", "alice")
    alice.subscribe("alice", stream)
    bob.subscribe("bob", pool.acquire("node", "bob"))
    stream.receive(make_change("bob"))
    assert (list(alice.events), list(bob.events)) == ([], [make_change("bob")])
    alice.unsubscribe("alice")
    assert (alice.events[0].HasField("end"), stream.cancelled) == (True, False)
    bob.close()
    assert stream.cancelled
    assert [request.account_id for request in stream.requests] == ["alice", "bob"]
    assert pool.acquire("node", "carol") is not stream


def test_a_watch_with_too_many_unread_events_is_aborted() -> None:
    """After an event has been dropped, no later event is queued, so the caller sees no gap."""
    watch = CallerWatch[RecordingStream](lambda: None, lambda: None)
    for _ in range(EVENTS_WAITING_MAX + 1):
        watch.put(make_change("alice"))
    assert isinstance(watch.error, errors.OverloadedError)
    watch.events.clear()
    watch.put(make_change("alice"))
    assert not watch.events


def test_a_stale_route_is_reported_to_the_driver() -> None:
    """A subscription that ends with STALE_ROUTE makes the driver refresh the cluster map."""
    refreshes: list[bool] = []
    watch = CallerWatch[RecordingStream](lambda: None, lambda: refreshes.append(True))
    watch.end("alice", errors.ShuttingDownError())
    watch.end("alice", errors.StaleRouteError())
    assert refreshes == [True]
