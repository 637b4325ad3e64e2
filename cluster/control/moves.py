"""Computes the next step of moving one replica to another node, from the observed state.

A move adds a learner, waits for it to catch up, promotes it, removes the old replica, and waits for
its data to be deleted. The steps are stateless: the configuration that the group's leader reports
shows how far the move is. Any controller can therefore resume it, and a repeated step is rejected
because of its configuration version.

A node holds at most one replica of a shard. When a promoted node replaces its witness with a full
replica, the witness is therefore removed first.
"""

from __future__ import annotations

from mailraft.cluster.control.disk_budget import SpaceShortage, must_abandon
from mailraft.cluster.control.disk_placement import plan_shedding
from mailraft.cluster.control.observed import (
    AdvanceJobAction,
    ChangeMembersAction,
    ClusterObservation,
    ControlAction,
    TransferLeaderAction,
)
from mailraft.cluster.control.progress import record_cancelling, record_finished, record_progress
from mailraft.cluster.control.topology.mapfile import META_REPLICATION
from mailraft.cluster.control.topology.witnesses import FULL_VOTERS_MIN
from mailraft.common.sizes import format_size
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.common.interfaces import (
    META_GROUP,
    GroupId,
    ReplicaId,
    get_node_number,
    is_witness,
)
from mailraft.v1 import cluster_pb2, job_pb2

# Equal to node.consensus.membership.PROMOTION_LAG_ENTRIES: a leader does not promote a learner that
# lags by more.
CAUGHT_UP_ENTRIES = 64
# Even a healthy follower's applied index lags, because it applies entries in batches and its report
# may be older than the leader's. A replica with a larger backlog is not made the leader, because it
# would complete no write until it had applied all earlier entries.
UNAPPLIED_ENTRIES_MAX = 1024
_STEPS = 4


def plan_next_step(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord
) -> ControlAction | None:
    """Return the next action for a move job, or None if the controller must wait."""
    group = record.job.spec.move.shard
    leader = observed.find_leader(group)
    if leader is None:
        return _report_progress(record, record.job.progress.steps_done, "waiting for a leader")
    if not leader.configuration_committed:
        return None
    if record.job.state == job_pb2.JOB_STATE_CANCELLING and _can_cancel(record, leader):
        return _cancel(record, leader, record.job.activity)
    step = _add(observed, record, leader) if record.new_replica_id else None
    return step or _remove(observed, record, leader)


def _add(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> ControlAction | None:
    """Return the next action toward making the new replica a voter.

    Returns None if it already is one, or if there is nothing to do or record.
    """
    new, (voters, learners) = record.new_replica_id, _get_members(leader)
    if new in voters:
        return None
    if _is_obsolete(observed, record):
        return _cancel(record, leader, "the destination node no longer accepts replicas")
    if shortage := observed.budget.waiting.get(record.job.id):
        return _wait_for_space(observed, record, leader, shortage)
    if record.old_replica_id in voters and _is_in_place(record):
        return _remove_witness_first(observed, record, leader)
    if new not in learners:
        return _add_learner(observed, record, leader)
    return _promote_learner(observed, record, leader)


def _wait_for_space(
    observed: ClusterObservation,
    record: meta_pb2.MetaJobRecord,
    leader: control_pb2.ReplicaReport,
    shortage: SpaceShortage,
) -> ControlAction | None:
    """Let a move wait for its destination, unless it would block a move that may fit elsewhere."""
    holders = [observed.node(get_node_number(each)) for each in leader.configuration.voters]
    needs_replacement = any(
        each.state == cluster_pb2.NODE_STATE_DECOMMISSIONING or observed.is_dead(each.id)
        for each in holders
        if each is not None
    )
    is_shed = any(each.shard == leader.group for each in plan_shedding(observed))
    if record.job.parent_job_id or needs_replacement or is_shed:
        return _cancel(record, leader, f"not enough disk space: {shortage}")
    return _report_progress(record, 0, shortage.activity)


def _add_learner(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> ControlAction | None:
    node = get_node_number(record.new_replica_id)
    voters, learners = _get_members(leader)
    if node not in observed.reports:
        return _report_progress(record, 0, "waiting for the node to report its free disk space")
    if node in map(get_node_number, learners):
        return None  # Another job left a learner there; plan.py removes it.
    return build_change(leader, voters, learners | {record.new_replica_id})


def _promote_learner(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> ControlAction | None:
    new, (voters, learners) = record.new_replica_id, _get_members(leader)
    if _get_report(observed, leader.group, new).amnesic:
        # This is permanent: a learner that restarts after losing its disk cannot find out what it
        # had promised.
        return record_cancelling(
            record.job, "the new replica lost its data and can never become a voter"
        )
    node = get_node_number(new)
    name = observed.get_name(node)
    if not is_witness(new) and must_abandon(observed, node, leader.group):
        # A replica ID is never used again, so only a new job can repeat the copy.
        free = format_size(observed.reports[node].disk_free_bytes)
        reason = f"not enough disk space: the copy was abandoned with {free} free on {name}"
        return record_cancelling(record.job, reason)
    if missing_bytes := _get_report(observed, leader.group, new).copy.missing_bytes:
        activity = f"waiting for disk space: {name} lacks at least {format_size(missing_bytes)}"
        return _report_progress(record, 1, activity)
    # The few entries that a caught-up replica may lack can hold a whole shard of large messages,
    # and the copy of a voter can no longer be abandoned.
    is_copying = any(each.replica_id == new and each.is_copying for each in leader.progress)
    if is_copying or not is_caught_up(observed, leader, new):
        return _report_progress(record, 1, "the new replica is catching up")
    if not _have_majority(observed, leader, voters | {new}):
        return _report_progress(record, 1, "waiting for a majority of the voters to catch up")
    return build_change(leader, voters | {new}, learners - {new})


def _is_in_place(record: meta_pb2.MetaJobRecord) -> bool:
    return get_node_number(record.old_replica_id) == get_node_number(record.new_replica_id)


def _remove_witness_first(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> ControlAction | None:
    """Return the next action toward removing a witness whose node will hold the new replica."""
    node = get_node_number(record.new_replica_id)
    # The shard has one voter fewer until the copy is complete, so the copy must be able to start.
    if not observed.is_reachable(node) or observed.reports[node].disk_full:
        return _report_progress(record, 0, "waiting for the node to respond and have free space")
    return _remove_voter(observed, record, leader, *_get_members(leader))


def _remove(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> ControlAction | None:
    """Return the next action toward removing the old replica, once the new one is a voter."""
    old, (voters, learners) = record.old_replica_id, _get_members(leader)
    if record.new_replica_id and record.new_replica_id not in voters:
        return None
    if old in voters:
        if not record.new_replica_id and not _has_surplus_voter(observed, leader):
            return _finish(record, job_pb2.JOB_STATE_CANCELLED, "the shard has no surplus replica")
        return _remove_voter(observed, record, leader, voters, learners)
    if old in learners:
        return build_change(leader, voters, learners - {old})
    if _is_left_over(observed, record, leader):
        return _report_progress(record, 3, "removing the old replica")
    return _finish(record, job_pb2.JOB_STATE_SUCCEEDED, "")


def _has_surplus_voter(observed: ClusterObservation, leader: control_pb2.ReplicaReport) -> bool:
    """Return whether a group can spare a voter. The map that a move was planned from may lag."""
    is_meta = leader.group == META_GROUP
    replication = META_REPLICATION if is_meta else observed.settings.replicas_per_shard
    return len(leader.configuration.voters) > replication


def _remove_voter(
    observed: ClusterObservation,
    record: meta_pb2.MetaJobRecord,
    leader: control_pb2.ReplicaReport,
    voters: set[ReplicaId],
    learners: set[ReplicaId],
) -> ControlAction | None:
    old = record.old_replica_id
    remaining = voters - {old}
    full_voters = [each for each in sorted(remaining) if not is_witness(each)]
    caught_up = [each for each in full_voters if is_caught_up(observed, leader, each)]
    if any(map(is_witness, voters)) and len(caught_up) < FULL_VOTERS_MIN:
        return _wait_for_full_replicas(observed, record, full_voters)
    if not _have_majority(observed, leader, remaining):
        return _report_progress(
            record, 2, "waiting for a majority of the remaining voters to catch up"
        )
    if old == leader.replica_id:
        ready = [each for each in caught_up if is_ready_to_lead(observed, leader, each)]
        if not ready:
            return _report_progress(record, 2, "waiting for another replica to apply its log")
        preferred = [each for each in ready if get_node_number(each) in observed.preferred_nodes]
        transfer_target = max(preferred or ready, key=lambda each: _get_match_index(leader, each))
        return TransferLeaderAction(get_node_number(old), leader.group, transfer_target)
    return build_change(leader, remaining, learners)


def _wait_for_full_replicas(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, full_voters: list[ReplicaId]
) -> ControlAction | None:
    """Wait for the full replicas that will remain beside a witness, unless one of them is lost.

    A shard has only one move at a time, so this one must end for the lost replica to be replaced.
    """
    is_lost = any(observed.is_lost(get_node_number(each)) for each in full_voters)
    if is_lost or record.job.state == job_pb2.JOB_STATE_CANCELLING:
        reason = "the old replica stays, because another full replica is unavailable"
        return _finish(record, job_pb2.JOB_STATE_CANCELLED, reason)
    return _report_progress(record, 2, f"waiting for {FULL_VOTERS_MIN} full replicas to catch up")


def _can_cancel(record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport) -> bool:
    """Return whether the move can still be undone. After the promotion, finishing it is faster."""
    return record.new_replica_id not in leader.configuration.voters or not record.new_replica_id


def _cancel(
    record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport, reason: str
) -> ControlAction:
    voters, learners = _get_members(leader)
    if record.new_replica_id in learners:
        return build_change(leader, voters, learners - {record.new_replica_id})
    return _finish(record, job_pb2.JOB_STATE_CANCELLED, reason)


def _is_obsolete(observed: ClusterObservation, record: meta_pb2.MetaJobRecord) -> bool:
    """Return whether the destination node is removed, inactive or dead, so that the move must be
    cancelled.
    """
    target = observed.node(get_node_number(record.new_replica_id))
    return (
        target is None
        or target.state != cluster_pb2.NODE_STATE_ACTIVE
        or observed.is_dead(target.id)
    )


def _is_left_over(
    observed: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> bool:
    """Return whether the map is outdated, or the old replica may still exist on a reachable
    node.
    """
    mapped = observed.group(leader.group)
    if mapped is None or mapped.configuration_version < leader.configuration.version:
        return True
    old = record.old_replica_id
    if not old or observed.is_unreachable(get_node_number(old)):
        return False
    if not observed.is_reachable(get_node_number(old)):
        return True
    report = observed.find_replica(get_node_number(old), leader.group)
    return report is not None and report.replica_id == old


def is_caught_up(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, replica: ReplicaId
) -> bool:
    """Return whether a replica is reachable, healthy and caught up with its leader.

    Even with a short log, it must have acknowledged an entry. Otherwise it might not exist yet, and
    promoting it while another voter is down would leave the group without the quorum that is needed
    to create it.
    """
    report = _get_report(observed, leader.group, replica)
    return (
        observed.is_reachable(get_node_number(replica))
        and not (report.stopped or report.amnesic)
        and _get_match_index(leader, replica) > 0
        and _compute_lag(leader, replica) <= CAUGHT_UP_ENTRIES
    )


def is_ready_to_lead(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, replica: ReplicaId
) -> bool:
    """Return whether a replica is caught up and has also applied most of its log.

    A new leader completes no write until it has applied all earlier entries, and a replica that was
    just copied may have stored many more entries than it has applied.
    """
    unapplied = count_unapplied_entries(observed, leader, replica)
    return is_caught_up(observed, leader, replica) and unapplied <= UNAPPLIED_ENTRIES_MAX


def count_unapplied_entries(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, replica: ReplicaId
) -> int:
    """Return how many more entries the leader has applied than a replica has reported."""
    return leader.applied_index - _get_report(observed, leader.group, replica).applied_index


def _get_report(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> control_pb2.ReplicaReport:
    """Return a replica's latest report, or an empty report if there is none."""
    report = observed.find_replica(get_node_number(replica), group)
    if report is None or report.replica_id != replica:
        return control_pb2.ReplicaReport()
    return report


def _have_majority(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, voters: set[ReplicaId]
) -> bool:
    """Return whether these replicas would have an up-to-date majority if they were the voters."""
    return sum(is_caught_up(observed, leader, each) for each in voters) > len(voters) // 2


def _get_members(leader: control_pb2.ReplicaReport) -> tuple[set[ReplicaId], set[ReplicaId]]:
    return set(leader.configuration.voters), set(leader.configuration.learners)


def _get_match_index(leader: control_pb2.ReplicaReport, replica: ReplicaId) -> int:
    if replica == leader.replica_id:
        return leader.last_index
    return next(
        (progress.match_index for progress in leader.progress if progress.replica_id == replica), 0
    )


def _compute_lag(leader: control_pb2.ReplicaReport, replica: ReplicaId) -> int:
    return max(0, leader.last_index - _get_match_index(leader, replica))


def build_change(
    leader: control_pb2.ReplicaReport, voters: set[ReplicaId], learners: set[ReplicaId]
) -> ChangeMembersAction:
    return ChangeMembersAction(
        get_node_number(leader.replica_id),
        leader.group,
        leader.configuration.version,
        tuple(sorted(voters)),
        tuple(sorted(learners)),
    )


def _report_progress(
    record: meta_pb2.MetaJobRecord, done: int, activity: str
) -> AdvanceJobAction | None:
    return record_progress(record.job, done, _STEPS, activity)


def _finish(
    record: meta_pb2.MetaJobRecord, state: job_pb2.JobState.ValueType, activity: str
) -> AdvanceJobAction:
    return record_finished(record.job, state, activity, total=_STEPS)
