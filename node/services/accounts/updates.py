"""Commits the update of an account or a mailbox, with its treatment of reserved attributes."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.name_pointers import list_forwarding_targets
from mailraft.node.services.accounts.released_updates import UpdateRequest, may_remove_reserved
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.names.pointers import prepare_targets
from mailraft.node.services.writing import mutations
from mailraft.wire import feature_levels


async def commit_update(
    request: UpdateRequest,
    call: HandlerCall,
    name: str,
    action: command_pb2.UpdateAccount | command_pb2.UpdateMailbox,
    etag: str,
) -> mutations.WriteResult:
    """Commit an update. Raises FeatureNotEnabledError if it must keep attributes but cannot."""
    # The option and the round are not part of the fingerprint, because a retry may change them.
    fingerprint = mutations.fingerprint_action(name, action, b"")
    level = call.node.cluster.feature_level
    if action.set_attributes and request.keep_reserved_attributes:
        feature_levels.require(feature_levels.RESERVED_ATTRIBUTES, level)
    if action.set_attributes and level >= feature_levels.RESERVED_ATTRIBUTES:
        if request.HasField("keep_reserved_attributes"):
            action.keep_reserved_attributes = request.keep_reserved_attributes
        elif not await may_remove_reserved(request, call):
            action.keep_reserved_attributes = True
    if isinstance(action, command_pb2.UpdateAccount):
        targets = list_forwarding_targets(action.attributes)
        action.pointer_round = await prepare_targets(
            call.node, request.account_id, call.deadline_s, targets
        )
    return await mutations.commit_action(
        request, call, name, action, if_object=etag, request_fingerprint=fingerprint
    )
