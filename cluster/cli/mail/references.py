"""Reports what the account commands do to aliases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.output import Output, print_text, print_warnings, sanitize
from mailraft.cluster.cli.session import CommandSession

if TYPE_CHECKING:
    from mailraft.accounts.administration.deletion_effects import DeletionEffect
    from mailraft.accounts.aliases.references import AliasChange

DomainsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--domain",
        metavar="DOMAIN",
        help="An additional domain in which the alias target user@DOMAIN refers to the account "
        "user.",
    ),
]


async def warn_if_new(session: CommandSession, account: str) -> None:
    """Warn of the effects that an account has on other names, unless it exists already."""
    from mailraft.accounts.administration.name_warnings import check_if_new

    domains = await load_domain_table(session)
    print_warnings(await check_if_new(session.client, account, domains))


async def warn_of_stale(session: CommandSession, account: str = "") -> None:
    """Warn of the targets that receive no mail because their account was deleted and recreated."""
    from mailraft.accounts.aliases.warnings import describe_stale

    domains = await load_domain_table(session)
    print_warnings(await describe_stale(session.client, account, domains))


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


def build_question(question: str, effects: Sequence[DeletionEffect]) -> str:
    """Return the prompt of a deletion, which lists its consequences before the question."""
    return "\n".join([*(f"- {sanitize(each.description)}" for each in effects), question])


def describe_effects(effects: Sequence[DeletionEffect]) -> list[dict[str, object]]:
    """Return the consequences of a deletion in the form used for JSON output."""
    return [each._asdict() for each in effects]


def show_effects(session: CommandSession, effects: Sequence[DeletionEffect]) -> None:
    """Print the consequences of a deletion to standard error, which scripts do not parse."""
    if session.output is Output.TABLE:
        for each in effects:
            print_text(each.description, err=True)
