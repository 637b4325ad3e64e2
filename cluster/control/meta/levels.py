"""The command that enables a feature level (docs/design/cluster.md)."""

from __future__ import annotations

from mailraft.cluster.control.meta.nodes import edit_head
from mailraft.internal.v1 import meta_pb2
from mailraft.node.mailstore.errors import MailstoreError, UnknownFormatError
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import error_pb2
from mailraft.wire import feature_levels


def get_enabled_level(head: meta_pb2.MetaHeadRecord) -> int:
    return head.feature_level or feature_levels.FIRST


def enable(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    """Raise the cluster's feature level.

    A replica that does not support the level stops here with UnknownFormatError, because it might
    interpret later commands differently from its peers.
    """
    requested = command.enable_level.feature_level
    if requested > feature_levels.LEVEL:
        raise UnknownFormatError(
            f"the cluster is enabling feature level {requested}, but this version supports only "
            f"up to level {feature_levels.LEVEL}: install "
            f"{feature_levels.get_first_release(requested)} or newer"
        )
    head = edit_head(transaction)
    current = get_enabled_level(head)
    if requested < current:
        raise MailstoreError(
            error_pb2.ERROR_REASON_FEATURE_NOT_ENABLED,
            f"the cluster is at feature level {current}, which cannot be lowered",
        )
    if requested > current:
        head.feature_level = requested
        head.epoch += 1  # A new epoch distributes the level to all nodes.
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())
