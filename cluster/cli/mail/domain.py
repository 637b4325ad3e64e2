"""The `mailraft domain` commands, which manage mail domains and print their records."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail import domain_dns, domain_settings, renaming
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.mail.web_options import WebKeyOption, open_records
from mailraft.cluster.cli.output import emit, print_warnings
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.errors import SettingsError
from mailraft.common.progress import show_progress
from mailraft.wire.addresses import unicode_domain
from mailraft.wire.name_search import is_internal_account

if TYPE_CHECKING:
    from mailraft.web.records.store import WebRecordStore

app = typer.Typer(
    help="Domains: add, list, show, set, suspend, resume, remove, rename, dns, policy.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
app.command()(domain_settings.add)


@app.command("list")
@client_command
async def list_(session: CommandSession) -> None:
    """List the hosted domains, and those in account IDs and alias names.

    The row "-" counts the names without a domain.

    Example: mailraft domain list
    """
    from mailraft.accounts.administration.domains import describe_settings
    from mailraft.accounts.aliases.references import list_entries
    from mailraft.accounts.renaming.intents import get_domain

    entries = [e for e in await list_entries(session.client) if not is_internal_account(e.name)]
    accounts = Counter(get_domain(each.name) for each in entries if each.is_account)
    aliases = Counter(get_domain(each.name) for each in entries if not each.is_account)
    table = await load_domain_table(session, required=True)
    documents = []
    rows = []
    for name in sorted({*accounts, *aliases, *table.records, *table.overrides.ascii_domains}):
        document = {"domain": name, "accounts": accounts[name], "aliases": aliases[name]}
        record = table.get(name)
        state = domain_settings.describe_state(table, name)
        if record and record.old_server:
            document["migration"] = {"old_server": record.old_server}
            state += f" (migrating from {record.old_server})"
        documents.append(document | describe_settings(record) if record else document)
        rows.append((unicode_domain(name) or "-", accounts[name], aliases[name], state))
    headers = ["DOMAIN", "ACCOUNTS", "ALIASES"]
    if table.records:  # Scripts that predate stored domains expect three columns.
        headers.append("STATE")
    emit(session.output, documents, headers, [each[: len(headers)] for each in rows])


app.command()(domain_settings.show)
app.command("set")(domain_settings.set_)
app.command()(domain_settings.suspend)
app.command()(domain_settings.resume)


@app.command()
@client_command
async def remove(
    session: CommandSession,
    domain: domain_settings.DomainArgument,
    key_file: WebKeyOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Remove an empty domain, whose mail is then rejected.

    It must have no accounts, aliases, groups or alias domains, so no mail is deleted. Domain admins
    and API tokens lose the domain.

    Example: mailraft domain remove example.net
    """
    from mailraft.accounts.administration import domains
    from mailraft.web.records.domains import revoke_removed_domain

    context = await load_admin_context(session)
    revoke = partial(revoke_removed_domain, await _find_web_records(session, key_file))
    record, announced = await domains.remove_domain(context, domain, revoke, dry_run=True)
    print_warnings(announced)
    shown = unicode_domain(record.name)
    session.confirm(f"Remove {shown}, and reject its mail?", yes=yes or dry_run)
    if not dry_run:
        removed = await domains.remove_domain(context, domain, revoke, etag=record.etag)
        print_warnings(each for each in removed.warnings if each not in announced)
    session.print_result(f"removed {shown}", {"domain": record.name}, dry=dry_run)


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
    abandon: renaming.AbandonOption = False,
    key_file: WebKeyOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Move all accounts and aliases of a domain to another domain.

    Each account is renamed as by `account rename`, and alias targets are updated. The old
    addresses become aliases, so they still receive mail and serve as login names. The settings
    and the alias domains of an added domain move along. Run the command again to resume after an
    interruption, or later with --drop-old-addresses. Domain admins and API tokens lose the old
    domain, and do not gain the new one.

    Example: mailraft domain rename example.org example.com
    """
    from mailraft.accounts.administration import domain_effects, domain_renames
    from mailraft.accounts.renaming import domains
    from mailraft.web.records.domains import revoke_domain

    await session.require_commits()
    client = session.client
    old = domain_renames.normalize_domain(old)
    new = domain_renames.normalize_domain(new)
    if abandon:
        has_options = dry_run or drop_old_addresses
        renaming.confirm_abandoning(session, old, new, yes=yes, has_options=has_options)
        await domains.abandon_domain_rename(client, old, new, operator=session.find_admin_client())
        session.print_result(f"abandoned {old}→{new}", {"domain": old, "abandoned": new})
        return
    check_temporary_files()
    operator = session.find_admin_client()
    context = await load_admin_context(session)
    result = await domain_renames.preview_domain_rename(context, old, new, operator=operator)
    print_warnings(result.notes)
    for warning in await domain_effects.describe_rename(
        context, result.old, result.new, drop_old_addresses=drop_old_addresses
    ):
        session.warn(warning)
    if records := await _find_web_records(session, key_file):
        print_warnings(await revoke_domain(records, result.old, result.accounts, dry_run=True))
    session.confirm(
        f"Move {len(result.accounts)} accounts with {result.messages} messages and "
        f"{len(result.aliases)} aliases from {result.old} to {result.new}"
        f"{', and drop the old addresses' * drop_old_addresses}?",
        yes=yes or dry_run,
    )
    if not dry_run:

        async def revoke(domain: str, *, dry_run: bool) -> list[str]:
            if records is None:
                return []
            return await revoke_domain(records, domain, result.accounts, dry_run=dry_run)

        with (
            show_progress("copied", result.messages, in_bytes=False) as bar,
            renaming.explain_resuming(),
        ):
            result = await domain_renames.rename_domain(
                context,
                result,
                revoke,
                operator=operator,
                drop_old_addresses=drop_old_addresses,
                bar=bar,
            )
        print_warnings(result.notes)
    document = {
        "domain": result.new,
        "before": result.old,
        "messages": result.messages,
        "accounts": list(result.accounts.values()),
        "aliases": list(result.aliases.values()),
        "updated_aliases": result.referrers,
        "old_addresses_kept": not drop_old_addresses,
        "dry_run": dry_run,
    }
    session.print_result(
        f"renamed {result.old}→{result.new} accounts={len(result.accounts)} "
        f"aliases={len(result.aliases)} "
        f"old_addresses={'dropped' if drop_old_addresses else 'kept'} "
        f"messages={result.messages}",
        document,
        dry=dry_run,
    )
    if dry_run:
        session.print_table(("BEFORE", "AFTER"), [*(result.accounts | result.aliases).items()])


async def _find_web_records(
    session: CommandSession, key_file: Path | None
) -> WebRecordStore | None:
    """Return the web records if there are admins or tokens, which requires the web key."""
    from mailraft.client import errors
    from mailraft.web.records.domains import has_admins_or_tokens

    client = session.find_admin_client() or session.client
    try:
        if not await has_admins_or_tokens(client):
            return None
    except errors.AccountNotAllowedError:
        print_warnings(["this certificate cannot remove the old domain from admins and tokens"])
        return None
    try:
        return replace(open_records(session, key_file), client=client)
    except SettingsError as error:
        raise SettingsError(
            f"cannot remove the old domain from admins and tokens: {error.message}",
            "name the cluster's web key with --key-file",
        ) from error


app.command()(domain_dns.dns)
app.command()(domain_settings.policy)
