"""Reports what the account commands do to aliases."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.session import CommandSession
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.accounts.aliases.references import AliasChange, AliasReferences

DomainsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--domain",
        metavar="DOMAIN",
        help="An additional domain in which the alias target user@DOMAIN refers to the account "
        "user.",
    ),
]


async def load(session: CommandSession, domains: Iterable[str] = ()) -> AliasReferences:
    """Read all alias targets, or warn if the certificate is not permitted to list aliases."""
    from mailraft.accounts.aliases.references import AliasReferences

    try:
        return await AliasReferences.load(session.client, domains)
    except errors.PermissionDeniedError:
        print_text(
            "warning: aliases were not checked, because this certificate may not list them",
            err=True,
        )
        return AliasReferences(session.client, (), ())


async def load_for_warnings(session: CommandSession) -> AliasReferences:
    """Read all alias targets if possible.

    Errors are only printed, because a warning must not make a command depend on every shard.
    """
    from mailraft.accounts.aliases.references import AliasReferences

    try:
        return await load(session)
    except errors.MailraftError as error:
        print_text(f"warning: aliases were not checked: {error}", err=True)
        return AliasReferences(session.client, (), ())


async def warn_of_inherited(references: AliasReferences, accounts: Iterable[str]) -> None:
    """Warn of aliases that are older than the accounts, and may be meant for a former owner."""
    for account in accounts:
        for holder, target, _ in await references.find_for_new_account(account):
            print_text(
                f"warning: the existing alias {holder.name} has the target {target}, "
                f"so it delivers to the new account {account}",
                err=True,
            )


async def warn_of_stale(references: AliasReferences, account: str = "") -> None:
    """Warn of the targets that receive no mail because their account was deleted and recreated."""
    for holder, target, _ in await references.find_stale(account):
        print_text(
            f"warning: the alias {holder.name} does not deliver to {target}, because that account "
            "was deleted after the alias was set; to reconnect it, run: mailraft alias set",
            err=True,
        )


async def warn_of_ambiguous(references: AliasReferences, account: str) -> None:
    """Warn of targets that are left unchanged because their domain may be external."""
    for holder, target, _ in await references.find_ambiguous(account):
        print_text(
            f"warning: the alias {holder.name} keeps the target {target}, which is taken to be "
            "external; if its domain is local, name it with --domain or change the alias",
            err=True,
        )


def describe(changes: Sequence[AliasChange]) -> list[dict[str, object]]:
    """Return the changes to aliases in the form used for JSON output."""
    return [
        {"alias": each.holder.name, "before": list(each.holder.targets), "targets": each.targets}
        for each in changes
    ]


def show(session: CommandSession, changes: Sequence[AliasChange]) -> None:
    """Print one line for each changed alias."""
    if session.output is not Output.TABLE:
        return
    for each in changes:
        name, before = each.holder.name, " ".join(each.holder.targets)
        if each.targets:
            print_text(f"alias {name} → {' '.join(each.targets)} (before: {before})")
        elif each.holder.is_account:
            print_text(f"account {name} no longer forwards its mail (before: {before})")
        else:
            print_text(f"alias {name} has no target left and is deleted (before: {before})")
