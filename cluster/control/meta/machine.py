"""The state machine of the meta group: decodes log entries and runs their commands in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.cluster.control.meta import (
    jobs,
    levels,
    nodes,
    restores,
    revocations,
    settings,
    splits,
)
from mailraft.internal.v1 import meta_pb2, record_pb2
from mailraft.node.common.interfaces import (
    META_GROUP,
    WITNESS_BIT,
    ApplyResult,
    Entry,
    EntryKind,
    Proposal,
    View,
    get_node_number,
)
from mailraft.node.engine import keys
from mailraft.node.mailstore import shard_clock
from mailraft.node.mailstore.clock import adjust
from mailraft.node.mailstore.errors import MailstoreError, UnknownFormatError, bad_field_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire.server.revocation import list_missing

FORMAT = 1
# Upper bounds on the numbers that the lost replicas may have allocated without any survivor
# knowing. A forced recovery skips these ranges.
EPOCHS_LOST_MAX = 1_000_000
NODES_LOST_MAX = 16
INCARNATIONS_LOST_MAX = 65_536
_CALLER = b""  # Request IDs in the meta group are not scoped to a caller.

CommandHandler = Callable[[Transaction, meta_pb2.MetaCommand, int], meta_pb2.MetaReply]


class MetaStateMachine:
    """The StateMachine of the meta group.

    It turns each MetaCommand into a MetaReply.

    A rejection is an ordinary reply. An exception, such as UnknownFormatError or one caused by
    damaged bytes, stops the replica.
    """

    def apply(self, view: View, entry: Entry) -> ApplyResult:
        if entry.kind is not EntryKind.COMMAND:
            return ApplyResult(())
        batch = meta_pb2.MetaBatch.FromString(entry.payload)
        if batch.format != FORMAT:
            raise UnknownFormatError(f"entry {entry.index}: meta command format {batch.format}")
        transaction = Transaction(view)
        replies = [run(transaction, command) for command in batch.commands]
        return ApplyResult(transaction.effects(), tuple(replies))

    def encode(self, commands: Sequence[Proposal]) -> tuple[bytes, tuple[bytes, ...]]:
        batch = meta_pb2.MetaBatch(format=FORMAT)
        for proposal in commands:
            command = proposal.command
            if not isinstance(command, meta_pb2.MetaCommand) or proposal.bodies:
                raise TypeError("a proposal to the meta group must be a MetaCommand without bodies")
            if command.WhichOneof("action") not in _ACTIONS:
                raise ValueError("the meta command has no known action")
            batch.commands.add().CopyFrom(command)
        return batch.SerializeToString(deterministic=True), ()


def run(transaction: Transaction, command: meta_pb2.MetaCommand) -> meta_pb2.MetaReply:
    """Run one meta command in the transaction and return its reply."""
    action = command.WhichOneof("action") or ""
    if action not in _ACTIONS:
        raise UnknownFormatError("this version does not support the meta command")
    now_ms = shard_clock.advance(transaction, command.time_ms)
    try:
        shard_clock.check_request_id(command.request_id, now_ms)
        shard_clock.check_request_floor(transaction, command.request_id)
        stored = shard_clock.find_duplicate_request(
            transaction, command.request_id, _CALLER, command.fingerprint
        )
        if stored is not None:
            return meta_pb2.MetaReply.FromString(stored.reply)
        _check_epoch(transaction, command.if_epoch)
        transaction.begin()
        reply = _ACTIONS[action](transaction, command, now_ms)
    except MailstoreError as error:
        transaction.rollback()
        return meta_pb2.MetaReply(
            format=FORMAT, epoch=_read_epoch(transaction), refusal=error.to_refusal()
        )
    reply.format, reply.epoch = FORMAT, _read_epoch(transaction)
    if command.request_id:
        record = record_pb2.RequestRecord(
            format=FORMAT, fingerprint=command.fingerprint, reply=reply.SerializeToString()
        )
        shard_clock.store_request_result(
            transaction, command.request_id, _CALLER, record.SerializeToString()
        )
    transaction.commit()
    return reply


def _read_epoch(transaction: Transaction) -> int:
    head = transaction.read(keys.CLUSTER_HEAD, meta_pb2.MetaHeadRecord)
    return 0 if head is None else head.epoch


def _check_epoch(transaction: Transaction, expected: int) -> None:
    epoch = _read_epoch(transaction)
    if expected and expected != epoch:
        raise MailstoreError(
            error_pb2.ERROR_REASON_EPOCH_MISMATCH, f"the current epoch is {epoch}", {"epoch": epoch}
        )


def _bootstrap(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    """Initialize the meta state from the initial cluster map. Later calls have no effect."""
    reply = meta_pb2.MetaReply(done=meta_pb2.MetaDone())
    if transaction.get(keys.CLUSTER_HEAD) is not None:
        return reply
    first = command.bootstrap.map
    incarnations = [
        each.replica_id & 0xFFFFFFFF & ~WITNESS_BIT
        for shard in (first.meta, *first.shards)
        for each in shard.replicas
    ]
    head = transaction.edit_or_create(keys.CLUSTER_HEAD, meta_pb2.MetaHeadRecord)
    head.cluster_id, head.epoch = first.cluster_id, first.epoch
    head.next_node_id = max(node.id for node in first.nodes) + 1
    head.next_incarnation = max(incarnations) + 1
    head.next_job = 1
    head.slots.extend(first.slots)
    head.settings.CopyFrom(settings.DEFAULTS)
    head.settings.auto_split = first.policy.auto_split
    head.settings_version = 1
    head.feature_level = first.feature_level
    head.revocations.extend(first.revocations)
    for node in first.nodes:
        nodes.put(transaction, node)
        if not node.state:  # Maps from 0.1.0 have no node states.
            nodes.change_state(transaction, node.id, cluster_pb2.NODE_STATE_ACTIVE)
    for shard in (first.meta, *first.shards):
        _put_shard(transaction, shard)
    return reply


def _record_shard(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    newer = command.record_shard.shard
    _check_replicas(transaction, newer)
    stored = transaction.read(keys.cluster_shard(newer.id), meta_pb2.MetaShardRecord)
    if stored is None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_SHARD_NOT_FOUND, f"there is no shard {newer.id}"
        )
    if newer.configuration_version > stored.shard.configuration_version:
        _put_shard(transaction, newer)
        nodes.edit_head(transaction).epoch += 1
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


def _record_forced(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    """Record the meta group's own forced recovery.

    The surviving state may be older than what other processes have seen, so the epoch and all
    counters skip ahead, and the revocations that the proposer knows are added.
    """
    newer = command.record_forced.shard
    stored = transaction.read(keys.cluster_shard(newer.id), meta_pb2.MetaShardRecord)
    if newer.id != META_GROUP or stored is None:
        raise bad_field_error("shard.id: must be the meta group")
    if newer.configuration_version > stored.shard.configuration_version:
        _check_replicas(transaction, newer)
        _put_shard(transaction, newer)
        head = nodes.edit_head(transaction)
        head.epoch += EPOCHS_LOST_MAX
        head.next_node_id += NODES_LOST_MAX
        head.next_incarnation += INCARNATIONS_LOST_MAX
        head.next_job += INCARNATIONS_LOST_MAX
        head.revocations.extend(list_missing(command.record_forced.revocations, head.revocations))
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


def _check_replicas(transaction: Transaction, shard: cluster_pb2.Shard) -> None:
    """Reject a replica list that processes would fail to load from the map.

    A later configuration may be valid again.
    """
    holders = [each.node_id for each in shard.replicas]
    if not holders or len(set(holders)) != len(holders):
        raise bad_field_error(
            f"shard.replicas: each replica must be on a different node, not {holders}"
        )
    for each in shard.replicas:
        if nodes.read(transaction, each.node_id).id != get_node_number(each.replica_id):
            raise bad_field_error(
                f"shard.replicas: {each.replica_id:#x} does not belong to node {each.node_id}"
            )


def _put_shard(transaction: Transaction, shard: cluster_pb2.Shard) -> None:
    assert shard.id != META_GROUP or shard.replicas, "the meta group must have replicas"
    record = transaction.edit_or_create(keys.cluster_shard(shard.id), meta_pb2.MetaShardRecord)
    # The leader of a shard reports only its members, so the origin is kept.
    record.shard.ClearField("replicas")
    record.shard.MergeFrom(shard)
    record.shard.ClearField("leader")


def _adjust_clock(
    transaction: Transaction, command: meta_pb2.MetaCommand, _: int
) -> meta_pb2.MetaReply:
    adjust.adjust(transaction, command.adjust_clock, command.time_ms)
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


_ACTIONS: dict[str, CommandHandler] = {
    "bootstrap": _bootstrap,
    "admit_node": nodes.admit,
    "register_node": nodes.register,
    "set_node_state": nodes.set_state,
    "set_node_weight": nodes.set_weight,
    "describe_node": nodes.describe,
    "record_shard": _record_shard,
    "record_forced": _record_forced,
    "record_split": splits.record_child,
    "begin_job": jobs.begin,
    "advance_job": jobs.advance,
    "change_settings": settings.change,
    "adjust_clock": _adjust_clock,
    "enable_level": levels.enable,
    "revoke_certificates": revocations.revoke,
    "unrevoke_certificates": revocations.unrevoke,
    "change_restore": restores.change,
}
