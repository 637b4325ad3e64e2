"""Lists all accounts, or those that match a pattern."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from fnmatch import fnmatchcase

from mailraft.accounts.search import search_accounts
from mailraft.client import AsyncClient
from mailraft.v1 import account_pb2
from mailraft.wire import feature_levels, limits
from mailraft.wire.name_search import TEAM_ATTRIBUTE, is_internal_account


async def list_accounts(
    client: AsyncClient,
    pattern: str = "*",
    *,
    unused_since_ms: int | None = None,
    only_disabled: bool = False,
    text: str = "",
    domains: Collection[str] | None = None,
    shards: Collection[int] = (),
) -> list[account_pb2.Account]:
    """Return the accounts whose id matches a shell pattern, sorted by id.

    `unused_since_ms` selects those whose last login, or creation if they have none, is earlier.
    It leaves out team mailboxes, which never log in. The accounts of groups are never listed.
    With `text` or `domains`, as in `search_accounts`, only the matching accounts are read.
    Without them, `shards` restricts the listing.
    """
    if unused_since_ms is not None:  # Without recorded logins, every account would appear unused.
        feature_levels.require(feature_levels.SESSIONS, (await client.capabilities()).feature_level)
    listing = (
        _list_matches(client, text, domains)
        if text or domains is not None
        else client.list_accounts(shards=list(shards), page_size=limits.PAGE_SIZE_MAX)
    )
    accounts = [
        each
        async for each in listing
        if fnmatchcase(each.account_id, pattern)
        and not is_internal_account(each.account_id)
        and (unused_since_ms is None or TEAM_ATTRIBUTE not in each.attributes)
        and (each.disabled or not only_disabled)
        and (
            unused_since_ms is None
            or (each.last_login_time_ms or each.created_time_ms) < unused_since_ms
        )
    ]
    return sorted(accounts, key=lambda each: each.account_id)


async def _list_matches(
    client: AsyncClient, text: str, domains: Collection[str] | None
) -> AsyncIterator[account_pb2.Account]:
    after = ""
    while True:
        page = await search_accounts(
            client, text, domains=domains, after=after, limit=limits.PAGE_SIZE_MAX
        )
        for account in page.items:
            yield account
        if not (after := page.next_after):
            return


def compute_used_percent(account: account_pb2.Account) -> int | None:
    """Return how full the fuller of an account's two quotas is, or None if it has no quota.

    The result is rounded down, so 100 means that the quota is reached.
    """
    quota, usage = account.quota, account.usage
    pairs = ((usage.bytes, quota.max_bytes), (usage.messages, quota.max_messages))
    return max((100 * used // limit for used, limit in pairs if limit), default=None)
