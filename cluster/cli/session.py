"""The shared context of CLI commands: connecting to a cluster, printing and waiting for jobs."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, cast, get_type_hints

import typer

from mailraft.cluster.cli import reachability
from mailraft.cluster.cli.connect import (
    CertsOption,
    ClusterConnection,
    InsecureOption,
    ServerOption,
    resolve_connection,
)
from mailraft.cluster.cli.international import (
    ExactAccountArgument,
    find_stored_id,
    has_unicode_domain,
    suggest_stored_id,
)
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit,
    fail,
    print_result,
    print_warnings,
    report_errors,
)
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.errors import ClusterError, ExitCode, NotConfirmedError
from mailraft.common.progress import show_steps
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.client import AsyncClient
    from mailraft.client.options import WriteLevel
    from mailraft.cluster.ops.operator import AdminClient
    from mailraft.cluster.ops.status import ClusterStatus
    from mailraft.v1 import job_pb2
    from mailraft.wire.relay import NodeCredentials

JOB_DEADLINE_S = 3600.0


def parse_shard_number(text: str) -> int:
    """Parse a shard argument: "s17", "17" or "meta"."""
    digits = "0" if text == "meta" else text.removeprefix("s")
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 10):
        raise typer.BadParameter(f"{text!r} is not a shard: use s17, 17 or meta")
    return int(digits)


NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Node name or number.")]
ShardArgument = Annotated[
    int,
    typer.Argument(
        metavar="SHARD", parser=parse_shard_number, help="Shard name, for example s17 or meta."
    ),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show what would happen, without changing anything.")
]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
NoWaitOption = Annotated[
    bool, typer.Option("--no-wait", help="Print the job ID and exit without waiting for the job.")
]
TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        parser=make_duration_parser("s", 1),
        metavar="SECONDS",
        help="How long to wait for the job.",
    ),
]


class CommandSession:
    """The connection and output context of one CLI command.

    It connects lazily, so that invalid arguments are reported before connection errors. `role`
    names the certificate to present, unless --certs specifies one.
    """

    def __init__(
        self, role: str, server: str | None, certs: Path | None, insecure: bool, output: Output
    ) -> None:
        self.server, self.output = server, output
        self._resolve = partial(resolve_connection, server, certs, insecure, role)
        self._resolve_admin = partial(resolve_connection, server, certs, insecure, "admin")
        self._has_certs_option = certs is not None
        self._resolve_with = partial(resolve_connection, server, insecure=insecure, name=role)
        self._exit_stack = AsyncExitStack()
        self._writes: WriteLevel | None = None
        self.deferred_warnings: list[str] = []

    def set_default_certs(self, directory: Path) -> None:
        """Connect with a certificate from this directory, unless --certs names another."""
        if not self._has_certs_option:
            self._resolve = partial(self._resolve_with, directory)

    async def close(self) -> None:
        await self._exit_stack.aclose()

    @cached_property
    def connection(self) -> ClusterConnection:
        """The server address and certificate to use.

        Raises ClusterError if either cannot be found.
        """
        return self._resolve()

    @cached_property
    def checked_connection(self) -> ClusterConnection:
        """The connection settings, after checking that the server is reachable.

        Raises ClusterError if it is not.
        """
        reachability.check(self.connection.target, self.connection.credentials)
        return self.connection

    @cached_property
    def node_credentials(self) -> NodeCredentials:
        """The credentials for calls to particular nodes, directly or through a router.

        Raises UnreachableError if neither is possible.
        """
        connection = self.checked_connection
        return reachability.find_node_credentials(connection.target, connection.credentials)

    @cached_property
    def client(self) -> AsyncClient:
        client = self.checked_connection.client(self._writes)
        self._exit_stack.push_async_exit(client)
        return client

    @cached_property
    def admin_client(self) -> AsyncClient:
        """A client with the admin certificate.

        Raises ClusterError if that certificate is missing.
        """
        client = self._resolve_admin().client(self._writes)
        self._exit_stack.push_async_exit(client)
        return client

    async def require_commits(self) -> None:
        """Make the writes of the clients that are used from now on wait for their commit.

        If the cluster's default level is ACCEPTED, a response has no result, and its write may
        still be lost. A command that reports a copy or deletes its source must not rely on that.
        """
        from mailraft.client import Ack

        if self._writes is not None:
            return
        policy = (await self.client.cluster_map(policy_only=True)).policy
        self._writes = {}
        if policy.default_ack == Ack.ACCEPTED.value:
            self._writes = {"ack": Ack.QUORUM}
            for name in ("client", "admin_client"):
                vars(self).pop(name, None)

    def find_admin_client(self) -> AsyncClient | None:
        """Return a client with the admin certificate, or None if that certificate is missing."""
        try:
            return self.admin_client
        except ClusterError:
            return None

    @cached_property
    def operator(self) -> AdminClient:
        from mailraft.cluster.ops.operator import AdminClient

        connection = self.checked_connection
        operator = AdminClient(
            connection.target, connection.credentials, fallbacks=connection.fallbacks
        )
        self._exit_stack.push_async_exit(operator)
        return operator

    async def fetch_status(self) -> ClusterStatus:
        """Fetch the cluster status from the leader of the meta group."""
        from mailraft.cluster.ops.status import ClusterStatus

        return ClusterStatus(await self.operator.status())

    def print_result(self, line: str, document: object, *, dry: bool = False) -> None:
        """Print the command's result as one line of text or as one JSON document."""
        print_result(self.output, line, document, dry=dry)

    def warn(self, warning: str) -> None:
        """Print a warning. With JSON it waits for success, so that an error remains parsable."""
        if self.output is Output.JSON:
            self.deferred_warnings.append(warning)
        else:
            print_warnings([warning])

    def print_table(self, headers: tuple[str, ...], rows: list[tuple[object, ...]]) -> None:
        """Print a table below the result line. Nothing is printed in JSON mode or without rows."""
        if self.output is Output.TABLE and rows:
            typer.echo()
            emit(self.output, None, headers, rows)

    def confirm(self, question: str, *, yes: bool) -> None:
        """Ask the user for confirmation unless `yes` is set.

        Raises NotConfirmedError if the user declines or standard input is not a terminal.
        """
        if not yes and not (sys.stdin.isatty() and typer.confirm(question, err=True)):
            raise NotConfirmedError("nothing was done", "add --yes to proceed without confirmation")

    async def start_or_join_job(
        self, start: Awaitable[job_pb2.Job], spec: job_pb2.JobSpec
    ) -> job_pb2.Job:
        """Await `start` and return the job that it created.

        If an identical job is already running, return that job instead.
        """
        try:
            return await start
        except errors.JobConflictError:
            for job in await self.operator.jobs(open_only=True):
                if job.spec == spec:
                    return job
            raise

    async def wait_for_job(self, job: job_pb2.Job, label: str, timeout_s: float) -> job_pb2.Job:
        """Wait for a job while displaying its progress.

        Exit with an error if it does not succeed.
        """
        from mailraft.v1 import job_pb2

        latest = job
        try:
            with show_steps(label) as display:
                async for latest in self.operator.watch(job.id, deadline_s=timeout_s):
                    progress = latest.progress
                    display.update(progress.steps_done, progress.steps_total, latest.activity)
        except asyncio.CancelledError:
            typer.echo(
                f"\njob {job.id} continues in the cluster: `mailraft job show {job.id}` "
                f"shows its progress, `mailraft job cancel {job.id}` stops it",
                err=True,
            )
            raise
        if latest.state != job_pb2.JOB_STATE_SUCCEEDED:
            outcome = job_pb2.JobState.Name(latest.state).removeprefix("JOB_STATE_").lower()
            reason = latest.error.message or latest.activity
            message = f"job {job.id} ({label}) ended as {outcome}" + (
                f": {reason}" if reason else ""
            )
            hint = f"see: mailraft job show {job.id}"
            fail(self.output, f"JOB_{outcome.upper()}", message, hint, ExitCode.FAILED)
        return latest


type CommandFunction[**P] = Callable[Concatenate[CommandSession, P], Awaitable[None]]


def _build_command[**P](role: str, function: CommandFunction[P]) -> Callable[..., None]:
    """Wrap an async function whose first parameter is a Session as a typer command.

    The command gains the common options --server, --certs, --insecure and --output.
    """

    def command(
        *, server: str | None, certs: Path | None, insecure: bool, output: Output, **parameters: Any
    ) -> None:
        async def run() -> None:
            session = CommandSession(role, server, certs, insecure, output)
            try:
                account = parameters.get("account", "")
                if has_unicode_domain(account):
                    stored = await find_stored_id(session.client, account)
                    if hints["account"] != ExactAccountArgument:
                        parameters["account"] = stored
                    elif stored != account:
                        session.warn(f"the account with this address has the ID {stored}")
                await cast("Any", function)(session, **parameters)
                print_warnings(session.deferred_warnings)
            except errors.AccountNotFoundError as error:
                # The usual advice to create the account would lead to a second spelling of it.
                if hint := await suggest_stored_id(session.client, parameters):
                    fail(output, error.name, error.message, hint, ExitCode.NOT_FOUND)
                raise
            finally:
                await session.close()

        with report_errors(output):
            asyncio.run(run())

    common = {
        "server": (ServerOption, None),
        "certs": (CertsOption, None),
        "insecure": (InsecureOption, False),
        "output": (OutputOption, Output.TABLE),
    }
    session, *parameters = inspect.signature(function).parameters.values()
    hints = get_type_hints(function, include_extras=True) | {
        name: kind for name, (kind, _) in common.items()
    }
    del hints[session.name]
    # Typer derives the command's options from these attributes.
    command.__name__, command.__doc__, command.__annotations__ = (
        function.__name__,
        function.__doc__,
        hints,
    )
    defaults = {each.name: each.default for each in parameters} | {
        name: default for name, (_, default) in common.items()
    }
    command.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [
            inspect.Parameter(
                name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=hints[name]
            )
            for name, default in defaults.items()
        ]
    )
    return command


def admin_command[**P](function: CommandFunction[P]) -> Callable[..., None]:
    """Turn an async function into a CLI command that connects with the admin certificate."""
    return _build_command("admin", function)


def client_command[**P](function: CommandFunction[P]) -> Callable[..., None]:
    """Turn an async function into a CLI command that connects with the client certificate."""
    return _build_command("client", function)
