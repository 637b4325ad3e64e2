"""Stores the memberships that a login back end reports.

Only groups that an administrator has created as external are considered, so a directory can neither
fill the store with groups nor add a user to a local one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Iterable, Sequence
from functools import partial
from typing import Final

from mailraft.accounts import search
from mailraft.accounts.renaming.intents import get_domain, read_account
from mailraft.accounts.shares import groups, names
from mailraft.accounts.shares.errors import TooManyOwnersError
from mailraft.accounts.shares.grantees import find_grantee_account
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.records import read_records
from mailraft.client import AsyncClient, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Grantee, Principal
from mailraft.wire import limits, name_search
from mailraft.wire.addresses import fold
from mailraft.wire.caches import BudgetedTtlCache

log = logging.getLogger(__name__)

# Most groups of a directory have nothing to do with mail, so their absence is cached.
UNKNOWN_TTL_S = 60.0
_UNKNOWN_CACHED_MAX: Final = 50_000
# This applies to each step, so that many groups are not mistaken for a shard that is down.
STEP_TIMEOUT_S = 3.0
# For more names than this, it can be cheaper to list the groups of the store first.
_LOOKUPS_MAX: Final = 50


class ExternalMemberships:
    """Reads and replaces the external groups of users. The methods raise MailraftError."""

    def __init__(self, client: AsyncClient, domains: Sequence[str]) -> None:
        self._client, self._domains = client, domains
        self._unknown: BudgetedTtlCache[tuple[str, str], None] = BudgetedTtlCache(
            "group_cache", _UNKNOWN_CACHED_MAX, UNKNOWN_TTL_S
        )

    async def read(self, user: Principal) -> dict[str, Account]:
        """Return the external groups that have the user as a member, by account id."""
        client, found = self._client, {}

        async def check(group_id: str) -> None:
            group = await _run_step(read_account(client, group_id))
            if (
                group
                and groups.is_external(group)
                and await _run_step(groups.is_member(client, user, group_id, group.incarnation))
            ):
                found[group_id] = group

        pointers = (await _run_step(read_records(client, user.account_id))).pointers
        checks = (partial(check, each) for each in pointers if names.is_group_account(each))
        await run_concurrently(checks, CONCURRENT_ACCOUNTS_MAX)
        return found

    async def replace(self, user: Principal, reported: Iterable[str]) -> None:
        """Make the user a member of exactly those external groups that have the reported names."""
        member = names.make_grantee(user.account_id, user.incarnation)
        current, reported = await self.read(user), set(reported)
        # These removals come first, because they do not depend on the shards of other groups.
        short_names = {_get_short_name(each) for each in reported}
        for group_id in list(current):
            if names.make_grantee(group_id).name.partition("@")[0] not in short_names:
                await _run_step(groups.leave_group(self._client, current.pop(group_id), member))
        wanted = await self._find_groups(user, reported, cached=True)
        if current.keys() - wanted.keys():  # Another gateway may know a group that is new here.
            wanted = await self._find_groups(user, reported, cached=False)
        for group_id in current.keys() - wanted.keys():
            await _run_step(groups.leave_group(self._client, current[group_id], member))
        for group_id in sorted(wanted.keys() - current.keys()):
            try:
                await _run_step(groups.join_group(self._client, wanted[group_id], member))
            except TooManyOwnersError, errors.LimitReachedError:
                log.warning(
                    "a user cannot join an external group, because one of them is at its limit"
                )

    async def _find_groups(
        self, user: Principal, reported: Iterable[str], *, cached: bool
    ) -> dict[str, Account]:
        domain, found = get_domain(user.account_id), {}

        async def find(name: str) -> None:
            named = Grantee(kind=common_pb2.GRANTEE_KIND_GROUP, name=name)
            lookup = find_grantee_account(self._client, named, user.account_id, self._domains)
            group = await _run_step(lookup)
            if group is not None and groups.is_external(group):
                found[group.account_id] = group
            else:
                self._unknown[name, domain] = None

        pending = [each for each in reported if not cached or (each, domain) not in self._unknown]
        if len(pending) > _LOOKUPS_MAX:
            pending = await self._exclude_unknown(pending, domain)
        await run_concurrently((partial(find, each) for each in pending), CONCURRENT_ACCOUNTS_MAX)
        return found

    async def _exclude_unknown(self, reported: list[str], domain: str) -> list[str]:
        """Return the names that may denote a group for a user of a domain, and cache the others."""
        domains = {"", domain, *self._domains[:1], *map(name_search.get_domain, reported)}
        try:
            stored = await self._list_short_names(domains, calls_max=len(reported))
        except errors.BadFieldError:  # A node has no index of groups, or refuses these domains.
            return reported
        if stored is None:
            return reported
        candidates = []
        for name in reported:
            if _get_short_name(name) in stored:
                candidates.append(name)
            else:
                self._unknown[name, domain] = None
        return candidates

    async def _list_short_names(self, domains: set[str], calls_max: int) -> set[str] | None:
        """Return the names of all groups in some domains, without the domain.

        The result is None if that takes too many calls, because each page asks every shard.
        """
        shards = (await _run_step(self._client.cluster_map())).shards
        read_page = partial(search.search_names, self._client, [search.GROUP], domains=domains)
        found: set[str] = set()
        after = ""
        for _ in range(calls_max // len(shards)):
            page = await _run_step(read_page(after=after, limit=limits.PAGE_SIZE_MAX))
            found.update(_get_short_name(names.make_grantee(each).name) for each in page.items)
            after = page.next_after
            if not after:
                return found
        return None


def _get_short_name(name: str) -> str:
    return fold(name).partition("@")[0]


async def _run_step[T](step: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            return await step
    except TimeoutError:
        raise errors.DeadlineExceededError("the shard of a group has not responded") from None
