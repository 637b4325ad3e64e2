"""Finds a user's groups and received shares, and stores the subscriptions to those shares."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Final

from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.groups import is_member
from mailraft.accounts.shares.pointers import (
    CONCURRENT_ACCOUNTS_MAX,
    remove_if_unused,
    remove_unused_views,
)
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.records import (
    SharePointer,
    ShareRecords,
    ShareView,
    has_records,
    locate_view,
    read_records,
)
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Principal
from mailraft.wire import tokens
from mailraft.wire.caches import BudgetedTtlCache
from mailraft.wire.share_pointers import LISTED_OWNERS_MAX

# For this long, a listing may miss the first share that a domain gives to `anyone`.
NO_PUBLIC_SHARES_TTL_S = 5.0
# A listing waits this long for the shard of a group, and then uses the owners that it last knew.
GROUP_DEADLINE_S = 2.0
# Users without shares also read the pointers of `anyone`, so they must not wait for an outage
# again and again. After one full wait, listings use a short deadline for some time.
OUTAGE_DEADLINE_S: Final = 0.1
OUTAGE_TTL_S: Final = 60.0
# This limits the names and the unsubscribed names of a view, which every listing reads.
NAMES_MAX_BYTES: Final = 64 * 1024
_DOMAINS_CACHED_MAX: Final = 10_000
_ATTEMPTS_MAX: Final = 10
_TEMPORARY_ERRORS: Final = (errors.UnavailableError, errors.TimedOutError, errors.OverloadedError)


@dataclass(slots=True)
class SharedAccount:
    """An account that may share mailboxes with a user. Only its node knows whether it does."""

    owner_id: str
    incarnation: str
    view: ShareView = field(default_factory=ShareView)
    pointers: list[SharePointer] = field(default_factory=list)

    @property
    def names(self) -> Sequence[str]:
        """The paths of the mailboxes that the user has last seen."""
        return self.view.names if self.view.incarnation == self.incarnation else ()

    def is_subscribed(self, path: str) -> bool:
        """Return whether the user is subscribed to a mailbox, which is the default."""
        return path not in self.view.unsubscribed


class ShareFinder:
    """The state that the sessions of one process have in common when they look for shares."""

    def __init__(
        self, client: AsyncClient, policy: SharingPolicy | DomainCache | None = None
    ) -> None:
        self.client = client
        self._policy = policy or SharingPolicy()
        # The value is whether the domain has no pointers, as opposed to an unavailable shard.
        self._skipped: BudgetedTtlCache[str, bool] = BudgetedTtlCache(
            "share_cache", _DOMAINS_CACHED_MAX, NO_PUBLIC_SHARES_TTL_S
        )
        self._outages: BudgetedTtlCache[str, bool] = BudgetedTtlCache(
            "share_cache", _DOMAINS_CACHED_MAX, OUTAGE_TTL_S
        )

    @property
    def policy(self) -> SharingPolicy:
        """The rule for new grants, which can change while the process runs."""
        if isinstance(self._policy, DomainCache):
            return SharingPolicy.from_table(self._policy.table)
        return self._policy

    def for_user(
        self, account_id: str, incarnation: str, known: Account | None = None
    ) -> UserShares:
        """Return the shares of one user, without reading them yet.

        A caller that needs them for only one request may pass the account that it has just read.
        """
        return UserShares(self, Principal(account_id=account_id, incarnation=incarnation), known)

    def open_access_list(
        self, owner_id: str, incarnation: str, actor: Principal | None = None
    ) -> AccessList:
        """Return the access list of an owner. Its changes are visible in this process at once."""

        def forget() -> None:
            for holder_id in names.list_anyone_accounts(owner_id):
                self._skipped.pop(holder_id, None)

        return AccessList(self.client, owner_id, incarnation, self.policy, actor, on_grant=forget)

    async def list_public_pointers(
        self, user_id: str, *, cached: bool
    ) -> list[SharePointer] | None:
        """Return the pointers of `anyone` in a user's domain, or None if they are unavailable."""
        pointers = []
        for holder_id in names.list_anyone_accounts(user_id):
            found = await self._read_public_pointers(holder_id, cached=cached)
            if found is None:
                return None
            pointers += found
        return pointers

    async def _read_public_pointers(
        self, holder_id: str, *, cached: bool
    ) -> list[SharePointer] | None:
        is_empty = self._skipped.get(holder_id)
        if cached and is_empty is not None:
            return [] if is_empty else None
        deadline_s = (
            OUTAGE_DEADLINE_S if cached and holder_id in self._outages else GROUP_DEADLINE_S
        )
        try:
            records = await read_records(self.client, holder_id, deadline_s=deadline_s)
        except errors.AccountNotFoundError, errors.AccountNotAllowedError, errors.BadFieldError:
            self._skipped[holder_id] = True
            self._outages.pop(holder_id, None)
            return []
        except _TEMPORARY_ERRORS:
            self._skipped[holder_id] = False
            # The entry is not renewed, so a shard that is merely slow gets the full time again.
            self._outages.setdefault(holder_id, True)
            return None
        self._outages.pop(holder_id, None)
        self._skipped.pop(holder_id, None)
        return list(records.pointers.values())


class UserShares:
    """The groups and the received shares of one user. The methods raise MailraftError."""

    def __init__(self, finder: ShareFinder, user: Principal, known: Account | None = None) -> None:
        self._may_have_records = known is None or has_records(known)
        self._finder, self._client, self._user = finder, finder.client, user
        self._groups: list[SharePointer] | None = None

    @property
    def groups(self) -> Sequence[SharePointer]:
        """The pointers to the user's groups at the time of the last listing."""
        return self._groups or ()

    @property
    def domain_table(self) -> DomainTable:
        """The domains that the process knows at present."""
        return self._finder.policy.get_table()

    @property
    def _own_client(self) -> AsyncClient:
        return self._client.for_incarnation(self._user.account_id, self._user.incarnation)

    async def get_principal(self) -> Principal:
        """Return the user with those groups of the last listing that the user is still in.

        An unavailable group is an error, because its mailboxes would otherwise appear deleted.
        """
        if self._groups is None:
            await self._read_own_records()
        principal = Principal(account_id=self._user.account_id, incarnation=self._user.incarnation)

        async def verify(group: SharePointer) -> None:
            if await is_member(self._client, self._user, group.owner_id, group.incarnation):
                principal.groups.append(names.make_grantee(group.owner_id, group.incarnation))

        if groups := self._groups:
            checks = (partial(verify, each) for each in groups)
            await run_concurrently(checks, min(len(groups), CONCURRENT_ACCOUNTS_MAX))
            principal.groups.sort(key=lambda each: each.name)
        return principal

    async def list_owners(self, *, exact: bool = False) -> list[SharedAccount]:
        """Return the accounts that may share with the user, sorted by id.

        With `exact`, no cache is used, and an unavailable group is an error.
        """
        owners, is_complete = await self._collect_owners(cached=not exact)
        if exact and not is_complete:
            raise errors.UnavailableError("the shares of a group cannot be read at present")
        listed = list(owners.values())[: None if exact else LISTED_OWNERS_MAX]
        return sorted(listed, key=lambda each: each.owner_id)

    async def find_owner(self, owner_id: str) -> SharedAccount | None:
        """Return one account that may share with the user, or None."""
        owners, is_complete = await self._collect_owners(cached=True)
        if owner_id not in owners:
            owners, is_complete = await self._collect_owners(cached=False)
        if owner_id not in owners and not is_complete:
            raise errors.UnavailableError("the shares of a group cannot be read at present")
        return owners.get(owner_id)

    async def set_subscribed(self, shared: SharedAccount, path: str, subscribed: bool) -> None:
        """Subscribe the user to one of an owner's mailboxes, or unsubscribe the user."""
        name = locate_view(shared.owner_id)
        for _ in range(_ATTEMPTS_MAX):
            found = await self._own_client.get_documents(
                self._user.account_id, [name], consistency=Consistency.LINEARIZABLE
            )
            shared.view = ShareView.parse(found[name]) if found else ShareView()
            if shared.is_subscribed(path) == subscribed:
                return
            paths = shared.view.unsubscribed ^ {path}
            if not subscribed and len(_truncate(paths)) < len(paths):
                raise errors.LimitReachedError("too many mailboxes of one owner are unsubscribed")
            with suppress(errors.EtagMismatchError):
                await self._save_view(shared, replace(shared.view, unsubscribed=paths))
                return
        raise errors.OverloadedError("the subscriptions keep changing")

    async def remember_names(self, shared: SharedAccount, paths: Iterable[str]) -> None:
        """Record the paths that the user can see, for a time when the owner's shard is down.

        If there are none, the unused pointers to the owner are removed. Failures are ignored.
        """
        visible = _truncate(paths)
        with suppress(errors.MailraftError, TimeoutError):
            async with asyncio.timeout(GROUP_DEADLINE_S):
                if visible != list(shared.names):
                    view = replace(shared.view, incarnation=shared.incarnation, names=visible)
                    await self._save_view(shared, view)
                for each in () if visible else shared.pointers:
                    await remove_if_unused(self._client, each)

    async def _save_view(self, shared: SharedAccount, view: ShareView) -> None:
        changes = [view.build_change(shared.owner_id)]
        etag = await write_once(self._own_client.write_documents, self._user.account_id, changes)
        shared.view = replace(view, etag=etag)

    async def _read_own_records(self) -> tuple[list[SharePointer], dict[str, ShareView]]:
        """Return the pointers to owners and the views, and remember the pointers to groups."""
        records = ShareRecords()
        if self._may_have_records:
            records = await read_records(self._own_client, self._user.account_id)
        pointers = records.pointers.values()
        self._groups = [each for each in pointers if names.is_group_account(each.owner_id)]
        return [each for each in pointers if each not in self._groups], records.views

    async def _collect_owners(self, *, cached: bool) -> tuple[dict[str, SharedAccount], bool]:
        """Return the owners by id, and whether all pointers could be read."""
        direct, views = await self._read_own_records()
        public = partial(self._finder.list_public_pointers, self._user.account_id, cached=cached)
        if self._groups:
            reads = [public, *(partial(self._list_group_pointers, each) for each in self._groups)]
            lists = [direct, *await run_concurrently(reads, len(reads))]
        else:
            lists = [direct, await public()]
        by_owner: dict[str, list[SharePointer]] = {}
        for pointer in (each for pointers in lists for each in pointers or ()):
            by_owner.setdefault(pointer.owner_id, []).append(pointer)
        owners = {}
        for owner_id, pointers in by_owner.items():
            # The older pointers may lead to a deleted account with the same id.
            newest = max(pointers, key=lambda each: tokens.decode_incarnation(each.incarnation))
            view = views.get(owner_id) or ShareView()
            owners[owner_id] = SharedAccount(owner_id, newest.incarnation, view, pointers)
        for owner_id, view in views.items() if None in lists else ():
            if view.names:
                owners.setdefault(owner_id, SharedAccount(owner_id, view.incarnation, view))
        owners.pop(self._user.account_id, None)
        if None not in lists and (unused := {k: v for k, v in views.items() if k not in owners}):
            await remove_unused_views(self._own_client, self._user.account_id, unused)
        return owners, None not in lists

    async def _list_group_pointers(self, group: SharePointer) -> list[SharePointer] | None:
        try:
            async with asyncio.timeout(GROUP_DEADLINE_S):
                if await is_member(self._client, self._user, group.owner_id, group.incarnation):
                    records = await read_records(self._client, group.owner_id)
                    return list(records.pointers.values())
                await remove_if_unused(self._client, group)
        except (TimeoutError, *_TEMPORARY_ERRORS):
            return None
        except errors.AccountNotFoundError:
            pass  # The group has just been deleted.
        return []


def _truncate(paths: Iterable[str]) -> list[str]:
    ordered = sorted(paths)
    ends = accumulate(len(each.encode()) for each in ordered)
    return [each for each, end in zip(ordered, ends, strict=True) if end <= NAMES_MAX_BYTES]
