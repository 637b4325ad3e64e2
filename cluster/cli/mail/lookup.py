"""The `mailraft account resolve` and `account check-password` commands, which diagnose a user."""

from __future__ import annotations

from typing import Annotated

import typer

from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.output import emit, print_warnings
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command

LocalDomainsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--domain",
        metavar="DOMAIN",
        help="A domain of the gateways' `domains` setting; may be repeated. Default: the "
        "domains that the running gateways report, or else every domain.",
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
    from mailraft.accounts.address_report import resolve_address

    client = session.client
    table = await load_domain_table(session, await choose_domains(session, domains))
    destinations, owner, warnings = await resolve_address(client, address, table)
    documents = [
        {"account": account, "extension": extension, "login": account == owner}
        for account, extension in destinations
    ]
    rows = [(e["account"], e["extension"] or "-", "yes" if e["login"] else "no") for e in documents]
    emit(session.output, documents, ("ACCOUNT", "EXTENSION", "LOGIN"), rows)
    print_warnings(warnings)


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
    from mailraft.accounts.logins import passwords

    client = session.client
    table = await load_domain_table(session, await choose_domains(session, domains))
    account = await passwords.find_enabled_account(client, user, table)
    if dry_run:
        session.print_result(f"check a password of {account}", {"account": account}, dry=True)
        return
    password = (
        read_password_line()
        if password_stdin
        else typer.prompt(f"Password of {user}", hide_input=True, err=True)
    )
    name = await passwords.check_password(client, account, password)
    label = f"password {name!r}" if name else "password"
    session.print_result(f"accepted the {label} of {account}", {"account": account, "name": name})


async def choose_domains(session: CommandSession, named: list[str] | None) -> list[str]:
    """Return the named local domains, or else those that the running gateways report."""
    from mailraft.accounts.address_report import find_local_domains

    return named or await find_local_domains(session.find_admin_client())
