"""The `mailraft domain` commands, which list and rename mail domains."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail import renaming
from mailraft.cluster.cli.output import emit, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command
from mailraft.common.progress import show_progress

if TYPE_CHECKING:
    from mailraft.accounts.aliases.references import AliasChange

app = typer.Typer(help="Domains: list, rename.", no_args_is_help=True, rich_markup_mode=None)


@app.command("list")
@client_command
async def list_(session: CommandSession) -> None:
    """List the domains that occur in account IDs and alias names.

    The row "-" counts the names without a domain.

    Example: mailraft domain list
    """
    from mailraft.accounts.aliases.references import list_entries
    from mailraft.accounts.renaming.domains import get_domain

    entries = await list_entries(session.client)
    accounts = Counter(get_domain(each.name) for each in entries if each.is_account)
    aliases = Counter(get_domain(each.name) for each in entries if not each.is_account)
    rows = [(each, accounts[each], aliases[each]) for each in sorted(accounts | aliases)]
    emit(
        session.output,
        [dict(zip(("domain", "accounts", "aliases"), row, strict=True)) for row in rows],
        ("DOMAIN", "ACCOUNTS", "ALIASES"),
        [(domain or "-", *counts) for domain, *counts in rows],
    )


@app.command()
@client_command
async def rename(
    session: CommandSession,
    old: Annotated[str, typer.Argument(metavar="DOMAIN", help="The current domain.")],
    new: Annotated[str, typer.Argument(metavar="NEW", help="The new domain.")],
    drop_old_addresses: Annotated[
        bool,
        typer.Option("--drop-old-addresses", help="Do not keep the old addresses as aliases."),
    ] = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Move all accounts and aliases of a domain to another domain.

    Each account is renamed as by `account rename`, and alias targets are updated. The old
    addresses become aliases, so they still receive mail and serve as login names. Add the new
    domain to Postfix and to the gateways first. Run the command again to resume after an
    interruption, or later with --drop-old-addresses.

    Example: mailraft domain rename example.org example.com
    """
    from mailraft.accounts.renaming.domains import DomainRename

    plan = await DomainRename.plan(session.client, old, new)
    counts = f"accounts={len(plan.accounts)} aliases={len(plan.aliases)}"
    counts += f" old_addresses={'dropped' if drop_old_addresses else 'kept'}"
    operators = [await renaming.choose_password_client(session, each) for each in plan.accounts]
    total = sum([(await session.client.get_account(e)).usage.messages for e in plan.accounts])
    session.confirm(
        f"Move {len(plan.accounts)} accounts with {total} messages and {len(plan.aliases)} aliases "
        f"from {plan.old} to {plan.new}{', and drop the old addresses' * drop_old_addresses}?",
        yes=yes or dry_run,
    )

    async def keep_aliases() -> Sequence[AliasChange]:
        return ()  # They reach the account through its old address until all accounts have moved.

    if not dry_run:
        await plan.map_domain()
        with show_progress("copied", total, in_bytes=False) as bar:
            for account, operator in zip(plan.accounts, operators, strict=True):
                renamed = plan.rename(account)
                try:
                    await plan.release_name(account)
                    await renaming.rename_account(
                        session, account, renamed, bar, operator, keep_aliases
                    )
                    await plan.keep_old_address(account)
                except BaseException:
                    print_text(_describe_recovery(account, renamed), err=True)
                    raise
        await plan.move_aliases(drop_old_addresses=drop_old_addresses)
    document = {
        "domain": plan.new,
        "before": plan.old,
        "messages": total,
        "accounts": [plan.rename(each) for each in plan.accounts],
        "aliases": [plan.rename(each) for each in plan.aliases],
        "updated_aliases": plan.referrers,
        "old_addresses_kept": not drop_old_addresses,
        "dry_run": dry_run,
    }
    session.print_result(
        f"renamed {plan.old}→{plan.new} {counts} messages={total}", document, dry=dry_run
    )
    if dry_run:
        names = (*plan.accounts, *plan.aliases)
        session.print_table(("BEFORE", "AFTER"), [(each, plan.rename(each)) for each in names])


def _describe_recovery(old: str, new: str) -> str:
    """Return the steps after an interruption that a later run cannot take by itself."""
    return (
        f"if {old} still exists, {new} may have received mail that it lacks, so keep that mail "
        f"before you delete the copy\n"
        f"if {old} no longer exists, keep its address with: "
        f"{shlex.join(['mailraft', 'alias', 'set', old, new])}"
    )
