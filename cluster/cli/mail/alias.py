"""mailraft alias: addresses that deliver to accounts or to other addresses."""

from __future__ import annotations

from typing import Annotated

import typer

from mailraft.cluster.cli.output import emit
from mailraft.cluster.cli.session import DryRunOption, Session, client_command
from mailraft.wire.limits import PAGE_SIZE_MAX

aliases = typer.Typer(
    help="Other names of accounts: set, list, delete.", no_args_is_help=True, rich_markup_mode=None
)

AliasArgument = Annotated[
    str, typer.Argument(metavar="ALIAS", help="For example info@example.org.")
]


@aliases.command("set")
@client_command
async def set_(
    it: Session,
    alias: AliasArgument,
    targets: Annotated[
        list[str], typer.Argument(metavar="ACCOUNT...", help="Accounts, or addresses elsewhere.")
    ],
) -> None:
    """Have mail to a name go to others. With one account its owner can log in by that name.

    Example: mailraft alias set info@example.org alice bob
    """
    await it.client.set_alias(alias, targets)
    it.tell(f"{alias} → {' '.join(targets)}", {"alias": alias, "targets": targets})


@aliases.command("list")
@client_command
async def list_aliases(
    it: Session,
    account: Annotated[
        str, typer.Argument(metavar="ACCOUNT", help="Only aliases that lead to it.")
    ] = "",
) -> None:
    """List aliases and what they stand for.

    Example: mailraft alias list alice
    """
    found = [
        (each.name, list(each.targets))
        async for each in it.client.list_aliases(page_size=PAGE_SIZE_MAX)
        if not account or account in each.targets
    ]
    found.sort()
    described = [{"alias": name, "targets": targets} for name, targets in found]
    emit(it.output, described, ("ALIAS", "TARGETS"), [(name, " ".join(to)) for name, to in found])


@aliases.command("delete")
@client_command
async def delete_alias(it: Session, alias: AliasArgument, dry_run: DryRunOption = False) -> None:
    """Delete an alias. Accounts and their mail stay.

    Example: mailraft alias delete info@example.org
    """
    targets = list((await it.client.get_alias(alias)).targets)
    if not dry_run:
        await it.client.delete_alias(alias)
    it.tell(f"deleted {alias}", {"alias": alias, "targets": targets}, dry=dry_run)
