"""Describes the alias targets that an administrator should look at."""

from __future__ import annotations

from mailraft.accounts.aliases.references import AliasReferences
from mailraft.accounts.domains.table import Domains
from mailraft.client import AsyncClient
from mailraft.wire import errors


async def load_references(
    client: AsyncClient, domains: Domains = (), *, name: str = "", deleting: str = ""
) -> tuple[AliasReferences, list[str]]:
    """Return all alias targets, or none and a warning if the certificate cannot list them all.

    With `name`, only the targets that may lead directly to that account or alias are returned.
    With `deleting`, those that concern the deletion of that account are returned.
    """
    try:
        if deleting:
            return await AliasReferences.load_for_deletion(client, deleting, domains), []
        if name:
            return await AliasReferences.load_for_name(client, name, domains), []
        return await AliasReferences.load(client, domains), []
    except errors.PermissionDeniedError:
        warning = "aliases were not checked, because this certificate may not list them all"
        return AliasReferences(client, (), domains), [warning]


async def describe_stale(
    client: AsyncClient, account_id: str = "", domains: Domains = ()
) -> list[str]:
    """Describe the targets that receive no mail because their account was deleted and recreated.

    A failure is described too, because a warning must not make an operation depend on every shard.
    """
    try:
        references, warnings = await load_references(client, domains, name=account_id)
        stale = await references.find_stale(account_id)
    except errors.MailraftError as error:
        return [f"aliases were not checked: {error}"]
    return warnings + [
        f"the alias {holder.name} does not deliver to {target}, because that account was deleted "
        "after the alias was set; to reconnect it, run: mailraft alias set"
        for holder, target, _ in stale
    ]


async def describe_ambiguous(references: AliasReferences, account_id: str) -> list[str]:
    """Describe the targets that are left unchanged because their domain may be external."""
    return [
        f"the alias {holder.name} keeps the target {target}, which is taken to be external; if its "
        "domain is local, name it with --domain or change the alias"
        for holder, target, _ in await references.find_ambiguous(account_id)
    ]
