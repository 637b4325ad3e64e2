"""mailraft account password and account import: the credentials of accounts."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.output import Output, emit, say
from mailraft.cluster.cli.session import DryRunOption, Session, client_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.wire import errors


@client_command
async def password(
    it: Session,
    account: Annotated[str, typer.Argument(metavar="ACCOUNT", help="Its id.")],
    name: Annotated[
        str, typer.Option(metavar="NAME", help="Of an app or a device, beside the main one.")
    ] = "",
    stdin: Annotated[
        bool, typer.Option("--stdin", help="Read it from standard input, and do not ask.")
    ] = False,
    hashed: Annotated[
        bool, typer.Option("--hashed", help="It is a hash of another mail server.")
    ] = False,
    list_: Annotated[bool, typer.Option("--list", help="Show the names of all.")] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Take it back.")] = False,
) -> None:
    """Set a password with which mail programs can log in.

    Example: mailraft account password alice --name phone
    """
    which = f"password {name!r} of {account}" if name else f"password of {account}"
    if list_:
        found = await it.client.list_passwords(account)
        rows = [(each.name or "-", _day(each.created_time_ms)) for each in found]
        described = [{"name": each.name, "created_time_ms": each.created_time_ms} for each in found]
        emit(it.output, described, ("NAME", "SET"), rows)
    elif delete:
        await it.client.delete_password(account, name)
        it.tell(f"deleted the {which}", {"account": account, "name": name})
    else:
        await it.client.get_account(account)  # before anybody types
        await it.client.set_password(account, _typed(which, stdin, hashed), name=name)
        it.tell(f"set the {which}", {"account": account, "name": name})


def typed_hash(which: str, *, stdin: bool) -> str:
    """Of a password that is asked for, or read."""
    return _typed(which, stdin, hashed=False)


def _typed(which: str, stdin: bool, hashed: bool) -> str:
    from mailraft.wire import passwords

    if stdin:
        text = sys.stdin.readline().rstrip("\r\n")
    else:
        text = typer.prompt(f"New {which}", hide_input=True, confirmation_prompt=True, err=True)
    try:
        if hashed:
            passwords.check_of(text)
            return text
        return passwords.hashed(text)
    except ValueError as error:
        raise SettingsError(str(error), "see: mailraft account password --help") from None


@client_command
async def import_(
    it: Session,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="As Dovecot's passwd-file has them.")
    ],
    create: Annotated[
        bool, typer.Option("--create", help="Make accounts that are not there.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Take over the passwords of accounts from another mail server.

    Each line is ACCOUNT:{SCHEME}HASH, and what comes behind it does not count.

    Example: mailraft account import /etc/dovecot/users --create
    """
    from mailraft.wire import passwords

    taken, left = 0, []
    for number, line in enumerate(file.read_text("utf-8-sig").splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        account, _, rest = line.partition(":")
        stored = rest.partition(":")[0].strip()
        try:
            if stored.upper().startswith(("{PLAIN}", "{CLEARTEXT}")):
                stored = passwords.hashed(stored.partition("}")[2])
            passwords.check_of(stored)
            if not dry_run:
                if create:
                    await _create(it, account)
                await it.client.set_password(account, stored)
            taken += 1
        except (ValueError, errors.NotFoundError, errors.InvalidArgumentError) as error:
            left.append({"line": number, "account": account, "why": str(error)})
    it.tell(f"passwords={taken} left={len(left)}", {"passwords": taken, "left": left}, dry=dry_run)
    if it.output is Output.TABLE:
        for each in left:
            say(f"line {each['line']}: {each['account']}: {each['why']}", err=True)
    if left:
        raise typer.Exit(ExitCode.FAILED)


async def _create(it: Session, account: str) -> None:
    try:
        await it.client.get_account(account)
    except errors.AccountNotFoundError:
        await it.client.create_account(account)


def _day(time_ms: int) -> str:
    import datetime as dt

    return dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC).strftime("%Y-%m-%d")
