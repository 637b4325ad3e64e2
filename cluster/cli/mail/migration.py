"""The `mailraft migration` commands, which move the users of a domain here in stages."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from mailraft.cluster.cli.mail import bulk
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.domain_settings import DomainArgument
from mailraft.cluster.cli.output import print_warnings
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.common.errors import SettingsError
from mailraft.wire.addresses import unicode_domain

# Each Postfix process caches its latest transport lookup for 30 seconds.
WAIT_S: Final = 40.0

app = typer.Typer(
    help="Migration from another server in stages: start, move, compare, move-back, finish.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

AccountsArgument = Annotated[list[str], typer.Argument(metavar="ACCOUNT...", help="Account IDs.")]
SourceOption = Annotated[
    str,
    typer.Option(
        "--from",
        metavar="SOURCE",
        help="The Maildir or IMAP URL of each account, with %u, %n and %d as in `mail import`.",
    ),
]
PasswordFileOption = Annotated[
    Path | None, typer.Option(help="File that contains the IMAP password.")
]
TokenFileOption = Annotated[
    Path | None,
    typer.Option(help="File that contains an OAuth access token. It is read at each login."),
]
CacheOption = Annotated[
    Path | None,
    typer.Option(help="File in which the comparison notes its IMAP downloads, so that it resumes."),
]
SieveOption = Annotated[
    str, typer.Option(metavar="PATH", help="Where the Sieve scripts of each user are.")
]
WaitOption = Annotated[
    float,
    typer.Option(
        "--wait",
        parser=make_duration_parser("s", 0, 3_600),
        metavar="SECONDS",
        help="How long to wait for the deliveries that have already begun.",
    ),
]


@app.command()
@client_command
async def start(
    session: CommandSession,
    domain: DomainArgument,
    old_server: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="The LMTP listener of the old server.")
    ],
    existing_accounts: Annotated[
        Literal["moved", "not-moved"] | None,
        typer.Option(help="Whether the accounts that the domain already has are in use here."),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Share a domain with its old server, and add the domain if necessary.

    From now on, the mail for an account of the domain goes to the old server until the account has
    been moved. That includes the accounts that are created later. Postfix needs the lookup table
    `transports`. Run the command again to change the address of the old server.

    Example: mailraft migration start example.org old.example.org:24
    """
    from mailraft.accounts.administration.migrations import start_migration

    context = await load_admin_context(session)
    record, warnings = await start_migration(
        context,
        domain,
        old_server,
        existing=existing_accounts,
        operator=session.find_admin_client(),
        dry_run=dry_run,
    )
    print_warnings(warnings)
    line = f"started the migration of {unicode_domain(record.name)} from {old_server}"
    session.print_result(line, {"domain": record.name, "old_server": old_server}, dry=dry_run)


@app.command()
@client_command
async def move(
    session: CommandSession,
    accounts: AccountsArgument,
    source: SourceOption = "",
    no_import: Annotated[
        bool, typer.Option("--no-import", help="The users have no mailbox on the old server.")
    ] = False,
    password_file: PasswordFileOption = None,
    password_stdin: PasswordStdinOption = False,
    token_file: TokenFileOption = None,
    cache: CacheOption = None,
    state: Annotated[
        str, typer.Option(metavar="PATH", help="The --state of the earlier imports.")
    ] = "",
    sieve: SieveOption = "",
    allow_skipped: Annotated[
        bool,
        typer.Option("--allow-skipped", help="Move despite skipped mail and any differences."),
    ] = False,
    wait: WaitOption = WAIT_S,
    dry_run: DryRunOption = False,
) -> None:
    """Import the last changes of accounts, and deliver their mail here.

    The import preserves UIDs, and expunges what the users have deleted on the old server. New mail
    waits in Postfix's queue meanwhile. The command then compares both servers, and names each
    difference. An account whose copy is incomplete stays on the old server. Run the command again
    after an interruption; it skips the accounts that have moved.

    Example: mailraft migration move anna@example.org --from /var/vmail/%n

    Example: mailraft migration move new@example.org --no-import
    """
    from mailraft.cluster.cli.mail.migration_runs import MigrationRun
    from mailraft.cluster.cli.mail.migration_source import OldServerOptions

    if bool(source) == no_import:
        raise SettingsError("specify either --from or --no-import")
    password = _read_password(password_file, token_file, from_stdin=password_stdin)
    run = MigrationRun(session, await load_admin_context(session), wait, dry_run=dry_run)
    if no_import:
        await run.move_without_import(accounts, allows_skipped=allow_skipped)
    else:
        options = OldServerOptions(source, sieve, password, password_file, state, token_file, cache)
        await run.move(accounts, options, allows_skipped=allow_skipped)
    run.report()


@app.command()
@client_command
async def compare(
    session: CommandSession,
    source: SourceOption,
    accounts: Annotated[
        list[str] | None,
        typer.Argument(metavar="ACCOUNT", help="Account IDs. Omit them with --all or --match."),
    ] = None,
    every: bulk.AllOption = False,
    match: bulk.MatchOption = None,
    password_file: PasswordFileOption = None,
    password_stdin: PasswordStdinOption = False,
    token_file: TokenFileOption = None,
    cache: CacheOption = None,
    sieve: SieveOption = "",
    missing_only: Annotated[
        bool,
        typer.Option("--missing-only", help="List only the mail and scripts that mailraft lacks."),
    ] = False,
) -> None:
    """Compare accounts with the old server, without changing anything.

    The command reads the folders, messages, flags and Sieve scripts of both servers, and names each
    difference. It needs neither a started migration nor the state of an import. The exit status is
    0 if the servers agree, 1 if they differ or an account cannot be compared, and 3 if a server is
    unavailable.

    Example: mailraft migration compare anna@example.org --from /var/vmail/%n
    """
    from mailraft.cluster.cli.mail.migration_compare import compare_accounts
    from mailraft.cluster.cli.mail.migration_source import OldServerOptions

    pattern = bulk.choose_pattern(every=every, match=match)
    if bool(accounts) == (pattern is not None):
        raise SettingsError("specify either accounts, --all or --match")
    if not source:
        raise SettingsError("--from is empty", "specify a Maildir or an IMAP URL")
    password = _read_password(password_file, token_file, from_stdin=password_stdin)
    if pattern is not None:
        accounts = await bulk.require_accounts(session, pattern)
    await compare_accounts(
        session,
        await load_admin_context(session),
        accounts or [],
        OldServerOptions(source, sieve, password, password_file, "", token_file, cache),
        skips_new_users=pattern is not None,
        missing_only=missing_only,
    )


@app.command("move-back")
@client_command
async def move_back(
    session: CommandSession,
    accounts: AccountsArgument,
    wait: WaitOption = WAIT_S,
    dry_run: DryRunOption = False,
) -> None:
    """Deliver the mail of accounts to the old server again.

    This is refused once a message has been delivered to the account, or stored or filed in it.
    Changed flags and deletions are not copied back. The command also cancels an interrupted move.

    Example: mailraft migration move-back anna@example.org
    """
    from mailraft.cluster.cli.mail.migration_runs import MigrationRun

    run = MigrationRun(session, await load_admin_context(session), wait, dry_run=dry_run)
    await run.move_back(accounts)
    run.report()


@app.command()
@client_command
async def finish(
    session: CommandSession, domain: DomainArgument, dry_run: DryRunOption = False
) -> None:
    """Stop sharing a domain, after all of its accounts have moved.

    Example: mailraft migration finish example.org
    """
    from mailraft.accounts.administration.migrations import finish_migration

    context = await load_admin_context(session)
    record, warnings = await finish_migration(context, domain, dry_run=dry_run)
    print_warnings(warnings)
    line = f"finished the migration of {unicode_domain(record.name)}"
    session.print_result(line, {"domain": record.name}, dry=dry_run)


def _read_password(password_file: Path | None, token_file: Path | None, *, from_stdin: bool) -> str:
    """Return the password from standard input, or an empty string if it is given otherwise."""
    if from_stdin and (password_file or token_file):
        problem = "--password-stdin cannot be combined with --password-file or --token-file"
        raise SettingsError(problem, "omit one")
    return read_password_line() if from_stdin else ""
