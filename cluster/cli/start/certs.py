"""The `mailraft certs` commands, which manage a cluster's private CA and its certificates."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli import revocations
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit,
    print_result,
    print_warnings,
    report_errors,
)
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.ops.certs import authority, web_key
from mailraft.cluster.ops.certs.authority import Step
from mailraft.wire.server.access import Role, parse_role

app = typer.Typer(
    help="Certificates: init, issue, list, rotate, revoke, unrevoke, revocations.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

DirectoryOption = Annotated[
    Path, typer.Option("--dir", metavar="FOLDER", help="Certificate directory.")
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show which certificates would be issued.")
]
DEFAULT_DIRECTORY = Path(".mailraft/certs")
_NEXT_STEP_HINTS = {
    Step.TRUST: "next: copy ca.pem to every host, then: mailraft certs rotate --authority sign",
    Step.SIGN: "next: copy ca.pem and each host's certificates to every host, then: mailraft certs "
    "rotate --authority forget",
    Step.FORGET: "last: copy ca.pem to every host",
}


@app.command()
def init(
    folder: DirectoryOption = DEFAULT_DIRECTORY,
    nodes: Annotated[int, typer.Option(min=0, help="Issue certificates for node-1 to node-N.")] = 3,
    host: Annotated[
        list[str],
        typer.Option("--host", help="Additional host name or IP address; may be repeated."),
    ] = [],  # noqa: B006  # typer copies it
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Create a certificate authority and any missing certificates.

    Keep ca.key secret. The command also creates the web key web.secret, which only web processes
    need.

    Example: mailraft certs init --dir certs --nodes 3 --host mail.example.org
    """
    with report_errors(output):
        created = authority.ensure(
            folder, authority.list_required_names(range(1, nodes + 1)), hosts=host, dry_run=dry_run
        )
        if web_key.ensure(folder, dry_run=dry_run):
            created.append(web_key.FILE_NAME)
        print_warnings(authority.list_expiry_warnings(folder))
    line = (
        f"created in {folder}: {', '.join(created)}"
        if created
        else f"all certificates already exist in {folder}"
    )
    print_result(
        output, line, {"folder": str(folder), "made": created, "dry_run": dry_run}, dry=dry_run
    )


@app.command()
def issue(
    name: Annotated[
        str, typer.Argument(help="Certificate name, used for its files and in the audit log.")
    ],
    role: Annotated[
        Role,
        typer.Option("--role", help="Role that determines which methods the certificate may call."),
    ] = Role.SERVICE,
    folder: DirectoryOption = DEFAULT_DIRECTORY,
    host: Annotated[
        list[str],
        typer.Option("--host", help="Additional host name or IP address; may be repeated."),
    ] = [],  # noqa: B006  # typer copies it
    accounts: Annotated[
        list[str],
        typer.Option(
            "--accounts",
            metavar="PATTERN",
            help="Restrict a service to the accounts that match this pattern (* is a wildcard); "
            "may be repeated.",
            show_default="all",
        ),
    ] = [],  # noqa: B006  # as above
    domains: Annotated[
        list[str],
        typer.Option(
            "--domains",
            metavar="LIST",
            help="Restrict a service to the accounts and aliases of these domains, separated by "
            "commas, and to those of --accounts.",
            show_default="all",
        ),
    ] = [],  # noqa: B006  # as above
    permissions: Annotated[
        list[str],
        typer.Option(
            "--permissions",
            metavar="LIST",
            help="What a service may do, separated by commas: read, modify, deliver, send, login, "
            "provision; or all.",
            show_default="all but send",
        ),
    ] = [],  # noqa: B006  # as above
    valid_days: Annotated[
        float,
        typer.Option(
            "--valid-for",
            parser=make_duration_parser("d", maximum=authority.CERTIFICATE_DAYS),
            metavar="DAYS",
            help="Lifetime of the certificate, in days or with a unit, such as 12h.",
        ),
    ] = authority.CERTIFICATE_DAYS,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Issue a certificate, replacing any with the same name.

    Example: mailraft certs issue imap-1 --role gateway --dir certs

    Example: mailraft certs issue team --accounts 'team-*' --dir certs

    Example: mailraft certs issue indexer --permissions read
    """
    if not valid_days:
        raise typer.BadParameter("--valid-for must be greater than 0")
    lasts = dt.timedelta(days=valid_days)
    with report_errors(output):
        authority.issue(
            folder,
            name,
            role,
            hosts=host,
            accounts=accounts,
            domains=_split_lists(domains),
            permissions=_split_lists(permissions),
            lasts=lasts,
            dry_run=dry_run,
        )
        print_warnings(authority.list_expiry_warnings(folder, valid_days))
    _print_created(folder, [name], output, dry_run=dry_run)


def _split_lists(values: list[str]) -> list[str]:
    # An empty item is kept and later rejected, because an empty list would lift the limit.
    return [item.strip() for value in values for item in value.split(",")]


@app.command()
def rotate(
    folder: DirectoryOption = DEFAULT_DIRECTORY,
    step: Annotated[
        Step | None,
        typer.Option(
            "--authority",
            help="Perform this step of replacing the certificate authority.",
            show_default=False,
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Reissue all certificates.

    Running processes reload them without a restart. Replacing the certificate authority takes three
    steps: trust, sign and forget. Distribute the files of one step to every host before you start
    the next.

    Example: mailraft certs rotate --dir certs

    Example: mailraft certs rotate --authority trust --dir certs
    """
    from mailraft.cluster.cli.describe import format_duration

    with report_errors(output):
        if step is None:
            created = authority.rotate(folder, dry_run=dry_run)
            print_warnings(authority.list_expiry_warnings(folder))
        else:
            created = authority.roll(folder, step, dry_run=dry_run)
        print_warnings(
            f"the short-lived certificate {each.name} is renewed for its original lifetime of "
            f"{format_duration(int(each.short_lifetime.total_seconds()) * 1000)}; "
            "delete its files if it is no longer needed"
            for each in authority.inspect(folder)
            if each.short_lifetime and each.name in created and parse_role(each.role)
        )
    _print_created(folder, created, output, dry_run=dry_run)
    if output is Output.TABLE and step is not None and not dry_run:
        typer.echo(_NEXT_STEP_HINTS[step])


def _print_created(directory: Path, created: list[str], output: Output, *, dry_run: bool) -> None:
    line = f"{'would be ' * dry_run}created in {directory}: {', '.join(created)}"
    print_result(output, line, {"folder": str(directory), "made": created, "dry_run": dry_run})


@app.command("list")
def list_(
    folder: DirectoryOption = DEFAULT_DIRECTORY,
    permissions: Annotated[
        bool, typer.Option("--permissions", help="Show what each service and operator may do.")
    ] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """List the certificates, their limits and the days until they expire.

    The default hosts are localhost, mailraft, 127.0.0.1 and ::1.

    Example: mailraft certs list --dir certs
    """
    with report_errors(output):
        certificates = authority.inspect(folder)
    if output is Output.TABLE:
        print_warnings(f"{each.name} is revoked" for each in certificates if each.is_revoked)
    now = dt.datetime.now(dt.UTC)
    documents = [
        {
            "name": each.name,
            "role": each.role,
            "hosts": list(each.hosts),
            "accounts": list(each.accounts),
            "domains": list(each.domains),
            "permissions": list(each.permissions),
            "not_after": each.not_after.isoformat(),
            "days_left": each.days_left(now),
            "sha256": each.sha256,
            "serial": each.serial,
            "revoked": each.is_revoked,
        }
        for each in certificates
    ]
    if permissions:
        granted = [
            (each.name, each.role, ",".join(each.permissions) or "all but send")
            for each in certificates
            if parse_role(each.role) in (Role.SERVICE, Role.OPERATOR)
        ]
        emit(output, documents, ("NAME", "ROLE", "PERMISSIONS"), granted)
        return
    rows = [
        (
            each.name,
            each.role,
            each.days_left(now),
            each.sha256[:16],
            ",".join((*each.accounts, *(f"@{domain}" for domain in each.domains)))
            or "all" * (each.role in (Role.SERVICE, Role.GATEWAY, Role.WEB)),
            _format_hosts(each.hosts),
        )
        for each in certificates
    ]
    emit(output, documents, ("NAME", "ROLE", "DAYS", "SHA256", "ACCOUNTS", "HOSTS"), rows)


def _format_hosts(hosts: tuple[str, ...]) -> str:
    """Abbreviate the hosts that nearly every certificate has, so that the table fits a terminal."""
    if not set(hosts).issuperset(authority.DEFAULT_HOSTS):
        return ",".join(hosts)
    return ",".join(("(default)", *(each for each in hosts if each not in authority.DEFAULT_HOSTS)))


app.command("revoke")(revocations.revoke)
app.command("unrevoke")(revocations.unrevoke)
app.command("revocations")(revocations.list_revocations)
