"""The meta group's command that changes the cluster-wide settings."""

from __future__ import annotations

from mailraft.cluster.control.meta.nodes import head_of
from mailraft.cluster.control.meta.state import level_policy
from mailraft.internal.v1 import meta_pb2
from mailraft.node.mailstore.errors import Refused, bad_field
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import admin_pb2, common_pb2, error_pb2

DEFAULTS = admin_pb2.Settings(
    default_consistency=common_pb2.CONSISTENCY_SESSION,
    default_ack=common_pb2.ACK_LEVEL_QUORUM,
    replicas_per_shard=3,
    concurrent_moves=2,
    replace_after_ms=10 * 60 * 1000,
)
FIELDS = frozenset(each.name for each in admin_pb2.Settings.DESCRIPTOR.fields) - {"etag"}
REPLICAS = frozenset({1, 3, 5, 7})
CONCURRENT_MOVES_MAX = 64


def etag(head: meta_pb2.MetaHeadRecord) -> str:
    return f"s{head.settings_version}"


def in_force(head: meta_pb2.MetaHeadRecord) -> admin_pb2.Settings:
    """Return the current settings with their etag, as the API reports them."""
    settings = admin_pb2.Settings()
    settings.CopyFrom(head.settings)
    settings.etag = etag(head)
    return settings


def change(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    asked = command.change_settings
    head = head_of(transaction)
    if asked.settings.etag and asked.settings.etag != etag(head):
        raise Refused(
            error_pb2.ERROR_REASON_ETAG_MISMATCH,
            f"the settings have changed: their etag is now {etag(head)}",
        )
    unknown = set(asked.fields) - FIELDS
    if unknown or not asked.fields:
        raise bad_field(f"update_mask: {', '.join(sorted(unknown)) or 'empty'}")
    before = level_policy(head)
    for name in asked.fields:
        setattr(head.settings, name, getattr(asked.settings, name))
    _check(head.settings)  # A rejection rolls the change back.
    head.settings_version += 1
    head.epoch += level_policy(head) != before  # A new epoch distributes the policy to all nodes.
    return meta_pb2.MetaReply(settings=in_force(head))


def _check(wanted: admin_pb2.Settings) -> None:
    if wanted.replicas_per_shard not in REPLICAS:
        raise bad_field("settings.replicas_per_shard: must be 1, 3, 5 or 7")
    if not 1 <= wanted.concurrent_moves <= CONCURRENT_MOVES_MAX:
        raise bad_field(f"settings.concurrent_moves: must be from 1 to {CONCURRENT_MOVES_MAX}")
    if wanted.default_ack == common_pb2.ACK_LEVEL_REPLICAS:
        raise bad_field(
            "settings.default_ack: REPLICAS cannot be the default, because it needs a replica count"
        )
    if wanted.default_consistency == common_pb2.CONSISTENCY_BOUNDED:
        raise bad_field(
            "settings.default_consistency: BOUNDED cannot be the default, because it needs a "
            "staleness bound"
        )
    if wanted.default_ack == common_pb2.ACK_LEVEL_ACCEPTED and not wanted.allow_accepted:
        raise Refused(
            error_pb2.ERROR_REASON_LEVEL_NOT_ALLOWED,
            "ACCEPTED can be the default only if allow_accepted is set",
        )
