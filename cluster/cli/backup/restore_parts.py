"""The options, the connection and the reports that the `mailraft restore` commands share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from mailraft.cluster.cli.output import Output, fail, print_text
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.errors import ExitCode

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.restore import RestoreTarget


class RestoreFailure(NamedTuple):
    """How the command reports that some mail was not restored."""

    reason: str
    hint: str


BACKUP_FAILURE = RestoreFailure(
    "BACKUP_DAMAGED",
    "the other mail is not affected; to find an intact backup, run: mailraft backup verify",
)

AtOption = Annotated[
    int | None,
    typer.Option(
        "--at",
        parser=parse_time_ms,
        metavar="TIME",
        help="Point in time to restore, for example 2026-11-24T12:00:00Z. Default: the latest "
        "archived state.",
        show_default=False,
    ),
]
BackupOption = Annotated[
    str, typer.Option("--backup", metavar="ID", help="Start from this backup.")
]
AcceptPartialOption = Annotated[
    bool,
    typer.Option(
        "--accept-partial",
        help="If the store is damaged or has a gap, restore what remains instead of nothing.",
    ),
]
RequeueOption = Annotated[
    bool,
    typer.Option(
        "--requeue",
        help="Send the outgoing mail that was queued or scheduled at the restored time. Its "
        "recipients may have received it already.",
    ),
]


def format_counts(**counts: int) -> str:
    return "".join(f" {name}={count}" for name, count in counts.items() if count)


def report_problems(
    session: CommandSession,
    notes: list[str],
    problems: list[str],
    failure: RestoreFailure = BACKUP_FAILURE,
) -> None:
    """Print the notes and problems of a restore, and exit with an error if there are problems."""
    if session.output is Output.TABLE:
        for note in notes:
            print_text(note)
        for problem in problems:
            print_text(problem, err=True)
    if problems:
        message = f"{len(problems)} messages or accounts could not be restored"
        fail(session.output, failure.reason, message, failure.hint, ExitCode.FAILED)


@asynccontextmanager
async def open_target(session: CommandSession) -> AsyncIterator[RestoreTarget]:
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.restoring.restore import RestoreTarget

    await session.require_commits()
    fetch_map = session.operator.map
    async with BackupNodeClient(await fetch_map(), session.node_credentials, fetch_map) as nodes:
        yield RestoreTarget(session.client, nodes)
