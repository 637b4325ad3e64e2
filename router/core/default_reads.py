"""The rules for reads that name neither a consistency level nor a state (docs/design/requests.md).

A replica that is cut off cannot tell whether the others still accept writes. Such a read is
therefore sent with `defer_fallback`, and falls back only if no replica could serve current data.
"""

from __future__ import annotations

from typing import Any

from mailraft.router.core.methods import ApiMethod
from mailraft.router.core.table import ClusterTopology
from mailraft.v1 import common_pb2
from mailraft.wire import errors
from mailraft.wire.read_defaults import is_default_read

# After one of these errors, the read is repeated as the request that `make_fallback` returns.
FALLBACK_ERRORS = (errors.UnavailableError, errors.TimedOutError)


def may_fall_back(topology: ClusterTopology, method: ApiMethod, request: Any) -> bool:
    """Return whether a request is a default read whose sender does not fall back by itself."""
    if not method.uses_default_level:
        return False
    options = request.read_options
    return is_default_read(options, topology.policy) and not options.defer_fallback


def make_fallback(request: Any) -> Any:
    """Return a copy of a default read that any replica serves from its own state."""
    fallback = type(request)()
    fallback.CopyFrom(request)
    # Unlike LOCAL, SESSION never reports an account as missing without confirming that.
    fallback.read_options.consistency = common_pb2.CONSISTENCY_SESSION
    return fallback


def mark_fallback(response: Any) -> None:
    """Record in a response, or in the header of a stream, that its data may be stale."""
    for field, value in response.ListFields():
        if field.message_type is common_pb2.Served.DESCRIPTOR:
            for served in value if field.is_repeated else (value,):
                served.consistency_met = common_pb2.CONSISTENCY_LOCAL
                served.level_met = common_pb2.LEVEL_MET_NO
        elif field.name == "header" and field.message_type is not None:
            mark_fallback(value)
