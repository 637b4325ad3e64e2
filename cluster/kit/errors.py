"""The errors of the requests that a test sends to the kit."""

from __future__ import annotations

from mailraft.cluster.errors import ClusterError


class BadKitRequestError(ClusterError):
    """A request has an invalid argument, or does not fit the state of a node."""

    reason = "BAD_REQUEST"


class KitTimeoutError(ClusterError):
    """What a request has waited for did not happen in time."""

    reason = "TIMED_OUT"
