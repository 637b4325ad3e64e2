"""The `mailraft account password` and `mailraft account import` commands."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail import sessions
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.domain_table import warn_if_not_moved
from mailraft.cluster.cli.output import Output, emit, print_text, print_warnings
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode

if TYPE_CHECKING:
    from mailraft.accounts.logins.import_report import ImportedAccount

_IMPORT_HEADERS = ("ACCOUNT", "ACTION", "QUOTA", "PASSWORD", "LOGIN", "NAME")


@client_command
async def password(
    session: CommandSession,
    account: Annotated[str, typer.Argument(metavar="ACCOUNT", help="The account id.")],
    name: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The name of an additional password for an app or a device."
        ),
    ] = "",
    stdin: PasswordStdinOption = False,
    hashed: Annotated[
        bool, typer.Option("--hashed", help="The input is a hash from another mail server.")
    ] = False,
    list_: Annotated[bool, typer.Option("--list", help="List the names of all passwords.")] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the password.")] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Set the password that mail clients use to log in.

    Changing or deleting a password closes the connections that used it, and only those.

    Example: mailraft account password alice --name phone
    """
    from mailraft.accounts.administration import passwords

    context = await load_admin_context(session)
    # An unknown account fails before the prompt.
    existing = await passwords.list_passwords(context, account)
    if list_:
        rows = [(each.name or "-", _format_date(each.created_time_ms)) for each in existing]
        document = [
            {"name": each.name, "created_time_ms": each.created_time_ms} for each in existing
        ]
        emit(session.output, document, ("NAME", "SET"), rows)
        return
    label = f"password {name!r} of {account}" if name else f"password of {account}"
    if delete:
        await passwords.delete_password(context, account, name, dry_run=dry_run)
        revokes = True
    else:
        text = _read_password(label, stdin=stdin)
        revokes = await passwords.set_password(
            context, account, text, name=name, is_hashed=hashed, dry_run=dry_run
        )
    line = f"{'deleted' if delete else 'set'} the {label}"
    result: dict[str, object] = {"account": account, "name": name}
    if dry_run:
        line += ", and closed the connections that used it" if revokes else ""
        result["dry_run"] = True
    elif revokes:
        result |= await sessions.confirm_revocation(session, account)
    session.print_result(line, result, dry=dry_run)
    await warn_if_not_moved(session, context.domain_table, account)


def _read_password(label: str, *, stdin: bool) -> str:
    if stdin:
        return read_password_line()
    return str(typer.prompt(f"New {label}", hide_input=True, confirmation_prompt=True, err=True))


@client_command
async def import_(
    session: CommandSession,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="A CSV file, Dovecot's passwd-file or docker-mailserver's postfix-accounts.cf.",
        ),
    ],
    create: Annotated[
        bool, typer.Option("--create", help="Create accounts that do not exist.")
    ] = False,
    dry_run: DryRunOption = False,
    default_scheme: Annotated[
        str,
        typer.Option(
            metavar="SCHEME",
            help=(
                "Scheme of the passwords that name none, such as PLAIN or SSHA. Default: CRYPT in "
                "a passwd-file. In a CSV file, plaintext is assumed with a warning."
            ),
            show_default=False,
        ),
    ] = "",
) -> None:
    """Import accounts from a spreadsheet or from another mail server.

    A CSV file needs a header such as Email,Name,Password,Quota,Active, unless Modoboa has written
    it. --dry-run shows what each of its rows would do.

    If a user appears on several lines, the first is used. The account of a locked user is disabled.
    A line with a rule that mailraft cannot enforce, such as allow_nets, is rejected with the
    reason.

    Example: mailraft account import /etc/dovecot/users --create

    Example: mailraft account import staff.csv --create --dry-run
    """
    from mailraft.accounts.logins import csv_file, passwd_file
    from mailraft.accounts.logins.import_state import PasswordImportState
    from mailraft.accounts.logins.importing import AccountImport
    from mailraft.accounts.logins.passwords import parse_default_scheme

    scheme = parse_default_scheme(default_scheme)
    content = file.read_bytes()
    table = csv_file.parse(content, default_scheme=scheme)
    entries = table.entries if table else list(passwd_file.parse(content, scheme))
    if not entries:
        print_warnings(["the file lists no accounts"])
    state = PasswordImportState(file, (each.user for each in entries))
    context = await load_admin_context(session)
    importer = AccountImport(context, create=create, dry_run=dry_run, state=state)
    try:
        report = await importer.run(entries)
    finally:
        print_warnings(state.save(dry_run=dry_run))
    if table:
        report.notices = sorted([*table.notices, *report.notices])
        report.warnings += table.list_warnings(
            "state the scheme with --default-scheme, such as PLAIN"
        )
    document = {
        "passwords": report.passwords,
        "left": [each._asdict() for each in report.refused],
        "notices": [each._asdict() for each in report.notices],
        "accounts": [each._asdict() for each in report.accounts],
        "aliases": report.aliases,
    }
    session.print_result(
        f"passwords={report.passwords} left={len(report.refused)}", document, dry=dry_run
    )
    if table:
        session.print_table(_IMPORT_HEADERS, [*map(_format_imported, report.accounts)])
    if session.output is Output.TABLE:
        for line, account, reason in sorted([*report.refused, *report.notices]):
            print_text(": ".join(filter(None, (f"line {line}", account, reason))), err=True)
        if report.unchanged:
            print_text(
                f"{report.unchanged} passwords were not imported again, because they have not "
                f"changed in the file; to import them, delete {state.path}",
                err=True,
            )
    print_warnings(report.warnings)
    if report.refused:
        raise typer.Exit(ExitCode.FAILED)


def _format_imported(row: ImportedAccount) -> tuple[object, ...]:
    from mailraft.common.sizes import format_size

    quota = "default" if row.max_bytes is None else "-"
    if row.max_bytes:
        quota = format_size(row.max_bytes)
    login = "disabled" if row.disabled else "enabled"
    return row.account, row.action, quota, row.password, login, row.personal_name or "-"


def _format_date(time_ms: int) -> str:
    import datetime as dt

    return dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC).strftime("%Y-%m-%d")
