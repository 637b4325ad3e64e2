"""Computes the next step of moving one replica to another node, from the observed state.

A move adds a learner, waits for it to catch up, promotes it, removes the old replica, and waits for
its data to be deleted. The steps are stateless: the configuration that the group's leader reports
shows how far the move is. Any controller can therefore resume it, and a repeated step is rejected
because of its configuration version.
"""

from __future__ import annotations

from mailraft.cluster.control.observed import Action, Advance, Change, HandOver, Observed
from mailraft.cluster.control.progress import advanced, cancelling, finished
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId, node_of
from mailraft.v1 import cluster_pb2, job_pb2

# Equal to node.consensus.membership.PROMOTION_LAG_ENTRIES: a leader does not promote a learner that
# lags by more.
CAUGHT_UP_ENTRIES = 64
_STEPS = 4


def next_step(seen: Observed, record: meta_pb2.MetaJobRecord) -> Action | None:
    """Return the next action for a move job, or None if the controller must wait."""
    group = record.job.spec.move.shard
    leader = seen.leader(group)
    if leader is None:
        return _progress(record, record.job.progress.steps_done, "waiting for a leader")
    if not leader.configuration_committed:
        return None
    if record.job.state == job_pb2.JOB_STATE_CANCELLING and _can_cancel(record, leader):
        return _cancel(record, leader, record.job.activity)
    step = _add(seen, record, leader) if record.new_replica_id else None
    return step or _remove(seen, record, leader)


def _add(
    seen: Observed, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> Action | None:
    """Return the next action toward making the new replica a voter.

    Returns None if it already is one, or if there is nothing to do or record.
    """
    new, (voters, learners) = record.new_replica_id, _members(leader)
    if new in voters:
        return None
    if _obsolete(seen, record):
        return _cancel(record, leader, "the destination node no longer accepts replicas")
    if new not in learners:
        if any(node_of(each) == node_of(new) for each in learners):
            return None  # Another job left a learner there; plan.py removes it.
        return change(leader, voters, learners | {new})
    if _report_of(seen, leader.group, new).amnesic:
        # This is permanent: a learner that restarts after losing its disk cannot find out what it
        # had promised.
        return cancelling(record.job, "the new replica lost its data and can never become a voter")
    if not is_current(seen, leader, new):
        return _progress(record, 1, "the new replica is catching up")
    if not _have_majority(seen, leader, voters | {new}):
        return _progress(record, 1, "waiting for a majority of the voters to catch up")
    return change(leader, voters | {new}, learners - {new})


def _remove(
    seen: Observed, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> Action | None:
    """Return the next action toward removing the old replica, once the new one is a voter."""
    old, (voters, learners) = record.old_replica_id, _members(leader)
    if record.new_replica_id and record.new_replica_id not in voters:
        return None
    if old in voters:
        return _remove_voter(seen, record, leader, voters, learners)
    if old in learners:
        return change(leader, voters, learners - {old})
    if _is_left_over(seen, record, leader):
        return _progress(record, 3, "removing the old replica")
    return _finished(record, job_pb2.JOB_STATE_SUCCEEDED, "")


def _remove_voter(
    seen: Observed,
    record: meta_pb2.MetaJobRecord,
    leader: control_pb2.ReplicaReport,
    voters: set[ReplicaId],
    learners: set[ReplicaId],
) -> Action | None:
    old = record.old_replica_id
    rest = voters - {old}
    if not _have_majority(seen, leader, rest):
        return _progress(record, 2, "waiting for a majority of the remaining voters to catch up")
    if old == leader.replica_id:
        heir = max(
            (each for each in sorted(rest) if is_current(seen, leader, each)),
            key=lambda each: _match(leader, each),
        )
        return HandOver(node_of(old), leader.group, heir)
    return change(leader, rest, learners)


def _can_cancel(record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport) -> bool:
    """Return whether the move can still be undone. After the promotion, finishing it is faster."""
    return record.new_replica_id not in leader.configuration.voters or not record.new_replica_id


def _cancel(record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport, why: str) -> Action:
    voters, learners = _members(leader)
    if record.new_replica_id in learners:
        return change(leader, voters, learners - {record.new_replica_id})
    return _finished(record, job_pb2.JOB_STATE_CANCELLED, why)


def _obsolete(seen: Observed, record: meta_pb2.MetaJobRecord) -> bool:
    """Return whether the destination node is removed, inactive or dead, so that the move must be
    cancelled.
    """
    target = seen.node(node_of(record.new_replica_id))
    return target is None or target.state != cluster_pb2.NODE_STATE_ACTIVE or seen.dead(target.id)


def _is_left_over(
    seen: Observed, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
) -> bool:
    """Return whether the map is outdated, or the old replica may still exist on a reachable
    node.
    """
    known = seen.group(leader.group)
    if known is None or known.configuration_version < leader.configuration.version:
        return True
    old = record.old_replica_id
    if not old or seen.silent(node_of(old)):
        return False
    if not seen.heard(node_of(old)):
        return True
    left = seen.replica(node_of(old), leader.group)
    return left is not None and left.replica_id == old


def is_current(seen: Observed, leader: control_pb2.ReplicaReport, replica: ReplicaId) -> bool:
    """Return whether a replica is reachable, healthy and caught up with its leader.

    Even with a short log, it must have acknowledged an entry. Otherwise it might not exist yet, and
    promoting it while another voter is down would leave the group without the quorum that is needed
    to create it.
    """
    report = _report_of(seen, leader.group, replica)
    return (
        seen.heard(node_of(replica))
        and not (report.stopped or report.amnesic)
        and _match(leader, replica) > 0
        and _behind(leader, replica) <= CAUGHT_UP_ENTRIES
    )


def _report_of(seen: Observed, group: GroupId, replica: ReplicaId) -> control_pb2.ReplicaReport:
    """Return a replica's latest report, or an empty report if there is none."""
    report = seen.replica(node_of(replica), group)
    if report is None or report.replica_id != replica:
        return control_pb2.ReplicaReport()
    return report


def _have_majority(
    seen: Observed, leader: control_pb2.ReplicaReport, voters: set[ReplicaId]
) -> bool:
    """Return whether these replicas would have an up-to-date majority if they were the voters."""
    return sum(is_current(seen, leader, each) for each in voters) > len(voters) // 2


def _members(leader: control_pb2.ReplicaReport) -> tuple[set[ReplicaId], set[ReplicaId]]:
    return set(leader.configuration.voters), set(leader.configuration.learners)


def _match(leader: control_pb2.ReplicaReport, replica: ReplicaId) -> int:
    if replica == leader.replica_id:
        return leader.last_index
    return next((at.match_index for at in leader.progress if at.replica_id == replica), 0)


def _behind(leader: control_pb2.ReplicaReport, replica: ReplicaId) -> int:
    return max(0, leader.last_index - _match(leader, replica))


def change(
    leader: control_pb2.ReplicaReport, voters: set[ReplicaId], learners: set[ReplicaId]
) -> Change:
    return Change(
        node_of(leader.replica_id),
        leader.group,
        leader.configuration.version,
        tuple(sorted(voters)),
        tuple(sorted(learners)),
    )


def _progress(record: meta_pb2.MetaJobRecord, done: int, activity: str) -> Advance | None:
    return advanced(record.job, done, _STEPS, activity)


def _finished(
    record: meta_pb2.MetaJobRecord, state: job_pb2.JobState.ValueType, activity: str
) -> Advance:
    return finished(record.job, state, activity, total=_STEPS)
