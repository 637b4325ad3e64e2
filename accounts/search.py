"""Lists, searches and counts accounts and aliases in name order, without reading all of them.

`text` matches any part of a name, in any letter case. `domains` limits the result: None allows all
domains, an empty collection allows none, and "" stands for the names without a domain. All
functions raise UnimplementedError if a server is older than 0.6.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, Literal, NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.client import AsyncClient, Consistency
from mailraft.client.alias_listing import STALE_MAPS_MAX
from mailraft.common.concurrency import run_concurrently
from mailraft.router.core.map_refresh import REFRESH_INTERVAL_S
from mailraft.v1 import account_pb2, login_pb2
from mailraft.wire import errors, limits
from mailraft.wire.name_search import (
    DOMAINS_MAX,
    USAGE_VALUE_MAX,
    WEB_ACCOUNT,
    fold_text,
    get_domain,
    get_searched_text,
    get_sort_key,
    get_usage_sort_key,
)

USER: Final = account_pb2.NAME_KIND_USER
TEAM: Final = account_pb2.NAME_KIND_TEAM
ALIAS: Final = account_pb2.NAME_KIND_ALIAS
GROUP: Final = account_pb2.NAME_KIND_GROUP
CONCURRENT_CALLS_MAX: Final = 64
# The first search of a replica waits until its names are indexed.
SEARCH_DEADLINE_S: Final = 30.0
TIMEOUT_MESSAGE: Final = (
    "the search of names did not finish in time; a node may still be indexing its names after a "
    "restart or a change of leader, so try again"
)

type Kinds = "Collection[account_pb2.NameKind.ValueType]"
# The `type` statement would make this a named schema of the OpenAPI document.
AccountOrder = Literal["name", "size", "fullness"]
_USAGE_ORDERS: Final = {
    "name": account_pb2.USAGE_ORDER_UNSPECIFIED,
    "size": account_pb2.USAGE_ORDER_BYTES,
    "fullness": account_pb2.USAGE_ORDER_FULLNESS,
}


class UsageSelection(NamedTuple):
    """The order of accounts, and the percentage of a quota that they must use to be listed."""

    order: AccountOrder = "name"
    min_percent: int = 0


class StorageTotals(NamedTuple):
    """The storage of some accounts. Each is allocated its quota, or its usage if that is more."""

    used_bytes: int
    allocated_bytes: int
    unlimited_accounts: int


ANY_USAGE: Final = UsageSelection()


@dataclass(frozen=True, slots=True)
class NamePage[Item]:
    """One page of results. `next_after` requests the next page, and is empty on the last one.

    `total` counts all names of the requested kinds and domains, whether or not they match the text.
    """

    items: list[Item]
    next_after: str
    total: int


async def search_accounts(
    client: AsyncClient,
    text: str = "",
    *,
    domains: Collection[str] | None = None,
    kinds: Kinds = (USER, TEAM),
    after: str = "",
    limit: int = 50,
    usage: UsageSelection = ANY_USAGE,
) -> NamePage[account_pb2.Account]:
    """Return the matching accounts that follow `after`.

    With `usage`, `after` must come from a page with the same selection, and nodes older than 0.7.0
    cause FeatureNotEnabledError.
    """
    if usage == ANY_USAGE:
        page = await search_names(client, kinds, text, domains=domains, after=after, limit=limit)
    elif domains is not None and not domains:
        page = NamePage([], "", 0)
    else:
        search = partial(client.search_names, kinds=kinds, text=text, domains=domains or ())
        page = await _rank_names(client, search, usage, after, limit)
    return await _read_items(page, partial(client.get_account, consistency=Consistency.LEASE))


async def search_aliases(
    client: AsyncClient,
    text: str = "",
    *,
    domains: Collection[str] | None = None,
    after: str = "",
    limit: int = 50,
) -> NamePage[login_pb2.Alias]:
    """Return the matching aliases whose names follow `after`."""
    page = await search_names(client, [ALIAS], text, domains=domains, after=after, limit=limit)
    return await _read_items(page, client.get_alias)


async def select_aliases(
    client: AsyncClient,
    names: Collection[str],
    text: str,
    *,
    domains: Collection[str] | None,
    after: str,
    limit: int,
) -> NamePage[login_pb2.Alias]:
    """Return the result of `search_aliases` among some names, for domains in ASCII form."""
    matches = [
        each
        for each in sorted(names, key=get_sort_key)
        if get_sort_key(each) > get_sort_key(after)
        and fold_text(text) in get_searched_text(each)
        and (domains is None or get_domain(each) in domains)
    ]
    next_after = matches[limit - 1] if len(matches) > limit else ""
    total = await count_names(client, [ALIAS], domains)
    return await _read_items(NamePage(matches[:limit], next_after, total), client.get_alias)


async def count_names(
    client: AsyncClient, kinds: Kinds, domains: Collection[str] | None = None
) -> int:
    """Return the number of names of some kinds, which reflects every completed change."""
    return (await search_names(client, kinds, domains=domains, limit=1)).total


async def sum_storage(client: AsyncClient, domains: Collection[str]) -> StorageTotals | None:
    """Return the storage of at least one domain, or None if a node is older than 0.7.0."""
    usage = account_pb2.UsageQuery()
    search = partial(client.search_names, kinds=(USER, TEAM), domains=domains, limit=1, usage=usage)
    responses = await _query_all_shards(client, search)
    if not all(each.HasField("usage_totals") for each in responses):
        return None
    return StorageTotals(
        sum(each.usage_totals.used_bytes for each in responses),
        sum(each.usage_totals.allocated_bytes for each in responses),
        sum(each.usage_totals.unlimited_accounts for each in responses),
    )


async def require_unlimited_scope(client: AsyncClient) -> None:
    """Raise AccountNotAllowedError if lists omit the names outside the certificate's scope."""
    with contextlib.suppress(errors.AccountNotFoundError):
        await client.get_account(WEB_ACCOUNT, consistency=Consistency.SESSION)


async def find_holders(
    client: AsyncClient, user: str, domains: Collection[str] = ()
) -> list[DirectoryEntry]:
    """Return the aliases and forwarding accounts that may have a target for a folded user name.

    If there are `domains`, targets in other domains may be ignored.
    """
    holders, after = list[DirectoryEntry](), ""
    while True:
        page = await search_names(
            client,
            (USER, TEAM, ALIAS),
            after=after,
            limit=limits.PAGE_SIZE_MAX,
            target_user=user,
            target_domains=domains if len(domains) <= DOMAINS_MAX else (),
        )
        holders += await read_holders(client, page.items)
        if not (after := page.next_after):
            return holders


async def read_holders(client: AsyncClient, names: Sequence[str]) -> list[DirectoryEntry]:
    """Return those of some aliases and accounts that exist, in the same order."""

    async def read(name: str) -> DirectoryEntry:
        with contextlib.suppress(errors.AliasNotFoundError):
            return DirectoryEntry.from_alias(await client.get_alias(name))
        account = await client.get_account(name, consistency=Consistency.LINEARIZABLE)
        return DirectoryEntry.from_account(account)

    return (await _read_items(NamePage(list(names), "", 0), read)).items


async def find_used_domains(client: AsyncClient, domains: Collection[str]) -> set[str]:
    """Return those of some domains that have an account or an alias, in lower-case ASCII."""
    used, remaining = set[str](), iter(domains)
    while batch := list(islice(remaining, DOMAINS_MAX)):
        search = partial(client.search_names, kinds=(USER, TEAM, ALIAS), domains=batch, limit=1)
        used.update(*(each.used_domains for each in await _query_all_shards(client, search)))
    return used


async def search_names(
    client: AsyncClient,
    kinds: Kinds,
    text: str = "",
    *,
    domains: Collection[str] | None = None,
    after: str = "",
    limit: int = 50,
    target_user: str | None = None,
    target_domains: Collection[str] = (),
) -> NamePage[str]:
    """Return the matching names of all shards, or raise the error of a shard that is unreadable."""
    if not 1 <= limit <= limits.PAGE_SIZE_MAX:
        raise errors.BadFieldError(f"limit: must be from 1 to {limits.PAGE_SIZE_MAX}")
    if domains is not None and not domains:
        return NamePage([], "", 0)
    search = partial(
        client.search_names,
        kinds=kinds,
        text=text,
        domains=domains or (),
        after=after,
        limit=limit,
        target_user=target_user,
        target_domains=target_domains,
    )
    responses = await _query_all_shards(client, search)
    merged = heapq.merge(*(each.names for each in responses), key=get_sort_key)
    names = list(islice(merged, limit + 1))
    has_more = len(names) > limit or any(each.more for each in responses)
    total = sum(each.total for each in responses)
    return NamePage(names[:limit], names[limit - 1] if has_more else "", total)


def parse_usage_position(after: str) -> tuple[int, str]:
    """Return the value and the name at which a page of a search by usage has ended."""
    position = re.fullmatch(r"([0-9]{1,20}):(.*)", after or "0:", re.DOTALL)
    if position is None or int(position[1]) > USAGE_VALUE_MAX:
        raise errors.BadPageTokenError("the page token does not belong to a list in this order")
    return int(position[1]), position[2]


async def _rank_names(
    client: AsyncClient,
    search: Callable[..., Awaitable[account_pb2.SearchNamesResponse]],
    usage: UsageSelection,
    after: str,
    limit: int,
) -> NamePage[str]:
    after_value, after_name = parse_usage_position(after)
    query = account_pb2.UsageQuery(
        order=_USAGE_ORDERS[usage.order],
        min_percent=usage.min_percent,
        after_value=after_value,
    )
    search = partial(search, usage=query, after=after_name, limit=limit)
    responses = await _query_all_shards(client, search)
    if any(len(each.usage_values) != len(each.names) for each in responses):
        raise errors.FeatureNotEnabledError("a search by usage requires nodes of 0.7.0 or newer")
    rankings = (zip(each.usage_values, each.names, strict=True) for each in responses)
    merged = heapq.merge(*rankings, key=lambda each: get_usage_sort_key(*each))
    ranked = list(islice(merged, limit + 1))
    next_after = ""
    if len(ranked) > limit or any(each.more for each in responses):
        last_value, last_name = ranked[limit - 1]
        next_after = f"{last_value}:{last_name}"
    total = sum(each.total for each in responses)
    return NamePage([name for _, name in ranked[:limit]], next_after, total)


async def _query_all_shards(
    client: AsyncClient, search: Callable[..., Awaitable[account_pb2.SearchNamesResponse]]
) -> list[account_pb2.SearchNamesResponse]:
    search = partial(search, consistency=Consistency.LEASE, deadline_s=SEARCH_DEADLINE_S)
    for _ in range(STALE_MAPS_MAX):
        cluster_map = await client.cluster_map()
        calls = (partial(search, each.id) for each in cluster_map.shards)
        try:
            responses = await run_concurrently(calls, CONCURRENT_CALLS_MAX)
        except errors.UnimplementedError:
            raise errors.UnimplementedError(
                "a search of names requires nodes and routers of version 0.6.0 or newer"
            ) from None
        except errors.DeadlineExceededError as error:
            raise errors.DeadlineExceededError(TIMEOUT_MESSAGE) from error
        # In a newer map, a shard may have passed some of its names to a child.
        if all(each.served.map_epoch <= cluster_map.epoch for each in responses):
            return responses
        await asyncio.sleep(REFRESH_INTERVAL_S)
    raise errors.StaleRouteError("the search cannot obtain the current cluster map")


async def _read_items[Item](
    page: NamePage[str], read: Callable[[str], Awaitable[Item]]
) -> NamePage[Item]:
    """Read what the names of a page stand for, and leave out those that have just been deleted."""
    found: dict[str, Item] = {}

    async def read_one(name: str) -> None:
        with contextlib.suppress(errors.AccountNotFoundError, errors.AliasNotFoundError):
            found[name] = await read(name)

    if page.items:
        reads = (partial(read_one, each) for each in page.items)
        await run_concurrently(reads, min(len(page.items), CONCURRENT_CALLS_MAX))
    items = [found[each] for each in page.items if each in found]
    return NamePage(items, page.next_after, page.total)
