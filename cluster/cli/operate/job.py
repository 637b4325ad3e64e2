"""The `mailraft job` commands.

A job runs in the cluster and outlives the command that started it.
"""

from __future__ import annotations

import time
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    DryRunOption,
    Session,
    TimeoutOption,
    admin_command,
)
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import job_pb2
from mailraft.wire import errors

app = typer.Typer(help="Jobs: list, show, cancel.", no_args_is_help=True, rich_markup_mode=None)

JobArgument = Annotated[str, typer.Argument(metavar="JOB", help="Job ID, as shown by `job list`.")]
_HEADERS = ("JOB", "STATE", "STEPS", "TOOK", "WHAT")


@app.command("list")
@admin_command
async def list_(
    it: Session,
    open_only: Annotated[bool, typer.Option("--open", help="Only unfinished jobs.")] = False,
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of jobs, newest first.")] = 20,
) -> None:
    """List jobs, newest first. Finished ones are kept for 30 days.

    Example: mailraft job list --open
    """
    cluster = await it.status()
    found = await it.operator.jobs(open_only=open_only)
    going_on = sum(describe.job_is_open(each) for each in found)
    line = f"jobs={len(found)} open={going_on}"
    line += f" shown={limit}" if len(found) > limit else ""
    it.tell(line, [describe.job(cluster, each) for each in found[:limit]])
    it.table(_HEADERS, [_row(cluster, each) for each in found[:limit]])


@app.command()
@admin_command
async def show(
    it: Session,
    job: JobArgument,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the job to finish, showing its progress.")
    ] = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
) -> None:
    """Show a job, its findings and its child jobs.

    Example: mailraft job show j42 --wait
    """
    cluster = await it.status()
    found = await it.operator.job(job)
    if wait and describe.job_is_open(found):
        found = await it.ended(found, describe.job_what(cluster, found.spec), timeout)
    children = await it.operator.jobs(parent=job)
    described = describe.job(cluster, found)
    started = [describe.job(cluster, each) for each in children]
    it.tell(_line(cluster, found), {**described, "jobs": started})
    it.table(("FINDING",), [(each.message,) for each in found.findings])
    it.table(_HEADERS, [_row(cluster, each) for each in children])


@app.command()
@admin_command
async def cancel(it: Session, job: JobArgument, dry_run: DryRunOption = False) -> None:
    """Cancel a job at its next safe point.

    Example: mailraft job cancel j42
    """
    cluster = await it.status()
    found = await it.operator.job(job)
    if not describe.job_is_open(found):
        raise errors.JobFinishedError(
            f"job {job} has already finished: {describe.job_state(found)}"
        )
    if not dry_run:
        found = await it.operator.cancel(job)
    what = describe.job_what(cluster, found.spec)
    it.tell(f"{job} ({what}) is being cancelled", describe.job(cluster, found), dry=dry_run)


def _line(cluster: ClusterStatus, job: job_pb2.Job) -> str:
    at = job.progress
    parts = [job.id, describe.job_state(job)]
    if at.steps_total:
        parts.append(f"steps={at.steps_done}/{at.steps_total}")
    if job.finished_time_ms:
        parts.append(f"took={describe.took_s(job):.1f}s")
    line = f"{' '.join(parts)}: {describe.job_what(cluster, job.spec)}"
    doing = job.error.message or job.activity
    return f"{line}: {doing}" if doing else line


def _row(cluster: ClusterStatus, job: job_pb2.Job) -> tuple[object, ...]:
    at = job.progress
    steps = f"{at.steps_done}/{at.steps_total}" if at.steps_total else "-"
    took_s = describe.took_s(job)
    if not job.finished_time_ms:
        took_s = max(0.0, time.time() - job.created_time_ms / 1000)
    what = describe.job_what(cluster, job.spec)
    parent = f" (child of {job.parent_job_id})" if job.parent_job_id else ""
    return job.id, describe.job_state(job), steps, f"{took_s:.1f} s", what + parent
