"""The `mailraft admin` commands, which manage the admins of the web pages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail.web_options import (
    ManagedDomainsOption,
    MaxAccountsOption,
    MaxAliasesOption,
    MaxQuotaOption,
    WebKeyOption,
    describe_authority,
    open_records,
)
from mailraft.cluster.cli.output import Output, emit, print_text, print_warnings
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.cli.web_location import find_web_url, read_web_key
from mailraft.cluster.errors import SettingsError

if TYPE_CHECKING:
    from mailraft.web.records.admins import AdminRecord

app = typer.Typer(
    help="Admins of the web pages: add, list, remove, reset, link.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

AdminArgument = Annotated[str, typer.Argument(metavar="ACCOUNT", help="Account ID.")]


@app.command()
@admin_command
async def add(
    session: CommandSession,
    account: AdminArgument,
    domains: ManagedDomainsOption = None,
    max_accounts: MaxAccountsOption = None,
    max_aliases: MaxAliasesOption = None,
    max_quota: MaxQuotaOption = None,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Make an account an admin, or replace the domains and limits of an admin.

    Whoever logs in next with the account's password sets up the second factor.

    Example: mailraft admin add anna@example.org --domain example.org
    """
    from mailraft.accounts.administration.authority import AdminAuthority
    from mailraft.web.records.admins import AdminRecords

    authority = AdminAuthority(tuple(domains or ()) or None, max_accounts, max_aliases, max_quota)
    admins = AdminRecords(open_records(session, key_file))
    admin = await admins.set(account, authority, dry_run=dry_run)
    line = f"made {account} an admin of {describe_authority(authority)}"
    line += "" if admin.is_enrolled else "; the next login sets up the second factor"
    session.print_result(line, _to_json(admin), dry=dry_run)


@app.command("list")
@admin_command
async def list_(session: CommandSession, key_file: WebKeyOption = None) -> None:
    """List the admins with their domains, limits and second factors.

    Example: mailraft admin list
    """
    from mailraft.web.records.admins import AdminRecords

    records = AdminRecords(open_records(session, key_file))
    names, admins = await records.list_names(), await records.list()
    rows = [
        (e.account_id, describe_authority(e.authority), "set up" if e.is_enrolled else "not set up")
        for e in admins
    ]
    headers = ("ACCOUNT", "MANAGES", "SECOND FACTOR")
    emit(session.output, [_to_json(each) for each in admins], headers, rows)
    print_warnings(
        f"{name} is no longer an admin, because the account was renamed or deleted, or the web key "
        "has changed; `mailraft admin remove` removes this entry"
        for name in sorted(set(names) - {each.account_id for each in admins})
    )


@app.command()
@admin_command
async def remove(
    session: CommandSession,
    account: AdminArgument,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Make an admin an ordinary user, and end the admin's sessions.

    Example: mailraft admin remove anna@example.org
    """
    from mailraft.web.records.admins import AdminRecords

    await AdminRecords(open_records(session, key_file)).remove(account, dry_run=dry_run)
    session.print_result(f"removed the admin {account}", {"account_id": account}, dry=dry_run)


@app.command()
@admin_command
async def reset(
    session: CommandSession,
    account: AdminArgument,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Remove an admin's second factor, recovery codes and sessions.

    Whoever logs in next with the account's password sets up a new second factor, so change the
    password first if somebody else may know it.

    Example: mailraft admin reset anna@example.org
    """
    from mailraft.web.records.admins import AdminRecords

    admins = AdminRecords(open_records(session, key_file))
    await admins.reset_second_factor(account, dry_run=dry_run)
    line = f"reset the second factor of {account}; the next login sets up a new one"
    session.print_result(line, {"account_id": account}, dry=dry_run)


@app.command()
@admin_command
async def link(
    session: CommandSession,
    url: Annotated[
        str,
        typer.Option(
            "--url", metavar="URL", help="The address of the pages, unless up or setup knows it."
        ),
    ] = "",
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Invalidate all links and end their sessions instead.")
    ] = False,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Print a link that logs in an admin of all domains, once and within an hour.

    It needs no account, password or second factor.

    Example: mailraft admin link
    """
    from mailraft.web.records.links import create_login_link, revoke_login_links

    if revoke:
        count = await revoke_login_links(open_records(session, key_file), dry_run=dry_run)
        session.print_result(f"revoked {count} links and sessions", {"revoked": count}, dry=dry_run)
        return
    key, url = read_web_key(session.connection, key_file), url or find_web_url(session.connection)
    if not url.startswith(("http://", "https://")):
        raise SettingsError(
            f"{url!r} is not an HTTP URL" if url else "the address of the web pages is unknown",
            "name it like this: --url https://mail.example.org",
        )
    address = "" if dry_run else await create_login_link(session.client, key, url)
    if session.output is Output.TABLE and not dry_run:
        print_text("this link logs in an admin, once and within an hour:", err=True)
    session.print_result(address or f"created a link to {url}", {"link": address}, dry=dry_run)


def _to_json(admin: AdminRecord) -> dict[str, object]:
    return {
        "account_id": admin.account_id,
        **admin.authority.to_json(),
        "has_second_factor": admin.is_enrolled,
        "recovery_codes": len(admin.factor.recovery_digests),
    }
