"""The meta group's commands that create a job and record its progress."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.control.meta import nodes, splits
from mailraft.cluster.control.meta.state import FINISHED, format_job_id, parse_job_id
from mailraft.cluster.control.topology.witnesses import explain_unsafe_move
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import META_GROUP, WITNESS_BIT, is_witness, replica_id
from mailraft.node.engine import keys
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import cluster_pb2, error_pb2, job_pb2
from mailraft.wire import feature_levels

FORMAT = 1
OPEN_JOBS_MAX = 20_000
FINDINGS_MAX = 100
JOBS_KEPT_MS = 30 * 24 * 3600 * 1000
_PURGED_PER_COMMAND = 10
_SUPPORTED = ("move", "drain", "decommission", "rebalance")
_LEVELS = {"promote": feature_levels.WITNESSES, "split": feature_levels.SPLITS}


def begin(
    transaction: Transaction, command: meta_pb2.MetaCommand, now_ms: int
) -> meta_pb2.MetaReply:
    request = command.begin_job
    kind = request.spec.WhichOneof("spec")
    if not _is_supported(transaction, kind):
        raise MailstoreError(
            error_pb2.ERROR_REASON_FEATURE_NOT_ENABLED,
            f"this version does not support jobs of type {kind!r}",
        )
    head = nodes.edit_head(transaction)
    _purge_old_jobs(transaction, now_ms)
    record = meta_pb2.MetaJobRecord(format=FORMAT)
    record.job.id = format_job_id(head.next_job)
    record.job.spec.CopyFrom(request.spec)
    record.job.parent_job_id = request.parent_job_id
    record.job.state = job_pb2.JOB_STATE_PENDING
    record.job.created_time_ms = now_ms
    record.job.version = 1
    running = list(_iter_unfinished(transaction))
    if len(running) >= OPEN_JOBS_MAX:
        raise limit_reached_error("open jobs", OPEN_JOBS_MAX)
    match kind:
        case "move":
            _begin_move(transaction, head, record, running)
        case "split":
            _reject_busy_shard(transaction, request.spec.split.shard, running)
            splits.allocate_child(transaction, record)
        case "drain":
            _reject_duplicate(request.spec, running)
            nodes.change_state(
                transaction, request.spec.drain.node_id, cluster_pb2.NODE_STATE_DRAINING
            )
        case "decommission":
            _reject_duplicate(request.spec, running)
            leaving = request.spec.decommission.node_id
            nodes.change_state(transaction, leaving, cluster_pb2.NODE_STATE_DECOMMISSIONING)
        case "rebalance":
            if any(each.job.spec.HasField("rebalance") for each in running):
                raise _build_conflict("a rebalance is already running")
        case "promote":
            _reject_duplicate(request.spec, running)
            nodes.promote(transaction, request.spec.promote.node_id)
        case _:
            raise AssertionError(kind)
    head.next_job += 1
    transaction.put(keys.cluster_job(parse_job_id(record.job.id)), record)
    return meta_pb2.MetaReply(job=record)


def advance(
    transaction: Transaction, command: meta_pb2.MetaCommand, now_ms: int
) -> meta_pb2.MetaReply:
    request = command.advance_job
    key = keys.cluster_job(parse_job_id(request.job_id))
    record = transaction.edit(key, meta_pb2.MetaJobRecord)
    if record is None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_JOB_NOT_FOUND, f"there is no job {request.job_id}"
        )
    stored_job, update = record.job, request.job
    if stored_job.state in FINISHED:
        raise MailstoreError(
            error_pb2.ERROR_REASON_JOB_FINISHED, f"job {stored_job.id} is finished"
        )
    if request.expected_version and request.expected_version != stored_job.version:
        raise _build_conflict(f"job {stored_job.id} is at version {stored_job.version}")
    stored_job.version += 1
    stored_job.state = update.state
    stored_job.progress.CopyFrom(update.progress)
    stored_job.activity = update.activity
    if not stored_job.started_time_ms:
        stored_job.started_time_ms = now_ms
    if update.state in FINISHED:
        stored_job.finished_time_ms = now_ms
    if update.HasField("error"):
        stored_job.error.CopyFrom(update.error)
    del stored_job.findings[:]
    stored_job.findings.extend(update.findings[-FINDINGS_MAX:])
    return meta_pb2.MetaReply(job=record)


def _is_supported(transaction: Transaction, kind: str | None) -> bool:
    if kind is None or kind not in _LEVELS:
        return kind in _SUPPORTED
    # An older leader proposes this job without knowing it, and older replicas reject it.
    return nodes.edit_head(transaction).feature_level >= _LEVELS[kind]


def _begin_move(
    transaction: Transaction,
    head: meta_pb2.MetaHeadRecord,
    record: meta_pb2.MetaJobRecord,
    running: list[meta_pb2.MetaJobRecord],
) -> None:
    move = record.job.spec.move
    stored = transaction.read(keys.cluster_shard(move.shard), meta_pb2.MetaShardRecord)
    if stored is None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_SHARD_NOT_FOUND, f"there is no shard {move.shard}"
        )
    _reject_busy_shard(transaction, move.shard, running)
    holders = {each.node_id: each.replica_id for each in stored.shard.replicas}
    if move.from_node_id and move.from_node_id not in holders:
        raise MailstoreError(
            error_pb2.ERROR_REASON_REPLICA_NOT_FOUND,
            f"node {move.from_node_id} has no replica of shard {move.shard}",
        )
    if move.to_node_id:
        target = nodes.read(transaction, move.to_node_id)
        is_promotion = (
            target.id == move.from_node_id and is_witness(holders[target.id]) and not target.witness
        )
        if move.to_node_id in holders and not is_promotion:
            raise _build_conflict(f"node {target.id} already has a replica of shard {move.shard}")
        if target.state != cluster_pb2.NODE_STATE_ACTIVE:
            raise bad_field_error(
                f"move.to_node_id: node {target.id} is not active and accepts no replicas"
            )
        for other in holders.keys() - {move.from_node_id} if target.host else ():
            if nodes.read(transaction, other).host == target.host:
                raise bad_field_error(
                    f"move.to_node_id: node {other} on the same host {target.host} already has a "
                    "replica"
                )
        if head.next_incarnation & WITNESS_BIT:
            raise limit_reached_error("replica incarnations", WITNESS_BIT - 1)
        witness = target.witness and move.shard != META_GROUP
        record.new_replica_id = replica_id(target.id, head.next_incarnation, witness=witness)
        head.next_incarnation += 1
    elif not move.from_node_id:
        raise bad_field_error("move: a source node or a destination node is required")
    record.old_replica_id = holders.get(move.from_node_id, 0)
    _check_witness_rules(stored.shard, record)


def _reject_busy_shard(
    transaction: Transaction, shard: int, running: list[meta_pb2.MetaJobRecord]
) -> None:
    """Reject a job for a shard that has a move, or a split whose child is not in the map yet."""
    for each in running:
        spec = each.job.spec
        if spec.HasField("move") and spec.move.shard == shard:
            raise _build_conflict(f"a replica of shard {shard} is already being moved")
        is_parent = spec.HasField("split") and spec.split.shard == shard
        if is_parent and transaction.get(keys.cluster_shard(spec.split.child_shard)) is None:
            raise _build_conflict(f"job {each.job.id} is splitting shard {shard}")


def _check_witness_rules(shard: cluster_pb2.Shard, record: meta_pb2.MetaJobRecord) -> None:
    voters = {
        each.replica_id for each in shard.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER
    }
    remaining = (voters | {record.new_replica_id}) - {record.old_replica_id, 0}
    witnesses = sum(map(is_witness, remaining))
    reason = explain_unsafe_move(
        len(remaining) - witnesses, witnesses, adds_witness=is_witness(record.new_replica_id)
    )
    if reason:
        raise bad_field_error(f"move: {reason}")


def _reject_duplicate(spec: job_pb2.JobSpec, running: list[meta_pb2.MetaJobRecord]) -> None:
    for each in running:
        if each.job.spec == spec:
            raise _build_conflict(f"the identical job {each.job.id} is already running")


def _iter_unfinished(transaction: Transaction) -> Iterator[meta_pb2.MetaJobRecord]:
    for _, value in transaction.scan(*keys.CLUSTER_JOBS):
        record = meta_pb2.MetaJobRecord.FromString(value)
        if record.job.state not in FINISHED:
            yield record


def _purge_old_jobs(transaction: Transaction, now_ms: int) -> None:
    purged = 0
    for key, value in transaction.scan(*keys.CLUSTER_JOBS):
        job = meta_pb2.MetaJobRecord.FromString(value).job
        if job.state not in FINISHED or job.finished_time_ms > now_ms - JOBS_KEPT_MS:
            continue
        transaction.delete(key)
        purged += 1
        if purged == _PURGED_PER_COMMAND:
            return


def _build_conflict(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_JOB_CONFLICT, message)
