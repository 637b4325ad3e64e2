"""Commits the update of an account or a mailbox, with its treatment of reserved attributes."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing import mutations
from mailraft.v1 import account_pb2, mailbox_pb2
from mailraft.wire import feature_levels


async def commit_update(
    request: account_pb2.UpdateAccountRequest | mailbox_pb2.UpdateMailboxRequest,
    call: HandlerCall,
    name: str,
    action: command_pb2.UpdateAccount | command_pb2.UpdateMailbox,
    etag: str,
) -> mutations.WriteResult:
    """Commit an update. Raises FeatureNotEnabledError if it must keep attributes but cannot."""
    # The option is not part of the fingerprint, because the level may rise before a retry.
    fingerprint = mutations.fingerprint_action(name, action, b"")
    if action.set_attributes and request.HasField("keep_reserved_attributes"):
        level = call.node.cluster.feature_level
        if request.keep_reserved_attributes:
            feature_levels.require(feature_levels.RESERVED_ATTRIBUTES, level)
        if level >= feature_levels.RESERVED_ATTRIBUTES:
            action.keep_reserved_attributes = request.keep_reserved_attributes
    return await mutations.commit_action(
        request, call, name, action, if_object=etag, request_fingerprint=fingerprint
    )
