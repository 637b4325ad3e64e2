"""The `mailraft alias` commands.

An alias is an address that delivers to accounts or other addresses.
"""

from __future__ import annotations

from typing import Annotated

import typer

from mailraft.cluster.cli.mail import references, tables
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.output import Output, emit, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command

aliases = typer.Typer(
    help="Set, list, delete, import and export aliases.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

AliasArgument = Annotated[
    str, typer.Argument(metavar="ALIAS", help="Alias address, for example info@example.org.")
]


@aliases.command("set")
@client_command
async def set_(
    session: CommandSession,
    alias: AliasArgument,
    targets: Annotated[
        list[str],
        typer.Argument(metavar="ACCOUNT...", help="Accounts, aliases or external addresses."),
    ],
    force: Annotated[
        bool, typer.Option("--force", help="Accept targets that do not exist yet, and loops.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Create or replace an alias.

    Mail for the alias is delivered to the targets. Include the address itself to keep a copy. An
    alias with exactly one account as its target can also be used as a login name. A warning names
    each account or alias that loses an address to this alias, or keeps one from it.

    Example: mailraft alias set info@example.org alice bob
    """
    from mailraft.accounts.administration.alias_entries import set_entry

    context = await load_admin_context(session)
    name, targets, _ = await set_entry(context, alias, targets, force=force, dry_run=dry_run)
    session.print_result(
        f"{name} → {' '.join(targets)}", {"alias": name, "targets": targets}, dry=dry_run
    )


@aliases.command("list")
@client_command
async def list_aliases(
    session: CommandSession,
    account: Annotated[
        str, typer.Argument(metavar="ACCOUNT", help="Only aliases that have this target.")
    ] = "",
) -> None:
    """List aliases and their targets.

    Example: mailraft alias list alice
    """
    from mailraft.accounts.aliases import table as alias_table

    domains = await load_domain_table(session)
    entries = await alias_table.list_aliases(session.client, account, domains.delimiter)
    documents = [{"alias": name, "targets": targets} for name, targets in entries]
    emit(
        session.output,
        documents,
        ("ALIAS", "TARGETS"),
        [(name, " ".join(to)) for name, to in entries],
    )
    await references.warn_of_stale(session, account)


@aliases.command("delete")
@client_command
async def delete_alias(
    session: CommandSession, alias: AliasArgument, dry_run: DryRunOption = False
) -> None:
    """Delete an alias. Accounts and their mail are not affected.

    A warning names each other alias that has it as a target. Those keep the target, so that an
    account or a new alias can take its place.

    Example: mailraft alias delete info@example.org
    """
    from mailraft.accounts.administration.alias_entries import delete_entry

    context = await load_admin_context(session)
    name, targets = await delete_entry(context, alias, dry_run=dry_run)
    session.print_result(f"deleted {name}", {"alias": name, "targets": targets}, dry=dry_run)
    if session.output is Output.TABLE:
        print_text(f"its targets were: {' '.join(targets)}", err=True)


aliases.command("import")(tables.import_aliases)
aliases.command("export")(tables.export_aliases)
