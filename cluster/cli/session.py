"""A command at work on a cluster: how it connects, answers, and waits for a job."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, ParamSpec, cast, get_type_hints

import typer

from mailraft.cluster.cli import reach
from mailraft.cluster.cli.connect import (
    CertsOption,
    Connection,
    InsecureOption,
    ServerOption,
    find,
)
from mailraft.cluster.cli.output import Output, OutputOption, emit, fail, guarded, tell
from mailraft.cluster.errors import ExitCode, NotConfirmedError
from mailraft.cluster.progress import steps

if TYPE_CHECKING:
    from mailraft.client import AsyncClient
    from mailraft.cluster.ops.operator import Operator
    from mailraft.cluster.ops.status import ClusterStatus
    from mailraft.v1 import job_pb2

JOB_DEADLINE_S = 3600.0


def shard_number(text: str) -> int:
    """As tables have it (s17, meta), or the number alone."""
    digits = "0" if text == "meta" else text.removeprefix("s")
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 10):
        raise typer.BadParameter(f"{text!r} is no shard: give s17, 17 or meta")
    return int(digits)


NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Its name or number.")]
ShardArgument = Annotated[
    int,
    typer.Argument(metavar="SHARD", parser=shard_number, help="For example s17, or meta."),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show what would happen, and change nothing.")
]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
NoWaitOption = Annotated[
    bool, typer.Option("--no-wait", help="Print the id of the job, and do not wait for it.")
]
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", min=1, metavar="SECONDS", help="How long to wait for the job."),
]

P = ParamSpec("P")


class Session:
    """One command at work. It connects once it needs a cluster: what else is wrong is told first.

    role: whose certificate it shows, unless --certs names one.
    """

    def __init__(
        self, role: str, server: str | None, certs: Path | None, insecure: bool, output: Output
    ) -> None:
        self.server, self.output = server, output
        self._find = partial(find, server, certs, insecure, role)
        self._find_admin = partial(find, server, certs, insecure, "admin")
        self._opened = AsyncExitStack()

    async def close(self) -> None:
        await self._opened.aclose()

    @cached_property
    def connection(self) -> Connection:
        """Raises ClusterError if there is nothing to connect to, or with."""
        return self._find()

    @cached_property
    def reached(self) -> Connection:
        """The same, once a server answers there. Raises ClusterError if none does."""
        reach.check(self.connection.target, self.connection.credentials)
        return self.connection

    @cached_property
    def client(self) -> AsyncClient:
        made = self.reached.client()
        self._opened.push_async_exit(made)
        return made

    @cached_property
    def admin_client(self) -> AsyncClient:
        """A client with the operator's certificate. Raises ClusterError if there is none."""
        made = self._find_admin().client()
        self._opened.push_async_exit(made)
        return made

    @cached_property
    def operator(self) -> Operator:
        from mailraft.cluster.ops.operator import Operator

        made = Operator(self.reached.target, self.reached.credentials)
        self._opened.push_async_exit(made)
        return made

    async def status(self) -> ClusterStatus:
        """As the leader of the meta group tells it."""
        from mailraft.cluster.ops.status import ClusterStatus

        return ClusterStatus(await self.operator.status())

    def tell(self, line: str, described: object, *, dry: bool = False) -> None:
        """The answer: one line, or one JSON document."""
        tell(self.output, line, described, dry=dry)

    def table(self, headers: tuple[str, ...], rows: list[tuple[object, ...]]) -> None:
        """Below the line, for people only."""
        if self.output is Output.TABLE and rows:
            typer.echo()
            emit(self.output, None, headers, rows)

    def confirm(self, question: str, *, yes: bool) -> None:
        """Raises NotConfirmedError. Without a terminal there is nobody to ask: no."""
        if not yes and not (sys.stdin.isatty() and typer.confirm(question, err=True)):
            raise NotConfirmedError("nothing was done", "add --yes to go on without a question")

    async def begun(self, begin: Awaitable[job_pb2.Job], spec: job_pb2.JobSpec) -> job_pb2.Job:
        """The job that `begin` begins; the one that does the same already, if there is one."""
        from mailraft.wire import errors

        try:
            return await begin
        except errors.JobConflictError:
            for job in await self.operator.jobs(open_only=True):
                if job.spec == spec:
                    return job
            raise

    async def ended(self, job: job_pb2.Job, what: str, timeout_s: float) -> job_pb2.Job:
        """Wait for a job to succeed, showing how it goes. Leaves with an error if it does not."""
        from mailraft.v1 import job_pb2

        now = job
        try:
            with steps(what) as shown:
                async for now in self.operator.watch(job.id, deadline_s=timeout_s):
                    at = now.progress
                    shown.at(at.steps_done, at.steps_total, now.activity)
        except asyncio.CancelledError:
            typer.echo(
                f"\njob {job.id} goes on: `mailraft job show {job.id}` tells how it does, "
                f"`mailraft job cancel {job.id}` stops it",
                err=True,
            )
            raise
        if now.state != job_pb2.JOB_STATE_SUCCEEDED:
            how = job_pb2.JobState.Name(now.state).removeprefix("JOB_STATE_").lower()
            why = now.error.message or now.activity
            message = f"job {job.id} ({what}) was {how}" + (f": {why}" if why else "")
            hint = f"see: mailraft job show {job.id}"
            fail(self.output, f"JOB_{how.upper()}", message, hint, ExitCode.FAILED)
        return now


Work = Callable[Concatenate[Session, P], Awaitable[None]]


def _command(role: str, work: Work[P]) -> Callable[..., None]:
    """A command of `work`, which gets a Session first, with the options of every such command."""

    def command(
        *, server: str | None, certs: Path | None, insecure: bool, output: Output, **own: Any
    ) -> None:
        async def run() -> None:
            session = Session(role, server, certs, insecure, output)
            try:
                await cast("Any", work)(session, **own)
            finally:
                await session.close()

        with guarded(output):
            asyncio.run(run())

    common = {
        "server": (ServerOption, None),
        "certs": (CertsOption, None),
        "insecure": (InsecureOption, False),
        "output": (OutputOption, Output.TABLE),
    }
    session, *own = inspect.signature(work).parameters.values()
    kinds = get_type_hints(work, include_extras=True) | {
        name: kind for name, (kind, _) in common.items()
    }
    del kinds[session.name]
    # What typer makes options of.
    command.__name__, command.__doc__, command.__annotations__ = work.__name__, work.__doc__, kinds
    defaults = {each.name: each.default for each in own} | {
        name: default for name, (_, default) in common.items()
    }
    command.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [
            inspect.Parameter(
                name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=kinds[name]
            )
            for name, default in defaults.items()
        ]
    )
    return command


def admin_command(work: Work[P]) -> Callable[..., None]:
    """One that operates the cluster."""
    return _command("admin", work)


def client_command(work: Work[P]) -> Callable[..., None]:
    """One that uses mail."""
    return _command("client", work)
