"""The values of Dovecot's acl_groups that keep exported access rights as they are.

Dovecot's `anyone` covers all its domains, and mailraft's only that of the owner. If the accounts
are in several domains, an export therefore replaces it with a group for each domain.
"""

from __future__ import annotations

from collections import defaultdict

from mailraft.accounts.renaming.intents import get_domain
from mailraft.accounts.shares import groups, names
from mailraft.client import AsyncClient
from mailraft.wire import limits
from mailraft.wire.name_search import is_internal_account


def format_domain_group(account_id: str) -> str:
    """Return the name of the group of all users in an account's domain."""
    return f"{names.ANYONE}@{get_domain(account_id)}"


async def has_several_domains(client: AsyncClient) -> bool:
    """Return whether the users of the cluster are in more than one domain."""
    domains = set()
    async for each in client.list_accounts(page_size=limits.PAGE_SIZE_MAX):
        if not is_internal_account(each.account_id):
            domains.add(get_domain(each.account_id))
        if len(domains) > 1:
            return True
    return False


async def list_memberships(client: AsyncClient) -> dict[str, list[str]]:
    """Return the names of the groups of each user who is in one."""
    memberships = defaultdict(list)
    for group in map(names.to_grantee, await groups.list_groups(client)):
        for member in await groups.list_members(client, group):
            memberships[member.name].append(group.name)
    return dict(memberships)
