"""Converts the internal date (INTERNALDATE) of a new message from a request to a command."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import feature_levels


def get_requested_ms(requested: pb.Delivery | pb.AppendItem) -> int:
    """Return the value for a command's internal_time_ms, in which 0 means the leader's time.

    An explicit 0 becomes 1, the closest time that every version can store. The fingerprint of a
    request uses this value, so a retry is recognized across a change of the feature level.
    """
    if requested.HasField("exact_time_ms"):
        return requested.exact_time_ms or 1
    return requested.internal_time_ms


def copy_into(
    command: command_pb2.Deliver | command_pb2.AppendItem,
    requested: pb.Delivery | pb.AppendItem,
    call: HandlerCall,
) -> None:
    """Set the internal date in a command to the one that the client requested."""
    command.internal_time_ms = get_requested_ms(requested)
    if requested.HasField("exact_time_ms") and requested.exact_time_ms == 0:
        command.zero_time = call.node.cluster.feature_level >= feature_levels.ZERO_TIME
