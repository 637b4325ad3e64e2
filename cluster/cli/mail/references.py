"""Reports what the account commands do to aliases."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import Output, print_text, print_warnings
from mailraft.cluster.cli.session import CommandSession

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
    from mailraft.accounts.aliases.warnings import load_references

    references, warnings = await load_references(session.client, domains)
    print_warnings(warnings)
    return references


async def warn_of_new_account(session: CommandSession, account: str, replacing: str = "") -> None:
    """Warn of the effects of a new name on other names. `replacing` is the old name in a rename."""
    from mailraft.accounts.new_names import check_new_accounts

    print_warnings(await check_new_accounts(session.client, [account], replacing=replacing))


async def warn_of_stale(session: CommandSession, account: str = "") -> None:
    """Warn of the targets that receive no mail because their account was deleted and recreated."""
    from mailraft.accounts.aliases.warnings import describe_stale

    print_warnings(await describe_stale(session.client, account))


async def warn_of_ambiguous(references: AliasReferences, account: str) -> None:
    """Warn of targets that are left unchanged because their domain may be external."""
    from mailraft.accounts.aliases.warnings import describe_ambiguous

    print_warnings(await describe_ambiguous(references, account))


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
