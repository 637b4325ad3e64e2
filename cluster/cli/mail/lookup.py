"""The `mailraft account resolve` and `account check-password` commands, which diagnose a user."""

from __future__ import annotations

from typing import Annotated

import typer

from mailraft.cluster.cli.output import emit
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ClusterError
from mailraft.wire import errors

LocalDomainsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--domain",
        metavar="DOMAIN",
        help="A domain of the gateways' `domains` setting; may be repeated. Default: every domain.",
    ),
]


@client_command
async def resolve(
    session: CommandSession,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="Mail address or login name.")],
    domains: LocalDomainsOption = None,
) -> None:
    """Show the accounts that receive the mail for an address.

    Aliases, catch-all addresses and address extensions are resolved as at delivery. LOGIN says
    whether the address is also a login name of that account. LDAP and the HTTP hook are not asked.

    Example: mailraft account resolve info@example.org
    """
    from mailraft.accounts.addresses.resolver import AddressResolver, ExternalTargetError

    resolver = AddressResolver(session.client, domains or ())
    try:
        destinations = await resolver.find_destinations(address)
    except ExternalTargetError as error:
        raise ClusterError(str(error), "see: mailraft alias list") from None
    if not destinations:
        raise errors.AccountNotFoundError(f"no account receives mail for {address}")
    owner = await resolver.find_login_account(address)
    documents = [
        {"account": account, "extension": extension, "login": account == owner}
        for account, extension in destinations
    ]
    rows = [(e["account"], e["extension"] or "-", "yes" if e["login"] else "no") for e in documents]
    emit(session.output, documents, ("ACCOUNT", "EXTENSION", "LOGIN"), rows)


@client_command
async def check_password(
    session: CommandSession,
    user: Annotated[str, typer.Argument(metavar="USER", help="Login name.")],
    domains: LocalDomainsOption = None,
    password_stdin: PasswordStdinOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Check a login name and password against the store.

    Other login back ends are not asked. A successful check counts as the account's last login, so
    --dry-run only resolves the name. The exit status is 0 if the login is accepted.

    Example: mailraft account check-password alice@example.org
    """
    from mailraft.accounts.addresses.resolver import AddressResolver

    account = await AddressResolver(session.client, domains or ()).find_login_account(user)
    if not account:
        raise errors.AccountNotFoundError(f"{user} is not the login name of an account")
    if (await session.client.get_account(account)).disabled:
        raise ClusterError(f"{account} is disabled", f"see: mailraft account enable {account}")
    if dry_run:
        session.print_result(f"check a password of {account}", {"account": account}, dry=True)
        return
    password = (
        read_password_line()
        if password_stdin
        else typer.prompt(f"Password of {user}", hide_input=True, err=True)
    )
    try:
        name = await session.client.check_password(account, password)
    except errors.LoginFailedError:
        hint = f"see: mailraft account password {account} --list"
        raise ClusterError(f"no password of {account} in the store matches", hint) from None
    label = f"password {name!r}" if name else "password"
    session.print_result(f"accepted the {label} of {account}", {"account": account, "name": name})
