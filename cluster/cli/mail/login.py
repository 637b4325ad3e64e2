"""The `mailraft account password` and `mailraft account import` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from mailraft.accounts.dry_run import check_password_change
from mailraft.cluster.cli.mail import references, sessions
from mailraft.cluster.cli.output import Output, emit, print_text
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode, SettingsError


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
    label = f"password {name!r} of {account}" if name else f"password of {account}"
    result: dict[str, object] = {"account": account, "name": name}
    if list_:
        passwords = await session.client.list_passwords(account)
        rows = [(each.name or "-", _format_date(each.created_time_ms)) for each in passwords]
        document = [
            {"name": each.name, "created_time_ms": each.created_time_ms} for each in passwords
        ]
        emit(session.output, document, ("NAME", "SET"), rows)
    elif dry_run:
        names = [each.name for each in await session.client.list_passwords(account)]
        stored = (
            "" if delete else read_hash(label, stdin=stdin, hash_of_user=account if hashed else "")
        )
        check_password_change(names, name, stored)
        effect = ", and closed the connections that used it" if name in names else ""
        line = f"{'deleted' if delete else 'set'} the {label}{effect}"
        session.print_result(line, result | {"dry_run": True}, dry=True)
    elif delete:
        await session.client.delete_password(account, name)
        result |= await sessions.confirm_revocation(session, account)
        session.print_result(f"deleted the {label}", result)
    else:
        existing = await session.client.list_passwords(account)  # Fail before the prompt.
        stored = read_hash(label, stdin=stdin, hash_of_user=account if hashed else "")
        await session.client.set_password(account, stored, name=name)
        if any(each.name == name for each in existing):
            result |= await sessions.confirm_revocation(session, account)
        session.print_result(f"set the {label}", result)


def read_hash(label: str, *, stdin: bool, hash_of_user: str = "") -> str:
    """Read a password and hash it. If hash_of_user names a user, the input is that user's hash."""
    from mailraft.passwords import hashes as passwords

    if stdin:
        text = read_password_line()
    else:
        text = typer.prompt(f"New {label}", hide_input=True, confirmation_prompt=True, err=True)
    try:
        if hash_of_user:
            if not text.startswith(("{", "$")):  # It may be a password that resembles a DES hash.
                raise ValueError("not a password hash: it must begin with {SCHEME} or $")
            return passwords.from_dovecot(text, hash_of_user)
        return passwords.hash_password(text)
    except ValueError as error:
        raise SettingsError(str(error), "see: mailraft account password --help") from None


@client_command
async def import_(
    session: CommandSession,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="Dovecot's passwd-file or docker-mailserver's postfix-accounts.cf."
        ),
    ],
    create: Annotated[
        bool, typer.Option("--create", help="Create accounts that do not exist.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Import passwords and quotas from another mail server.

    If a user appears on several lines, the first is used. The account of a locked user is disabled.
    A line with a rule that mailraft cannot enforce, such as allow_nets, is rejected with the
    reason.

    Example: mailraft account import /etc/dovecot/users --create
    """
    from mailraft.accounts.logins import passwd_file
    from mailraft.accounts.logins.importing import AccountImport

    entries = passwd_file.parse(file.read_bytes())
    report = await AccountImport(session.client, create=create, dry_run=dry_run).run(entries)
    document = {
        "passwords": report.passwords,
        "left": [each._asdict() for each in report.refused],
        "notices": [each._asdict() for each in report.notices],
    }
    session.print_result(
        f"passwords={report.passwords} left={len(report.refused)}", document, dry=dry_run
    )
    if session.output is Output.TABLE:
        for line, account, reason in sorted([*report.refused, *report.notices]):
            print_text(": ".join(filter(None, (f"line {line}", account, reason))), err=True)
    if report.created:
        aliases = await references.load_for_warnings(session)
        await references.warn_of_inherited(aliases, report.created)
    if report.refused:
        raise typer.Exit(ExitCode.FAILED)


def _format_date(time_ms: int) -> str:
    import datetime as dt

    return dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC).strftime("%Y-%m-%d")
