"""Lists all accounts, or those that match a pattern."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import suppress

from mailraft.accounts.search import ANY_USAGE, UsageSelection, search_accounts
from mailraft.client import AsyncClient, errors
from mailraft.v1 import account_pb2
from mailraft.wire import feature_levels, limits
from mailraft.wire.addresses import matches_pattern
from mailraft.wire.name_search import (
    FULLNESS_PER_PERCENT,
    TEAM_ATTRIBUTE,
    compute_fullness,
    get_usage_sort_key,
    is_internal_account,
)


async def list_accounts(
    client: AsyncClient,
    pattern: str = "*",
    *,
    unused_since_ms: int | None = None,
    only_disabled: bool = False,
    text: str = "",
    domains: Collection[str] | None = None,
    shards: Collection[int] = (),
    usage: UsageSelection = ANY_USAGE,
    limit: int | None = None,
) -> list[account_pb2.Account]:
    """Return the accounts whose id matches a shell pattern, sorted by id or as `usage` states.

    `unused_since_ms` selects those whose last login, or creation if they have none, is earlier.
    It leaves out team mailboxes, which never log in. The accounts of groups are never listed.
    With `text` or `domains`, as in `search_accounts`, only the matching accounts are read.
    Without them, `shards` restricts the listing.
    """
    if unused_since_ms is not None:  # Without recorded logins, every account would appear unused.
        feature_levels.require(feature_levels.SESSIONS, (await client.capabilities()).feature_level)

    def is_selected(account: account_pb2.Account) -> bool:
        last_used_ms = account.last_login_time_ms or account.created_time_ms
        return (
            matches_pattern(account.account_id, pattern)
            and not is_internal_account(account.account_id)
            and (unused_since_ms is None or TEAM_ATTRIBUTE not in account.attributes)
            and (unused_since_ms is None or last_used_ms < unused_since_ms)
            and (account.disabled or not only_disabled)
            and (compute_used_percent(account) or 0) >= usage.min_percent
        )

    # The nodes read all matching accounts for each page, so a listing is cheaper than a second one.
    if usage != ANY_USAGE and (limit or usage.min_percent) and not shards:
        page_size = min(limit or limits.PAGE_SIZE_MAX, limits.PAGE_SIZE_MAX)
        with suppress(errors.FeatureNotEnabledError):
            page = await search_accounts(
                client, text, domains=domains, limit=page_size, usage=usage
            )
            accounts = list(filter(is_selected, page.items))
            if not page.next_after or len(accounts) == limit:
                return _sort(accounts, usage)
    listing = (
        _list_matches(client, text, domains)
        if text or domains is not None
        else client.list_accounts(shards=list(shards), page_size=limits.PAGE_SIZE_MAX)
    )
    return _sort([each async for each in listing if is_selected(each)], usage)[:limit]


def _sort(accounts: list[account_pb2.Account], usage: UsageSelection) -> list[account_pb2.Account]:
    if usage.order == "name":
        return sorted(accounts, key=lambda each: each.account_id)

    def get_key(account: account_pb2.Account) -> tuple[int, str, str]:
        value = account.usage.bytes if usage.order == "size" else _compute_fullness(account)
        return get_usage_sort_key(value, account.account_id)

    return sorted(accounts, key=get_key)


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
    if not (account.quota.max_bytes or account.quota.max_messages):
        return None
    return _compute_fullness(account) // FULLNESS_PER_PERCENT


def _compute_fullness(account: account_pb2.Account) -> int:
    quota = account.quota
    usage = account.usage
    return compute_fullness(usage.bytes, quota.max_bytes, usage.messages, quota.max_messages)
