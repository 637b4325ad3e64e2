"""The options that the commands which grant rights have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.mail.lookup import choose_domains
from mailraft.cluster.cli.session import CommandSession

if TYPE_CHECKING:
    from mailraft.accounts.shares.policy import SharingPolicy

AcrossDomainsOption = Annotated[
    bool, typer.Option("--across-domains", help="Allow rights for users of another domain.")
]
MembersOption = Annotated[
    list[str] | None, typer.Option("--member", metavar="NAME", help="A member; may be repeated.")
]


async def load_policy(
    session: CommandSession, domains: list[str] | None, *, across_domains: bool = False
) -> SharingPolicy:
    """Return the policy for the named domains, or else for those of the running gateways."""
    from mailraft.accounts.shares.policy import SharingPolicy

    local_domains = await choose_domains(session, domains)
    table = await load_domain_table(session, local_domains, across_domains=across_domains)
    return SharingPolicy.from_table(table)
