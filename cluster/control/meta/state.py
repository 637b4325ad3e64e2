"""Reads the meta group's records from a view, and assembles the cluster map from them."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import meta_pb2
from mailraft.node.cold import settings as cold_settings
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire import feature_levels
from mailraft.wire.slots import SLOTS

FINISHED = frozenset(
    {job_pb2.JOB_STATE_SUCCEEDED, job_pb2.JOB_STATE_FAILED, job_pb2.JOB_STATE_CANCELLED}
)


def read_head(view: View) -> meta_pb2.MetaHeadRecord | None:
    """Return the head record, or None until the cluster is bootstrapped."""
    stored = view.get(keys.CLUSTER_HEAD)
    return None if stored is None else meta_pb2.MetaHeadRecord.FromString(stored)


def read_node(view: View, number: int) -> cluster_pb2.Node | None:
    stored = view.get(keys.cluster_node(number))
    return None if stored is None else meta_pb2.MetaNodeRecord.FromString(stored).node


def iter_nodes(view: View) -> Iterator[cluster_pb2.Node]:
    """Yield all nodes in order of number, including removed ones."""
    for _, value in view.scan(*keys.CLUSTER_NODES):
        yield meta_pb2.MetaNodeRecord.FromString(value).node


def read_shard(view: View, number: int) -> cluster_pb2.Shard | None:
    stored = view.get(keys.cluster_shard(number))
    return None if stored is None else meta_pb2.MetaShardRecord.FromString(stored).shard


def iter_shards(view: View) -> Iterator[cluster_pb2.Shard]:
    """Yield all shards in order of number, starting with the meta group itself."""
    for _, value in view.scan(*keys.CLUSTER_SHARDS):
        yield meta_pb2.MetaShardRecord.FromString(value).shard


def read_job(view: View, job_id: str) -> meta_pb2.MetaJobRecord | None:
    number = parse_job_id(job_id)
    stored = view.get(keys.cluster_job(number)) if number else None
    return None if stored is None else meta_pb2.MetaJobRecord.FromString(stored)


def iter_jobs(view: View, *, newest_first: bool = False) -> Iterator[meta_pb2.MetaJobRecord]:
    for _, value in view.scan(*keys.CLUSTER_JOBS, reverse=newest_first):
        yield meta_pb2.MetaJobRecord.FromString(value)


def list_open_jobs(view: View) -> list[meta_pb2.MetaJobRecord]:
    """Return the unfinished jobs, oldest first."""
    return [each for each in iter_jobs(view) if each.job.state not in FINISHED]


def format_job_id(number: int) -> str:
    return f"j{number}"


def parse_job_id(text: str) -> int:
    """Parse a job ID such as "j42" into its number, or return 0 if it is invalid."""
    digits = text.removeprefix("j")
    if not text.startswith("j") or not digits.isascii() or not digits.isdigit():
        return 0
    return min(int(digits), (1 << 64) - 1)


def build_cluster_map(view: View) -> cluster_pb2.ClusterMap | None:
    """Assemble the cluster map without leader hints, or return None before the bootstrap."""
    head = read_head(view)
    if head is None:
        return None
    meta, *mail_shards = iter_shards(view)
    return cluster_pb2.ClusterMap(
        cluster_id=head.cluster_id,
        epoch=head.epoch,
        slot_count=SLOTS,
        slots=head.slots,
        shards=mail_shards,
        nodes=iter_nodes(view),
        meta=meta,
        policy=build_level_policy(head),
        feature_level=head.feature_level,
        revocations=head.revocations,
        restore=head.restore if head.HasField("restore") else None,
    )


def build_level_policy(head: meta_pb2.MetaHeadRecord) -> cluster_pb2.LevelPolicy:
    """Return the part of the cluster settings that is distributed to all nodes in the map."""
    policy = cluster_pb2.LevelPolicy(
        default_consistency=head.settings.default_consistency,
        default_ack=head.settings.default_ack,
        allow_accepted=head.settings.allow_accepted,
        default_max_bytes=head.settings.default_max_bytes,
        default_max_messages=head.settings.default_max_messages,
        purge_when_full=head.settings.purge_when_full,
        send_recipients_per_hour=head.settings.send_recipients_per_hour,
        send_recipients_per_day=head.settings.send_recipients_per_day,
        send_limits_all_mail=head.settings.send_limits_all_mail,
        leader_zones=head.settings.leader_zones,
        election_timeout_ms=head.settings.election_timeout_ms,
        auto_split=head.settings.auto_split,
        trash_expunge_after_ms=head.settings.trash_expunge_after_ms,
        junk_expunge_after_ms=head.settings.junk_expunge_after_ms,
        **{name: getattr(head.settings, name) for name in cold_settings.FIELDS},
    )
    # Below this level a node may run 0.2.0, which changes the setting without a new epoch and
    # cannot read a saved map that contains it.
    if head.feature_level >= feature_levels.UNDELETE_WINDOW:
        policy.undelete_window_ms = head.settings.undelete_window_ms
    return policy
