"""Computes the next steps of splits from the state that the shards report (docs/design/cluster.md).

A job is needed only to begin and to commit a split. All other steps follow from the parent's
replicated state, so they are also taken if a forced recovery has lost the job or the commit.

The controller, the nodes and the backup tools together keep a split safe with these rules:

- Commands and reads check the slots in the replicated state, and fail with STALE_ROUTE. Failure
  prevented: A stale map stores mail on the wrong side, or bounces it after pruning.
- A read of an account checks its slot again when it ends, whatever its outcome. Failure prevented:
  Pruning during a wait looks like a missing account or a corrupt body.
- From the beginning of a split, a write to the child's slots is not acknowledged at ACCEPTED.
  Failure prevented: It follows the commit in the log, and is rejected after its acknowledgement.
- A parent lists only for a caller with a current map. Its descendants follow it in the order of
  their slots. Failure prevented: A listing omits the child, or repeats its accounts.
- A WatchShard cursor records its slots, and never advances past a split. Failure prevented: An
  indexer silently loses the child's changes.
- The scan and the completion of a round of name pointers state the slots that they expect. Failure
  prevented: The round misses the child's names, and mail to their other spellings bounces.
- The commit runs after all other commands of its entry. Failure prevented: A command that was meant
  for the parent alone also changes the child.
- The commit names each fork by a random token, and no other fork becomes a replica. Failure
  prevented: A node that lost its disk replays the split, and votes a second time in a term of the
  child.
- A full voter of the child that has no fork starts as lost, and rejoins. Failure prevented: Empty
  replicas elect a leader that lacks all earlier mail.
- The map does not create a replica for which a fork is waiting. Failure prevented: A node that
  learns of the map first discards its copy.
- From the beginning of a split until pruning, the parent keeps its log. Failure prevented: A
  follower skips the commit with a snapshot. With a witness or one lost disk, the child then has a
  single copy.
- The parent prunes only after every full voter of the child has its data. Failure prevented: The
  last copy of the child's mail is deleted.
- A job that may have sent its commit ends as cancelled only after the parent has applied the
  cancellation. Failure prevented: A split is reported as cancelled, but happens.
- The controller records, finishes and cancels splits from the reported state, even without a job.
  Failure prevented: A forced recovery of the meta group leaves slots without a shard.
- Each forced recovery of the meta group starts a new block of 100,000 shard numbers. Failure
  prevented: Two shards have the same number.
- After a forced recovery, the leader repeats a commit that the map records. Failure prevented: Two
  shards own the same slots.
- A backup that reads a parent after the commit also reads the child. Nodes refuse tools that would
  not. Failure prevented: The backup lacks the child's accounts.
- The log archive receives a commit only together with the child's origin and position. Failure
  prevented: The archive is reported as complete without the child's mail.
- A restore uses only the slots that both the backup's map and the replayed state give to a shard.
  Failure prevented: Foreign rows revive a deleted account or alias.

These alternatives were rejected:

- Moving slots between existing shards would change blob IDs, break the order of incarnations, and
  need a handover between two Raft groups. The price of forking is that shards cannot be merged.
- A fork from a snapshot would have to catch up with the log, and would start again after a restart.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set

from mailraft.cluster.control.disk_budget import must_abandon
from mailraft.cluster.control.moves import is_caught_up, is_ready_to_lead
from mailraft.cluster.control.observed import (
    ChangeSplitAction,
    ClusterObservation,
    ControlAction,
    RecordSplitAction,
)
from mailraft.cluster.control.progress import record_cancelling, record_finished, record_progress
from mailraft.cluster.control.split_policy import explain_cancellation
from mailraft.internal.v1.control_pb2 import ReplicaReport
from mailraft.internal.v1.meta_pb2 import MetaJobRecord
from mailraft.internal.v1.split_pb2 import (
    SPLIT_PHASE_COMMITTED,
    SPLIT_PHASE_COPYING,
    SPLIT_PHASE_PRUNING,
    BeginSplit,
    CommitSplit,
    SplitCommand,
    SplitRecord,
)
from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number, is_witness
from mailraft.node.consensus.forcing import FORCED_VERSION, count_forced_recoveries
from mailraft.v1 import cluster_pb2, job_pb2

_STEPS = 4


def plan_next_steps(observed: ClusterObservation) -> Iterator[ControlAction]:
    """Return the actions that advance all splits, with or without a job."""
    steps = [_plan_shard(observed, each) for each in observed.splitting_leaders.values()]
    if not any(isinstance(each, RecordSplitAction) for each in steps):
        steps.append(_find_forgotten_child(observed))
    steps += (
        _plan_job(observed, each) for each in observed.jobs if each.job.spec.HasField("split")
    )
    return filter(None, steps)


def build_child_record(parent: GroupId, split: SplitRecord) -> RecordSplitAction | None:
    """Return the action that adds a parent's child to the map, if the split is committed."""
    if split.phase != SPLIT_PHASE_COMMITTED or not split.child_voters:
        return None
    child = _build_child(split.child, split.child_version, split.child_voters)
    child.origin.split_index, child.origin.split_time_ms = split.split_index, split.split_time_ms
    child.origin.parent_shard, child.origin.split_slot = parent, split.split_slot
    return RecordSplitAction(child)


# ---- leaders ---------------------------------------------------------------------------------


def list_children_in_grace(observed: ClusterObservation) -> dict[GroupId, GroupId]:
    """Return the parent of each child whose split is still in its grace period."""
    return {
        leader.split.child: parent
        for parent, leader in observed.splitting_leaders.items()
        if leader.split.phase == SPLIT_PHASE_COMMITTED and parent not in observed.trends.past_grace
    }


def has_separated_leaders(observed: ClusterObservation) -> bool:
    """Return whether a child in its grace period is led by another node than its parent."""
    return any(
        len({get_node_number(each.replica_id) for each in map(observed.find_leader, pair) if each})
        > 1
        for pair in list_children_in_grace(observed).items()
    )


def pin_leaders(
    observed: ClusterObservation, candidates: Mapping[GroupId, tuple[int, ...]], eligible: Set[int]
) -> dict[GroupId, tuple[int, ...]]:
    """Return the only node that should lead each side of a recent split.

    A client before 0.6.0 retries a call at the parent's leader, and succeeds at once if that node
    also leads the child. `candidates` has the nodes that could lead each shard, its leader first.
    """
    pinned: dict[GroupId, tuple[int, ...]] = {}
    for child, parent in sorted(list_children_in_grace(observed).items()):
        for node in pinned.get(parent, candidates.get(parent, ())):
            if node in eligible and node in candidates.get(child, (node,)):
                pinned |= {each: (node,) for each in (parent, child) if each in candidates}
                break
    return pinned


# ---- steps that need no job ------------------------------------------------------------------


def _plan_shard(observed: ClusterObservation, leader: ReplicaReport) -> ControlAction | None:
    split = leader.split
    if not _is_current(observed, leader):
        return None
    if split.phase == SPLIT_PHASE_COPYING:
        is_wanted = observed.uncommitted_splits.get(leader.group) == split.child
        if not is_wanted and observed.group(split.child) is None:
            return _build_step(leader, SplitCommand(child=split.child, cancel=True))
    elif split.phase == SPLIT_PHASE_COMMITTED:
        if observed.group(split.child) is None:
            return build_child_record(leader.group, split)
        if leader.group in observed.trends.past_grace and not _find_unsafe_child(observed, leader):
            return _build_step(leader, SplitCommand(child=split.child, finish=True))
    return None


def _find_forgotten_child(observed: ClusterObservation) -> RecordSplitAction | None:
    """Return the action that restores a child which a forced recovery removed from the map."""
    for leader in observed.unmapped_leaders:
        slot, members = leader.split.first_slot, leader.configuration
        parent = next(each.shard for each in observed.map.slots if slot <= each.last_slot)
        owner = observed.find_leader(parent)
        # If the parent still owns the slot, it has lost the commit and may have newer mail.
        if owner is None or not owner.HasField("split") or slot <= owner.split.last_slot:
            continue
        if leader.configuration_committed and _is_current(observed, owner):
            child = _build_child(leader.group, members.version, members.voters)
            child.origin.split_index = leader.split.origin_index
            child.origin.split_time_ms = leader.split.origin_time_ms
            child.origin.parent_shard, child.origin.split_slot = parent, slot
            return RecordSplitAction(child)
    return None


def _find_unsafe_child(observed: ClusterObservation, parent: ReplicaReport) -> GroupId | None:
    """Return a descendant whose rows the parent still holds, and which a full voter lacks."""
    family, split = {parent.group}, parent.split
    for shard in observed.map.shards:  # A child has a higher number than its parent.
        origin = shard.origin
        if (
            origin.parent_shard in family
            and split.last_slot < origin.split_slot <= split.retained_last_slot
        ):
            family.add(shard.id)
    descendants = sorted(family - {parent.group} | {split.child})
    return next((each for each in descendants if not _is_replicated(observed, each)), None)


def _is_replicated(observed: ClusterObservation, child: GroupId) -> bool:
    leader = observed.find_stable_leader(child)
    return (
        leader is not None
        and _is_current(observed, leader)
        and all(
            each.HasField("split")  # An empty replica has no such record.
            and not each.fetching
            and is_caught_up(observed, leader, each.replica_id)
            for each in _list_full_voters(observed, leader)
        )
    )


# ---- jobs ------------------------------------------------------------------------------------


def _plan_job(observed: ClusterObservation, record: MetaJobRecord) -> ControlAction | None:
    job, spec = record.job, record.job.spec.split
    leader = observed.find_leader(spec.shard)
    is_cancelling = job.state == job_pb2.JOB_STATE_CANCELLING
    is_recorded = observed.group(spec.child_shard) is not None
    if is_cancelling and not is_recorded and not job.progress.steps_done:
        # No commit is sent before the first step is recorded, and a late `begin` finds no job.
        return record_finished(job, job_pb2.JOB_STATE_CANCELLED, job.activity)
    if leader is None or not _is_current(observed, leader):
        return None if is_cancelling else _report_wait(job, "waiting for a leader")
    if is_recorded:
        return _follow_committed(observed, job, leader)
    if leader.HasField("split") and leader.split.last_slot < observed.slots[spec.shard][-1]:
        return None  # The map has yet to record a commit, which may be that of this job.
    return _plan_uncommitted(observed, record, leader)


def _plan_uncommitted(
    observed: ClusterObservation, record: MetaJobRecord, leader: ReplicaReport
) -> ControlAction | None:
    job, spec, split = record.job, record.job.spec.split, leader.split
    is_copying = (split.phase, split.child) == (SPLIT_PHASE_COPYING, spec.child_shard)
    has_ended = split.child >= spec.child_shard and not is_copying
    if job.state == job_pb2.JOB_STATE_CANCELLING:
        # Only the parent's log decides between this step and a commit that is still under way.
        # A forced parent rejects such a commit, and may be unable to apply this step.
        is_forced = leader.configuration.version >= _get_base_version(record) + FORCED_VERSION
        if has_ended or is_forced:
            return record_finished(job, job_pb2.JOB_STATE_CANCELLED, job.activity)
        return _build_step(leader, SplitCommand(child=spec.child_shard, cancel=True))
    if has_ended or leader.configuration.version > record.parent_version:
        return record_cancelling(job, "the shard has changed since the job started")
    if reason := explain_cancellation(observed, record.child_voters):
        return record_cancelling(job, reason)
    return _commit(observed, record, leader) if is_copying else _begin(observed, job, leader)


def _begin(
    observed: ClusterObservation, job: job_pb2.Job, leader: ReplicaReport
) -> ControlAction | None:
    if leader.split.phase:
        return _report_wait(job, "waiting for the previous split to finish")
    if shortage := observed.budget.waiting.get(job.id):
        return _report_wait(job, shortage.activity)
    # A new controller has no limit for a node that it has not heard from.
    if any(get_node_number(each) not in observed.reports for each in leader.configuration.voters):
        return _report_wait(job, "waiting for the nodes to report their free disk space")
    begin = BeginSplit(split_slot=job.spec.split.split_slot)
    return _build_step(leader, SplitCommand(child=job.spec.split.child_shard, begin=begin))


def _commit(
    observed: ClusterObservation, record: MetaJobRecord, leader: ReplicaReport
) -> ControlAction | None:
    voters, child = _list_full_voters(observed, leader), leader.split.child
    for node in (get_node_number(each.replica_id) for each in voters if not each.fork_token):
        if must_abandon(observed, node, leader.group):
            reason = f"the disk of {observed.get_name(node)} is too full"
            return record_cancelling(record.job, reason)
    awaited = [
        observed.get_name(get_node_number(each.replica_id))
        for each in voters
        if not each.fork_token
        or each.split.child != child
        or not is_ready_to_lead(observed, leader, each.replica_id)
    ]
    if awaited or not record.job.progress.steps_done:
        activity = f"waiting for the copy on {', '.join(awaited)}" if awaited else "committing"
        return record_progress(record.job, 1, _STEPS, activity)
    commit = CommitSplit(
        child_version=_get_base_version(record) + 1,
        child_voters=record.child_voters,
        fork_tokens=[each.fork_token for each in voters],
    )
    return _build_step(leader, SplitCommand(child=child, commit=commit))


def _follow_committed(
    observed: ClusterObservation, job: job_pb2.Job, leader: ReplicaReport
) -> ControlAction | None:
    """Record the progress of a job whose child is in the map, even if it was cancelled too late."""
    spec, split = job.spec.split, leader.split
    if not leader.HasField("split") or split.last_slot >= spec.split_slot:
        return None  # The leader has yet to apply the commit, or to repeat it.
    phase = split.phase if split.child == spec.child_shard else None
    if phase == SPLIT_PHASE_COMMITTED:
        unsafe = _find_unsafe_child(observed, leader)
        awaited = f"all replicas of shard {unsafe}" if unsafe else "running calls to end"
        return record_progress(job, 2, _STEPS, f"committed; waiting for {awaited}")
    child = observed.splitting_leaders.get(spec.child_shard)
    if phase == SPLIT_PHASE_PRUNING or (child is not None and not child.split.child):
        return record_progress(job, 3, _STEPS, "each shard is deleting the other's accounts")
    return record_finished(job, job_pb2.JOB_STATE_SUCCEEDED, total=_STEPS)


# ---- helpers ---------------------------------------------------------------------------------


def _is_current(observed: ClusterObservation, leader: ReplicaReport) -> bool:
    """Return False for a leader from before a forced recovery that the map records."""
    shard = observed.group(leader.group)
    history = count_forced_recoveries(leader.configuration.version)
    return shard is not None and history >= count_forced_recoveries(shard.configuration_version)


def _get_base_version(record: MetaJobRecord) -> int:
    """Return the lowest configuration version of the parent's history at the start of a job."""
    return count_forced_recoveries(record.parent_version) * FORCED_VERSION


def _list_full_voters(observed: ClusterObservation, leader: ReplicaReport) -> list[ReplicaReport]:
    """Return the report of each full voter. It has only the ID if the voter has not reported."""
    reports = []
    for voter in leader.configuration.voters:
        report = observed.find_replica(get_node_number(voter), leader.group)
        if report is None or report.replica_id != voter:
            report = ReplicaReport(replica_id=voter)
        if not is_witness(voter):
            reports.append(report)
    return reports


def _build_child(number: GroupId, version: int, voters: Iterable[ReplicaId]) -> cluster_pb2.Shard:
    child = cluster_pb2.Shard(id=number, configuration_version=version)
    for each in voters:
        child.replicas.add(
            replica_id=each,
            node_id=get_node_number(each),
            role=cluster_pb2.REPLICA_ROLE_VOTER,
            witness=is_witness(each),
        )
    return child


def _build_step(leader: ReplicaReport, command: SplitCommand) -> ChangeSplitAction:
    return ChangeSplitAction(get_node_number(leader.replica_id), leader.group, command)


def _report_wait(job: job_pb2.Job, activity: str) -> ControlAction | None:
    return record_progress(job, job.progress.steps_done, _STEPS, activity)
