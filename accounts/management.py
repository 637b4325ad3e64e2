"""Creates, lists and updates accounts.

With `dry_run`, a function changes nothing, but raises the errors that the change would raise.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import NamedTuple

from mailraft.accounts.dry_run import check_new_account
from mailraft.accounts.new_names import NewNameCheck
from mailraft.accounts.search import search_accounts
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import AsyncClient, Consistency
from mailraft.v1 import account_pb2
from mailraft.wire import errors, feature_levels, limits
from mailraft.wire.name_search import is_internal_account


@dataclass(frozen=True, slots=True)
class AccountLimits:
    """The quota and the undelete window of an account. None leaves a value unspecified.

    A quota of 0 is unlimited, and a window of 0 is that of the cluster.
    """

    max_bytes: int | None = None
    max_messages: int | None = None
    undelete_window_ms: int | None = None


class CreatedAccount(NamedTuple):
    """A new account, with the warnings about its name. In a dry run it has only its id."""

    account: account_pb2.Account
    warnings: list[str]


class UpdatedAccount(NamedTuple):
    """An account before and after a change of its limits."""

    before: account_pb2.Account
    after: account_pb2.Account


async def create_account(
    client: AsyncClient,
    account_id: str,
    account_limits: AccountLimits | None = None,
    *,
    password_hash: str = "",
    attributes: Mapping[str, str] | None = None,
    names: NewNameCheck | None = None,
    dry_run: bool = False,
) -> CreatedAccount:
    """Create an account. Raises AccountExistsError if an account or an alias has this name.

    A caller that creates many accounts passes the same `names`, so that names are listed only once.
    """
    wanted = account_limits or AccountLimits()
    if dry_run:
        await check_new_account(client, account_id)
        account = account_pb2.Account(account_id=account_id)
    else:
        account = await client.create_account(
            account_id,
            max_bytes=wanted.max_bytes,
            max_messages=wanted.max_messages,
            attributes=attributes,
            undelete_window_ms=wanted.undelete_window_ms or 0,
        )
        if password_hash:
            await client.set_password(account_id, password_hash)
    return CreatedAccount(account, await (names or NewNameCheck(client)).check_account(account_id))


async def ensure_account(
    client: AsyncClient, account_id: str, names: NewNameCheck, *, dry_run: bool = False
) -> list[str]:
    """Create an account unless its name is in use, and return the warnings about a new name."""
    try:
        return (await create_account(client, account_id, names=names, dry_run=dry_run)).warnings
    except errors.AccountExistsError:
        return []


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


async def update_limits(
    client: AsyncClient, account_id: str, wanted: AccountLimits, *, dry_run: bool = False
) -> UpdatedAccount:
    """Change the specified limits of an account. A quota below the usage removes no mail."""
    before = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    if dry_run:
        after = account_pb2.Account()
        after.CopyFrom(before)
        if wanted.max_bytes is not None:
            after.quota.max_bytes = wanted.max_bytes
        if wanted.max_messages is not None:
            after.quota.max_messages = wanted.max_messages
        if wanted.undelete_window_ms is not None:
            after.undelete_window_ms = wanted.undelete_window_ms
    else:
        after = await client.update_account(
            account_id,
            max_bytes=wanted.max_bytes,
            max_messages=wanted.max_messages,
            undelete_window_ms=wanted.undelete_window_ms,
        )
        after.last_login_time_ms = before.last_login_time_ms  # Only reads report it.
    return UpdatedAccount(before, after)


async def set_disabled(
    client: AsyncClient, account_id: str, *, disabled: bool, dry_run: bool = False
) -> bool:
    """Reject or allow all logins of an account, and return whether that is a change."""
    feature_levels.require(feature_levels.SESSIONS, (await client.capabilities()).feature_level)
    before = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    if not dry_run and before.disabled != disabled:
        client = client.for_incarnation(account_id, before.incarnation)
        await (client.disable_account if disabled else client.enable_account)(account_id)
    return before.disabled != disabled


def compute_used_percent(account: account_pb2.Account) -> int | None:
    """Return how full the fuller of an account's two quotas is, or None if it has no quota.

    The result is rounded down, so 100 means that the quota is reached.
    """
    quota, usage = account.quota, account.usage
    pairs = ((usage.bytes, quota.max_bytes), (usage.messages, quota.max_messages))
    return max((100 * used // limit for used, limit in pairs if limit), default=None)
