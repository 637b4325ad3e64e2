"""The meta group's command that changes the cluster-wide settings."""

from __future__ import annotations

from mailraft.cluster.control.meta.nodes import LABEL_MAX_CHARS, edit_head
from mailraft.cluster.control.meta.state import build_level_policy
from mailraft.internal.v1 import meta_pb2
from mailraft.node.cold import settings as cold_settings
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import admin_pb2, common_pb2, error_pb2
from mailraft.wire import election_timeout, expiry, feature_levels

DEFAULTS = admin_pb2.Settings(
    default_consistency=common_pb2.CONSISTENCY_SESSION,
    default_ack=common_pb2.ACK_LEVEL_QUORUM,
    replicas_per_shard=3,
    concurrent_moves=2,
    replace_after_ms=10 * 60 * 1000,
)
FIELDS = frozenset(each.name for each in admin_pb2.Settings.DESCRIPTOR.fields) - {"etag"}
_LEVEL_4_FIELDS = frozenset({"default_max_bytes", "default_max_messages", *cold_settings.FIELDS})
_SPLIT_FIELDS = frozenset({"auto_split", "split_bytes", "split_writes_per_s"})
_SENDING_FIELDS = frozenset({"send_recipients_per_hour", "send_recipients_per_day"})
# A leader that runs an older release proposes any field name, and below a field's feature level
# every replica must reject it as that leader does.
_GATED_FIELDS = (
    (feature_levels.DEFAULT_QUOTA, _LEVEL_4_FIELDS),
    (feature_levels.SPLITS, _SPLIT_FIELDS),
    (feature_levels.EXPIRY, frozenset(expiry.SETTINGS.values())),
    (feature_levels.EARLY_PURGE, frozenset({"purge_when_full"})),
    (feature_levels.SUBMISSIONS, _SENDING_FIELDS),
    (feature_levels.LEADER_ZONES, frozenset({"leader_zones"})),
    (feature_levels.ELECTION_TIMEOUT, frozenset({"election_timeout_ms"})),
    (feature_levels.SHARED_SENDING_LIMITS, frozenset({"send_limits_all_mail"})),
)
SPLIT_BYTES_MIN = 1024**2
REPLICAS = frozenset({1, 3, 5, 7})
CONCURRENT_MOVES_MAX = 64
LEADER_ZONES_MAX = 16


def format_etag(head: meta_pb2.MetaHeadRecord) -> str:
    return f"s{head.settings_version}"


def get_current(head: meta_pb2.MetaHeadRecord) -> admin_pb2.Settings:
    """Return the current settings with their etag, as the API reports them."""
    settings = admin_pb2.Settings()
    settings.CopyFrom(head.settings)
    settings.etag = format_etag(head)
    return settings


def change(transaction: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
    request = command.change_settings
    head = edit_head(transaction)
    if request.settings.etag and request.settings.etag != format_etag(head):
        raise MailstoreError(
            error_pb2.ERROR_REASON_ETAG_MISMATCH,
            f"the settings have changed: their etag is now {format_etag(head)}",
        )
    unknown = set(request.fields) - FIELDS
    for level, names in _GATED_FIELDS:
        if head.feature_level < level:
            unknown |= names.intersection(request.fields)
    if unknown or not request.fields:
        raise bad_field_error(f"update_mask: {', '.join(sorted(unknown)) or 'empty'}")
    before = build_level_policy(head)
    for name in request.fields:
        if name == "leader_zones":
            head.settings.leader_zones[:] = sorted(set(request.settings.leader_zones))
        else:
            setattr(head.settings, name, getattr(request.settings, name))
    _check(head.settings)  # A rejection rolls the change back.
    _check_leader_zones(head.settings)
    head.settings_version += 1
    # A new epoch distributes the policy to all nodes.
    head.epoch += build_level_policy(head) != before
    return meta_pb2.MetaReply(settings=get_current(head))


def _check_leader_zones(settings: admin_pb2.Settings) -> None:
    if len(settings.leader_zones) > LEADER_ZONES_MAX:
        raise bad_field_error(f"settings.leader_zones: must have at most {LEADER_ZONES_MAX} zones")
    if not all(0 < len(zone) <= LABEL_MAX_CHARS for zone in settings.leader_zones):
        raise bad_field_error(
            f"settings.leader_zones: a zone must have 1 to {LABEL_MAX_CHARS} characters"
        )


def _check(settings: admin_pb2.Settings) -> None:
    if settings.replicas_per_shard not in REPLICAS:
        raise bad_field_error("settings.replicas_per_shard: must be 1, 3, 5 or 7")
    if not 1 <= settings.concurrent_moves <= CONCURRENT_MOVES_MAX:
        raise bad_field_error(
            f"settings.concurrent_moves: must be from 1 to {CONCURRENT_MOVES_MAX}"
        )
    if settings.default_ack == common_pb2.ACK_LEVEL_REPLICAS:
        raise bad_field_error(
            "settings.default_ack: REPLICAS cannot be the default, because it needs a replica count"
        )
    if settings.default_consistency == common_pb2.CONSISTENCY_BOUNDED:
        raise bad_field_error(
            "settings.default_consistency: BOUNDED cannot be the default, because it needs a "
            "staleness bound"
        )
    if settings.default_ack == common_pb2.ACK_LEVEL_ACCEPTED and not settings.allow_accepted:
        raise MailstoreError(
            error_pb2.ERROR_REASON_LEVEL_NOT_ALLOWED,
            "ACCEPTED can be the default only if allow_accepted is set",
        )
    for name in expiry.SETTINGS.values():
        if not expiry.is_valid_age(getattr(settings, name)):
            raise bad_field_error(f"settings.{name}: {expiry.AGE_RULE}")
    timeout_ms = settings.election_timeout_ms or election_timeout.DEFAULT_MS
    if not election_timeout.MIN_MS <= timeout_ms <= election_timeout.MAX_MS:
        raise bad_field_error("settings.election_timeout_ms: must be from 400 ms to 4 s")
    if 0 < settings.split_bytes < SPLIT_BYTES_MIN:
        raise bad_field_error("settings.split_bytes: must be at least 1 MiB")
    if settings.cold_after_ms and settings.cold_recall:
        raise bad_field_error("settings.cold_after_ms: must be 0 while cold_recall is set")
    pack_bytes = cold_settings.ColdSettings.from_policy(settings).pack_bytes
    if not cold_settings.PACK_BYTES_MIN <= pack_bytes <= cold_settings.PACK_BYTES_MAX:
        raise bad_field_error("settings.cold_pack_bytes: must be from 4 KiB to 128 MiB")
