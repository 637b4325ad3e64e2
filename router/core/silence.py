"""The rules by which both dispatchers abandon a response stream at a silent node."""

from __future__ import annotations

from google.protobuf.message import Message

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.methods import ApiMethod, Route
from mailraft.v1 import feed_pb2
from mailraft.wire import errors, feature_levels, heartbeats

_METHODS_WITH_HEARTBEATS = frozenset({"WatchShard", "WatchFeed", "WatchFeedRange", "WatchJob"})


def get_limit_s(balancer: Balancer, method: ApiMethod) -> float | None:
    """Return the longest wait between two responses of a stream, or None if there is no limit."""
    # An earlier release sends no heartbeats while WatchShard scans the accounts.
    if balancer.table.topology.feature_level < feature_levels.FREQUENT_HEARTBEATS:
        return None
    return heartbeats.SILENCE_MAX_S if method.name in _METHODS_WITH_HEARTBEATS else None


def get_start_limit_s(balancer: Balancer, method: ApiMethod, request: Message) -> float | None:
    """Return the longest wait for the first response of a stream, or None if there is no limit."""
    if isinstance(request, feed_pb2.WatchFeedRequest) and not request.cursor:
        return None  # A new feed waits for every shard.
    return get_limit_s(balancer, method)


def abandon_node(balancer: Balancer, address: str) -> errors.MailraftError:
    """Direct the next streams away from a silent node, and return the error for the caller."""
    balancer.loads.mark_suspect(address)
    return errors.ReplicaLaggingError(f"{address} is silent: no heartbeat was received")


def is_download(method: ApiMethod) -> bool:
    """Return whether a healthy node sends the responses of a stream without long pauses."""
    return method.route is Route.READ
