"""The meta group's share of a split: it assigns the child's IDs, and later adds it to the map."""

from __future__ import annotations

from mailraft.cluster.control.meta import nodes
from mailraft.cluster.control.topology.mapfile import SHARDS_MAX
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, WITNESS_BIT, replica_id
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine import keys
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import cluster_pb2, error_pb2

# Each forced recovery of the meta group starts a new block of shard IDs, because the lost replicas
# may have assigned IDs that no survivor knows.
SHARD_IDS_PER_HISTORY = 100_000


def allocate_child(transaction: Transaction, record: meta_pb2.MetaJobRecord) -> None:
    """Validate a new split job, and store the IDs of its child and of that child's replicas."""
    split, head = record.job.spec.split, nodes.edit_head(transaction)
    if split.shard == META_GROUP:
        raise bad_field_error("split.shard: the meta group cannot be split")
    parent = _read_shard(transaction, split.shard)
    _check_slot(head, parent.id, split.split_slot)
    shards = [
        meta_pb2.MetaShardRecord.FromString(value).shard.id
        for _, value in transaction.scan(*keys.CLUSTER_SHARDS)
    ]
    if len(shards) > SHARDS_MAX:  # The list includes the meta group.
        raise limit_reached_error("shards", SHARDS_MAX)
    if head.next_incarnation & WITNESS_BIT:
        raise limit_reached_error("replica incarnations", WITNESS_BIT - 1)
    history = count_forced_recoveries(_read_shard(transaction, META_GROUP).configuration_version)
    head.last_child_shard = 1 + max(head.last_child_shard, history * SHARD_IDS_PER_HISTORY, *shards)
    split.child_shard, record.parent_version = head.last_child_shard, parent.configuration_version
    record.child_voters.extend(
        replica_id(each.node_id, head.next_incarnation, witness=each.witness)
        for each in parent.replicas
        if each.role == cluster_pb2.REPLICA_ROLE_VOTER
    )
    head.next_incarnation += 1


def record_child(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    """Add a child to the map, with its parent's slots from the split slot upwards."""
    child, reply = command.record_split.shard, meta_pb2.MetaReply(done=meta_pb2.MetaDone())
    if transaction.get(keys.cluster_shard(child.id)) is not None:
        return reply
    head = nodes.edit_head(transaction)
    parent, slot = child.origin.parent_shard, child.origin.split_slot
    _check_slot(head, parent, slot)
    # A removed node is accepted, because the child can be recovered only once the map has it.
    if not child.replicas or any(
        transaction.get(keys.cluster_node(each.node_id)) is None for each in child.replicas
    ):
        raise bad_field_error("shard.replicas: must be on known nodes")
    for part in [each for each in head.slots if each.shard == parent and each.last_slot >= slot]:
        if part.first_slot >= slot:
            part.shard = child.id
        else:
            head.slots.add(first_slot=slot, last_slot=part.last_slot, shard=child.id)
            part.last_slot = slot - 1
    head.slots.sort(key=lambda each: each.first_slot)
    head.epoch += 1
    stored = transaction.edit_or_create(keys.cluster_shard(child.id), meta_pb2.MetaShardRecord)
    stored.shard.CopyFrom(child)
    return reply


def _check_slot(head: meta_pb2.MetaHeadRecord, shard: int, slot: int) -> None:
    parts = [each for each in head.slots if each.shard == shard]
    if not parts or not parts[0].first_slot < slot <= parts[-1].last_slot:
        raise bad_field_error(
            f"split.split_slot: each side needs at least one of the slots of shard {shard}"
        )


def _read_shard(transaction: Transaction, number: int) -> cluster_pb2.Shard:
    stored = transaction.read(keys.cluster_shard(number), meta_pb2.MetaShardRecord)
    if stored is None:
        raise MailstoreError(error_pb2.ERROR_REASON_SHARD_NOT_FOUND, f"there is no shard {number}")
    return stored.shard
