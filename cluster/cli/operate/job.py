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
    CommandSession,
    DryRunOption,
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
    session: CommandSession,
    open_only: Annotated[bool, typer.Option("--open", help="Only unfinished jobs.")] = False,
    limit: Annotated[
        int, typer.Option("-n", "--limit", min=1, help="Maximum number of jobs, newest first.")
    ] = 20,
) -> None:
    """List jobs, newest first. Finished ones are kept for 30 days.

    Example: mailraft job list --open
    """
    cluster = await session.fetch_status()
    jobs = await session.operator.jobs(open_only=open_only)
    unfinished = sum(describe.is_job_unfinished(each) for each in jobs)
    line = f"jobs={len(jobs)} open={unfinished}"
    line += f" shown={limit}" if len(jobs) > limit else ""
    session.print_result(line, [describe.job_to_json(cluster, each) for each in jobs[:limit]])
    session.print_table(_HEADERS, [_format_row(cluster, each) for each in jobs[:limit]])


@app.command()
@admin_command
async def show(
    session: CommandSession,
    job: JobArgument,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the job to finish, showing its progress.")
    ] = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
) -> None:
    """Show a job, its findings and its child jobs.

    Example: mailraft job show j42 --wait
    """
    cluster = await session.fetch_status()
    record = await session.operator.job(job)
    if wait and describe.is_job_unfinished(record):
        record = await session.wait_for_job(
            record, describe.describe_job(cluster, record.spec), timeout
        )
    children = await session.operator.jobs(parent=job)
    document = describe.job_to_json(cluster, record)
    child_documents = [describe.job_to_json(cluster, each) for each in children]
    session.print_result(_format_summary(cluster, record), {**document, "jobs": child_documents})
    session.print_table(("FINDING",), [(each.message,) for each in record.findings])
    session.print_table(_HEADERS, [_format_row(cluster, each) for each in children])


@app.command()
@admin_command
async def cancel(session: CommandSession, job: JobArgument, dry_run: DryRunOption = False) -> None:
    """Cancel a job at its next safe point.

    Example: mailraft job cancel j42
    """
    cluster = await session.fetch_status()
    record = await session.operator.job(job)
    if not describe.is_job_unfinished(record):
        raise errors.JobFinishedError(
            f"job {job} has already finished: {describe.format_job_state(record)}"
        )
    if not dry_run:
        record = await session.operator.cancel(job)
    description = describe.describe_job(cluster, record.spec)
    session.print_result(
        f"{job} ({description}) is being cancelled",
        describe.job_to_json(cluster, record),
        dry=dry_run,
    )


def _format_summary(cluster: ClusterStatus, job: job_pb2.Job) -> str:
    progress = job.progress
    parts = [job.id, describe.format_job_state(job)]
    if progress.steps_total:
        parts.append(f"steps={progress.steps_done}/{progress.steps_total}")
    if job.finished_time_ms:
        parts.append(f"took={describe.compute_elapsed_s(job):.1f}s")
    line = f"{' '.join(parts)}: {describe.describe_job(cluster, job.spec)}"
    detail = job.error.message or job.activity
    return f"{line}: {detail}" if detail else line


def _format_row(cluster: ClusterStatus, job: job_pb2.Job) -> tuple[object, ...]:
    progress = job.progress
    steps = f"{progress.steps_done}/{progress.steps_total}" if progress.steps_total else "-"
    elapsed_s = describe.compute_elapsed_s(job)
    if not job.finished_time_ms:
        elapsed_s = max(0.0, time.time() - job.created_time_ms / 1000)
    description = describe.describe_job(cluster, job.spec)
    parent = f" (child of {job.parent_job_id})" if job.parent_job_id else ""
    return job.id, describe.format_job_state(job), steps, f"{elapsed_s:.1f} s", description + parent
