"""The meta group's share of a cluster restore (docs/design/recovery.md).

These rules keep the replicas of an installed shard identical, and acknowledged mail safe:

- A pending shard has new replica IDs, so the empty replicas that it replaces cannot reach it.
- No node runs the replica of a pending shard. It therefore acknowledges nothing that a later
  attempt would overwrite.
- Each attempt supersedes the earlier ones, which may install another state. A shard runs only after
  one attempt has installed it on all of its nodes.

These alternatives were rejected:

- Forcing one replica, and letting the others receive snapshots, would leave each shard with a
  single copy for longer than the restore takes.
- Merging shards would change blob IDs, which are positions in a shard's log.
"""

from __future__ import annotations

from mailraft.cluster.control.meta import nodes, state
from mailraft.cluster.control.topology.mapfile import SHARDS_MAX
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, replica_id
from mailraft.node.consensus.forcing import FORCED_VERSION, count_forced_recoveries
from mailraft.node.engine import keys
from mailraft.node.mailstore.errors import MailstoreError, UnknownFormatError, bad_field_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire.slots import SLOTS

_MIXED_STATES = b"mixed"  # No state has this fingerprint.


def change(
    transaction: Transaction, command: meta_pb2.MetaCommand, now_ms: int
) -> meta_pb2.MetaReply:
    """Apply a step of a restore. Repeating any step but `begin` changes nothing."""
    step = command.change_restore
    head = nodes.edit_head(transaction)
    match step.WhichOneof("step"):
        case "begin":
            _begin(transaction, head, step.begin, now_ms)
        case "installed_shard":
            _check_attempt(head, step.attempt)
            if step.installed_shard in head.restore.pending_shards:
                head.restore.pending_shards.remove(step.installed_shard)
                head.epoch += 1
        case "finish":
            if head.HasField("restore"):
                _finish(head, step)
        case _:
            raise UnknownFormatError("this version does not support the step of a restore")
    return meta_pb2.MetaReply(done=meta_pb2.MetaDone())


def _begin(
    transaction: Transaction,
    head: meta_pb2.MetaHeadRecord,
    begin: meta_pb2.BeginRestore,
    now_ms: int,
) -> None:
    restore = head.restore
    goal = begin.source_cluster_id, begin.at_time_ms, begin.backup_id
    is_same_goal = goal == (restore.source_cluster_id, restore.at_time_ms, restore.backup_id)
    if restore.pending_shards and not is_same_goal:
        raise _conflict("the unfinished restore of another backup or time must be finished first")
    if begin.shards:
        if head.installed_fingerprint:
            raise _conflict("the shards of a backup were already installed in this cluster")
        _replace_shards(transaction, head, begin)
        head.installed_fingerprint = begin.fingerprint or _MIXED_STATES
    elif restore.pending_shards and begin.fingerprint != head.installed_fingerprint:
        head.installed_fingerprint = _MIXED_STATES
    restore.installs_shards = bool(restore.pending_shards or begin.fingerprint)
    restore.source_cluster_id, restore.at_time_ms, restore.backup_id = goal
    restore.start_time_ms = restore.start_time_ms or now_ms
    head.epoch += 1
    restore.attempt = head.epoch


def _finish(head: meta_pb2.MetaHeadRecord, step: meta_pb2.RestoreStep) -> None:
    _check_attempt(head, step.attempt)
    if head.restore.pending_shards:
        raise _conflict(f"{len(head.restore.pending_shards)} shards are not installed yet")
    head.ClearField("restore")
    head.ClearField("web_documents")
    head.epoch += 1


def _replace_shards(
    transaction: Transaction, head: meta_pb2.MetaHeadRecord, begin: meta_pb2.BeginRestore
) -> None:
    """Replace all mail shards with pending ones. Each keeps its number, and more may be added."""
    old_shards = [each for each in state.iter_shards(transaction) if each.id != META_GROUP]
    _check_plan(transaction, begin, old_shards)
    numbers = [each.id for each in old_shards]
    while len(numbers) < len(begin.shards):
        head.last_child_shard = max(head.last_child_shard, numbers[-1]) + 1
        numbers.append(head.last_child_shard)
    initial_numbers = {each.id for each in old_shards if not each.HasField("origin")}
    del head.slots[:]
    for number, planned in zip(numbers, begin.shards, strict=True):
        first_slot = head.slots[-1].last_slot + 1 if head.slots else 0
        head.slots.add(first_slot=first_slot, last_slot=planned.last_slot, shard=number)
        shard = cluster_pb2.Shard(id=number, configuration_version=begin.history * FORCED_VERSION)
        shard.added_by_restore = number not in initial_numbers
        for node_id in planned.node_ids:
            is_witness = nodes.read(transaction, node_id).witness
            shard.replicas.add(
                replica_id=replica_id(node_id, head.next_incarnation, witness=is_witness),
                node_id=node_id,
                role=cluster_pb2.REPLICA_ROLE_VOTER,
                witness=is_witness,
            )
        record = transaction.edit_or_create(keys.cluster_shard(number), meta_pb2.MetaShardRecord)
        record.shard.CopyFrom(shard)
    head.next_incarnation += 1
    head.restore.pending_shards[:] = numbers
    head.web_documents.extend(begin.web_documents)


def _check_plan(
    transaction: Transaction, begin: meta_pb2.BeginRestore, old_shards: list[cluster_pb2.Shard]
) -> None:
    """Reject shards that would make the map invalid, or that a running job could undo."""
    if jobs := state.list_open_jobs(transaction):
        raise _conflict(f"job {jobs[0].job.id} must end before the shards can be replaced")
    if not len(old_shards) <= len(begin.shards) <= SHARDS_MAX:
        raise bad_field_error(f"shards: there must be from {len(old_shards)} to {SHARDS_MAX}")
    last_slots = [each.last_slot for each in begin.shards]
    if last_slots != sorted(set(last_slots)) or last_slots[-1] != SLOTS - 1:
        raise bad_field_error(f"shards.last_slot: the slots must ascend to {SLOTS - 1}")
    histories = (count_forced_recoveries(each.configuration_version) for each in old_shards)
    if begin.history <= max(histories):
        raise bad_field_error("history: must exceed that of every shard")
    for planned in begin.shards:
        holders = [nodes.read(transaction, each) for each in planned.node_ids]
        if len(set(planned.node_ids)) < len(holders) or all(each.witness for each in holders):
            raise bad_field_error("shards.node_ids: must be different, and include a full node")


def _check_attempt(head: meta_pb2.MetaHeadRecord, attempt: int) -> None:
    if not head.HasField("restore") or head.restore.attempt != attempt:
        raise _conflict("a later run of `mailraft restore` has taken over this restore")


def _conflict(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_JOB_CONFLICT, message)
