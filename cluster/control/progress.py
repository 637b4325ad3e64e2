"""Builds the actions that record a job's progress or outcome."""

from __future__ import annotations

from mailraft.cluster.control.observed import AdvanceJobAction
from mailraft.v1 import job_pb2


def record_progress(
    job: job_pb2.Job, done: int, total: int, activity: str
) -> AdvanceJobAction | None:
    """Return an action that marks a job as running at the given step, or None if that is
    recorded.
    """
    progress = job.progress
    recorded = (progress.steps_done, progress.steps_total, job.activity)
    if job.state != job_pb2.JOB_STATE_PENDING and recorded == (done, total, activity):
        return None
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    if changed.state == job_pb2.JOB_STATE_PENDING:
        changed.state = job_pb2.JOB_STATE_RUNNING
    changed.progress.steps_done, changed.progress.steps_total = done, total
    changed.activity = activity
    return AdvanceJobAction(changed, job.version)


def record_cancelling(job: job_pb2.Job, reason: str) -> AdvanceJobAction:
    """Return an action that marks a job as cancelling, so that its current step is wound down."""
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    changed.state, changed.activity = job_pb2.JOB_STATE_CANCELLING, reason
    return AdvanceJobAction(changed, job.version)


def record_finished(
    job: job_pb2.Job, state: job_pb2.JobState.ValueType, activity: str = "", *, total: int = 0
) -> AdvanceJobAction:
    """Return an action that records a job's final state.

    `total` gives its number of steps in case it ends before it has reported any.
    """
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    changed.state, changed.activity = state, activity
    if state == job_pb2.JOB_STATE_SUCCEEDED:
        steps = total or changed.progress.steps_total
        changed.progress.steps_done = changed.progress.steps_total = steps
    return AdvanceJobAction(changed, job.version)
