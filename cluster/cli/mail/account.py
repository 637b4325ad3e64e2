"""The `mailraft account` and `mailraft locate` commands, which manage and locate accounts."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.accounts.dry_run import check_new_account
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli.mail import login, lookup, references, renaming, sessions, tables
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit,
    print_result,
    print_text,
    report_errors,
)
from mailraft.cluster.cli.password_input import PasswordStdinOption
from mailraft.cluster.cli.quantities import parse_duration_argument, parse_size_bytes, parse_time_ms
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command
from mailraft.cluster.errors import SettingsError
from mailraft.common.progress import show_progress
from mailraft.wire import feature_levels
from mailraft.wire.limits import PAGE_SIZE_MAX

if TYPE_CHECKING:
    from mailraft.accounts.aliases.references import AliasChange
    from mailraft.client import AsyncClient
    from mailraft.v1 import account_pb2

app = typer.Typer(
    help="Accounts: create, list, show, update, rename, delete, password, disable, enable.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

AccountArgument = Annotated[str, typer.Argument(metavar="ACCOUNT", help="Account ID.")]
MaxBytesOption = Annotated[
    int | None,
    typer.Option(
        parser=parse_size_bytes,
        metavar="SIZE",
        help="Storage quota, for example 5G; 0 means unlimited.",
    ),
]
HEADERS = ("ACCOUNT", "MESSAGES", "QUOTA", "BYTES", "QUOTA", "MAILBOXES", "LOGIN", "LAST-LOGIN")


@app.command()
@client_command
async def create(
    session: CommandSession,
    account: AccountArgument,
    max_bytes: MaxBytesOption = None,
    max_messages: Annotated[
        int | None, typer.Option(min=0, help="Message count quota; 0 means unlimited.")
    ] = None,
    password_stdin: PasswordStdinOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Create an account with its INBOX.

    Without --max-bytes and --max-messages, the account gets the quota of the cluster settings
    default_max_bytes and default_max_messages.

    Example: mailraft account create alice --max-bytes 5G
    """
    hashed = login.read_hash(account, stdin=True) if password_stdin else ""
    aliases = await references.load_for_warnings(session)
    if dry_run:
        await check_new_account(session.client, account)
        quota = {"max_bytes": max_bytes, "max_messages": max_messages}
        values = "".join(f" {name}={value}" for name, value in quota.items() if value is not None)
        document = {"account": account, **quota, "dry_run": True}
        session.print_result(f"created {account}{values}", document, dry=True)
        await references.warn_of_inherited(aliases, [account])
        return
    created = await session.client.create_account(
        account, max_bytes=max_bytes, max_messages=max_messages
    )
    if hashed:
        await session.client.set_password(account, hashed)
    _print_account(session, created)
    await references.warn_of_inherited(aliases, [account])


@app.command("list")
@client_command
async def list_(
    session: CommandSession,
    pattern: Annotated[
        str,
        typer.Argument(
            metavar="PATTERN", help="List only accounts that match this pattern; * is a wildcard."
        ),
    ] = "*",
    unused_since: Annotated[
        int | None,
        typer.Option(
            parser=parse_time_ms,
            metavar="TIME",
            help="List only accounts whose last login, or creation if they have none, is before "
            "this time or age, for example 90d.",
        ),
    ] = None,
    disabled: Annotated[
        bool, typer.Option("--disabled", help="List only disabled accounts.")
    ] = False,
) -> None:
    """List accounts with their quotas, usage and last logins.

    Example: mailraft account list 'team-*'
    """
    if unused_since is not None:  # Without recorded logins, every account would appear unused.
        level = (await session.client.capabilities()).feature_level
        feature_levels.require(feature_levels.SESSIONS, level)
    accounts = [
        _to_json(each)
        async for each in session.client.list_accounts(page_size=PAGE_SIZE_MAX)
        if fnmatchcase(each.account_id, pattern)
        and (each.disabled or not disabled)
        and (
            unused_since is None or (each.last_login_time_ms or each.created_time_ms) < unused_since
        )
    ]
    accounts.sort(key=lambda each: str(each["account"]))
    emit(session.output, accounts, HEADERS, [_format_row(each) for each in accounts])


@app.command()
@client_command
async def show(session: CommandSession, account: AccountArgument) -> None:
    """Show an account's quota, usage and last login.

    Example: mailraft account show alice -o json
    """
    _print_account(session, await session.client.get_account(account))


@app.command()
@client_command
async def update(
    session: CommandSession,
    account: AccountArgument,
    max_bytes: MaxBytesOption = None,
    max_messages: Annotated[
        int | None, typer.Option(min=0, help="Message count quota; 0 means unlimited.")
    ] = None,
    undelete_window: Annotated[
        int | None,
        typer.Option(
            parser=parse_duration_argument,
            metavar="TIME",
            help="How long expunged messages can be undeleted, for example 14d; 0 uses the "
            "cluster setting.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Change an account's quota or undelete window.

    Values that are not specified stay unchanged. If a quota is below the current usage, new mail is
    rejected but nothing is removed.

    Example: mailraft account update alice --max-bytes 10G
    """
    if (max_bytes, max_messages, undelete_window) == (None, None, None):
        raise SettingsError("nothing to change", "see: mailraft account update --help")
    if dry_run:
        before = _to_json(await session.client.get_account(account))
        options = {"max_bytes": max_bytes, "max_messages": max_messages}
        after = before | {name: value for name, value in options.items() if value is not None}
        quota = " ".join(f"{name}={after[name]}" for name in options)
        session.print_result(f"{account} {quota}", after, dry=True)
        return
    changed = await session.client.update_account(
        account,
        max_bytes=max_bytes,
        max_messages=max_messages,
        undelete_window_ms=undelete_window,
    )
    _print_account(session, changed)


@app.command()
@client_command
async def rename(
    session: CommandSession,
    account: AccountArgument,
    new: Annotated[str, typer.Argument(metavar="NEW", help="The new account ID.")],
    domains: references.DomainsOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Rename an account.

    Mailboxes, messages, flags, dates, quota, passwords, Sieve scripts and queued outgoing mail are
    copied, but expunged messages are not. Aliases are updated to the new name. The old account
    stays online until the copy is complete, and is then deleted. Mail clients must download the
    mail again. Copying passwords requires the admin certificate.

    Example: mailraft account rename alice alice.miller
    """
    count = (await session.client.get_account(account)).usage.messages
    if dry_run:
        await check_new_account(session.client, new)
    operator = await renaming.choose_password_client(session, account)
    aliases = await references.load(session, domains or ())
    changes: Sequence[AliasChange] = await aliases.plan_rename(account, new)
    await references.warn_of_ambiguous(aliases, account)
    await references.warn_of_inherited(aliases, [new])
    session.confirm(f"Rename {account} with {count} messages to {new}?", yes=yes or dry_run)

    async def plan_aliases() -> Sequence[AliasChange]:
        # Aliases may have changed during a long copy.
        return await (await references.load(session, domains or ())).plan_rename(account, new)

    if not dry_run:
        with show_progress("copied", count, in_bytes=False) as bar:
            count, changes = await renaming.rename_account(
                session, account, new, bar, operator, plan_aliases
            )
    document = {"account": new, "before": account, "messages": count}
    session.print_result(
        f"renamed {account}→{new} messages={count}",
        document | {"aliases": references.describe(changes)},
        dry=dry_run,
    )
    references.show(session, changes)


@app.command()
@client_command
async def delete(
    session: CommandSession,
    account: AccountArgument,
    domains: references.DomainsOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete an account and all its mail.

    Only a backup can restore it. The account is removed from all aliases, so that they do not
    deliver to a later account of the same name. An alias that has no target left is deleted. Each
    change is reported.

    Example: mailraft account delete alice
    """
    existing = await session.client.get_account(account)
    count = existing.usage.messages
    aliases = await references.load(session, domains or ())
    changes = await aliases.plan_deletion(account)
    await references.warn_of_ambiguous(aliases, account)
    if queued_mails := await _count_queued_mails(session.client, existing):
        print_text(
            f"warning: deleting {account} discards {queued_mails} queued outgoing mails; "
            f"see: mailraft queue list --account {account}",
            err=True,
        )
    session.confirm(f"Permanently delete {account} with {count} messages?", yes=yes or dry_run)
    if not dry_run:
        # The aliases come first, so that the command can be repeated if it is interrupted.
        try:
            for change in changes:
                await change.apply(session.client)
            await session.client.for_incarnation(account, existing.incarnation).delete_account(
                account, force=bool(count)
            )
        except BaseException:
            for change in changes:
                before = " ".join(change.holder.targets)
                print_text(
                    f"the alias {change.holder.name} may have been changed; its targets were: "
                    f"{before}",
                    err=True,
                )
            raise
    document = _to_json(existing) | {
        "aliases": references.describe(changes),
        "queued_mails": queued_mails,
    }
    session.print_result(f"deleted {account} messages={count}", document, dry=dry_run)
    references.show(session, changes)


async def _count_queued_mails(client: AsyncClient, account: account_pb2.Account) -> int:
    from mailraft.accounts.documents import is_queued_mail
    from mailraft.accounts.queue.entries import PREFIX

    # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
    if not account.documents:
        return 0
    listing = client.list_documents(account.account_id, PREFIX, page_size=PAGE_SIZE_MAX)
    return sum([is_queued_mail(each.name) async for each in listing])


app.command("password")(login.password)
app.command("check-password")(lookup.check_password)
app.command("resolve")(lookup.resolve)
app.command("disable")(sessions.disable)
app.command("enable")(sessions.enable)
app.command("import")(login.import_)
app.command("export")(tables.export_accounts)


@app.command("log-name")
def log_name(
    account: AccountArgument,
    key: Annotated[
        Path,
        typer.Option("--key", metavar="FILE", help="The key file that `log_key_file` refers to."),
    ],
    output: OutputOption = Output.TABLE,
) -> None:
    """Show the hash under which an account appears in the logs.

    Example: mailraft account log-name alice --key /etc/mailraft/log.key
    """
    from mailraft.cluster.process import compose
    from mailraft.wire.server.call_stats import pseudonymize

    with report_errors(output):
        name = pseudonymize(account, compose.read_log_key(key))
    print_result(output, name, {"account": account, "log_name": name})


@client_command
async def locate(session: CommandSession, account: AccountArgument) -> None:
    """Show the slot, shard and nodes of an account.

    The account need not exist.

    Example: mailraft locate alice
    """
    location = await session.client.locate(account)
    leader = location.shard.leader.node_id
    replicas = {replica.node_id: replica.replica_id for replica in location.shard.replicas}
    witnesses = {replica.node_id for replica in location.shard.replicas if replica.witness}
    nodes = [
        {
            "node": node.id,
            "name": node.name,
            "address": node.address,
            "replica_id": replicas.get(node.id, 0),
            "leader": node.id == leader,
            "witness": node.id in witnesses,
        }
        for node in location.nodes
    ]
    if session.output is Output.TABLE:
        typer.echo(
            f"account={account} slot={location.slot} shard={location.shard.id} "
            f"epoch={location.epoch}"
        )
    emit(
        session.output,
        {"account": account, "slot": location.slot, "shard": location.shard.id, "nodes": nodes},
        ("NODE", "ADDRESS", "REPLICA", ""),
        [
            (
                each["name"],
                each["address"],
                each["replica_id"],
                "leader" if each["leader"] else "witness" if each["witness"] else "",
            )
            for each in nodes
        ],
    )


def _print_account(session: CommandSession, account: account_pb2.Account) -> None:
    document = _to_json(account)
    emit(session.output, document, HEADERS, [_format_row(document)])


def _to_json(account: account_pb2.Account) -> dict[str, object]:
    quota, usage = account.quota, account.usage
    return {
        "account": account.account_id,
        "messages": usage.messages,
        "max_messages": quota.max_messages,
        "bytes": usage.bytes,
        "max_bytes": quota.max_bytes,
        "mailboxes": account.mailboxes,
        "disabled": account.disabled,
        "last_login_time_ms": account.last_login_time_ms,
    }


def _format_row(document: dict[str, object]) -> list[object]:
    cells = {
        key: value or "-" if key.startswith("max_") else value for key, value in document.items()
    }
    cells["disabled"] = "disabled" if document["disabled"] else "enabled"
    time_ms = document["last_login_time_ms"]
    cells["last_login_time_ms"] = (
        format_time(time_ms // 1000 * 1000) if isinstance(time_ms, int) and time_ms else "-"
    )
    return [*cells.values()]
