"""Builds the actions that record a job's progress or outcome."""

from __future__ import annotations

from mailraft.cluster.control.observed import Advance
from mailraft.v1 import job_pb2


def advanced(job: job_pb2.Job, done: int, total: int, activity: str) -> Advance | None:
    """Return an action that marks a job as running at the given step, or None if that is
    recorded.
    """
    at = job.progress
    says = (at.steps_done, at.steps_total, job.activity)
    if job.state != job_pb2.JOB_STATE_PENDING and says == (done, total, activity):
        return None
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    if changed.state == job_pb2.JOB_STATE_PENDING:
        changed.state = job_pb2.JOB_STATE_RUNNING
    changed.progress.steps_done, changed.progress.steps_total = done, total
    changed.activity = activity
    return Advance(changed, job.version)


def cancelling(job: job_pb2.Job, why: str) -> Advance:
    """Return an action that marks a job as cancelling, so that its current step is wound down."""
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    changed.state, changed.activity = job_pb2.JOB_STATE_CANCELLING, why
    return Advance(changed, job.version)


def finished(
    job: job_pb2.Job, state: job_pb2.JobState.ValueType, activity: str = "", *, total: int = 0
) -> Advance:
    """Return an action that records a job's final state.

    `total` gives its number of steps in case it ends before it has reported any.
    """
    changed = job_pb2.Job()
    changed.CopyFrom(job)
    changed.state, changed.activity = state, activity
    if state == job_pb2.JOB_STATE_SUCCEEDED:
        steps = total or changed.progress.steps_total
        changed.progress.steps_done = changed.progress.steps_total = steps
    return Advance(changed, job.version)
