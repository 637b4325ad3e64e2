"""Asks the login back ends for the groups of users, at a login and while a session lasts."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.shares.external_groups import ExternalMemberships
from mailraft.accounts.shares.grantees import is_valid_name
from mailraft.client import AsyncClient, errors
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.concurrency import run_concurrently
from mailraft.gateway.auth.authenticator import Authenticator, BackendUnavailableError
from mailraft.gateway.auth.calls import LOG_INTERVAL_S, BackendCalls
from mailraft.gateway.auth.identity import IdentityResolver
from mailraft.gateway.auth.recipients import BackendUser
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.v1.common_pb2 import Principal
from mailraft.wire.caches import BudgetedLruCache, BudgetedTtlCache
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN

log = logging.getLogger(__name__)

# A webmail server logs in for every page, so a login trusts an answer that is this recent.
FRESH_S = 60.0
SWEEP_INTERVAL_S = 240.0
RETRY_INTERVAL_S = 10.0
UPDATE_TIMEOUT_S = 20.0
_CONCURRENT_USERS_MAX: Final = 2  # The sweep leaves the other LDAP workers to the logins.
_DOMAINS_TRIED_MAX: Final = 10
_USERS_CACHED_MAX: Final = 100_000

_UserKey = tuple[str, str]  # This is an account id and an incarnation.


class GroupSynchronizer:
    """Keeps the stored members of external groups equal to what the back ends report."""

    def __init__(
        self,
        client: AsyncClient,
        backends: Sequence[Authenticator],
        domains: Sequence[str],
        create_identities: Callable[[], IdentityResolver],
        metrics: GatewayMetrics,
    ) -> None:
        self._calls = [BackendCalls(e, "groups", metrics) for e in backends if e.knows_groups]
        self._memberships, self._domains = ExternalMemberships(client, domains), domains
        self._create_identities = create_identities
        self._fresh: BudgetedTtlCache[_UserKey, None] = BudgetedTtlCache(
            "group_cache", _USERS_CACHED_MAX, FRESH_S
        )
        self._user_names: BudgetedLruCache[_UserKey, str] = BudgetedLruCache(
            "group_cache", _USERS_CACHED_MAX, entries_min=_USERS_CACHED_MAX
        )
        self._failed: BudgetedTtlCache[_UserKey, None] = BudgetedTtlCache(
            "group_cache", _USERS_CACHED_MAX, SWEEP_INTERVAL_S
        )
        self._failures = metrics.group_update_failures
        self._next_log_s = 0.0
        self._next_sweep_s = time.monotonic() + SWEEP_INTERVAL_S

    @property
    def is_enabled(self) -> bool:
        """Whether a back end reports groups, so that `refresh` may change the user's account."""
        return bool(self._calls)

    async def refresh(
        self, account_id: str, incarnation: str, user_name: str = "", backend: str = ""
    ) -> None:
        """Update a user's memberships. `backend` has just accepted the user as `user_name`.

        Raises MailraftError if the login must fail temporarily. After any other failure, the user
        keeps the stored memberships, and the update is soon repeated.
        """
        key = account_id, incarnation
        if not self._calls or key in self._fresh:
            return
        user = Principal(account_id=account_id, incarnation=incarnation)
        reported = []
        for calls in self._calls:
            try:
                reported += await self._list_groups(calls, key, user_name)
            except BackendUnavailableError as error:
                self._record_failure(key, str(error))
                # An outage must not lock out those who may have nothing to do with this back end.
                if calls.backend.name == backend or await self._memberships.read(user):
                    raise
                return
        try:
            async with asyncio.timeout(UPDATE_TIMEOUT_S):
                await self._memberships.replace(user, reported)
        except TimeoutError:
            # The store is slow but responds, and the next login continues where this one has ended.
            self._record_failure(key, f"the store needs more than {UPDATE_TIMEOUT_S:g} s")
            raise errors.UnavailableError("the groups of the user are not updated yet") from None
        except errors.MailraftError as error:
            # The shard of a group must not keep users from their own mail.
            self._record_failure(key, f"the store has failed with {error.name}")
        else:
            self._fresh[key] = None
            self._failed.pop(key, None)

    def declare_task(self, list_users: Callable[[], Iterable[_UserKey]]) -> BackgroundTask:
        """Declare the task that updates the memberships of the users who have a session."""
        return BackgroundTask(
            "external groups",
            partial(self._sweep, list_users),
            interval_s=min(RETRY_INTERVAL_S, SWEEP_INTERVAL_S) if self._calls else math.inf,
            on_failure=OnFailure.RETRY,
        )

    async def _sweep(self, list_users: Callable[[], Iterable[_UserKey]]) -> None:
        async def refresh(key: _UserKey) -> None:
            is_retry = key in self._failed
            with suppress(errors.MailraftError):
                await self.refresh(*key)
            if not is_retry:  # Otherwise an outage would turn every round into a full sweep.
                self._failed.pop(key, None)

        users = set(list_users())
        is_full_sweep = time.monotonic() >= self._next_sweep_s
        steps = (partial(refresh, e) for e in users if is_full_sweep or e in self._failed)
        await run_concurrently(steps, _CONCURRENT_USERS_MAX)
        if is_full_sweep:
            self._next_sweep_s = time.monotonic() + SWEEP_INTERVAL_S

    def _record_failure(self, key: _UserKey, reason: str) -> None:
        self._failed[key] = None
        self._failures.inc()
        if time.monotonic() >= self._next_log_s:
            self._next_log_s = time.monotonic() + LOG_INTERVAL_S
            log.warning("the groups of a user cannot be updated: %s", reason)

    async def _list_groups(self, calls: BackendCalls, key: _UserKey, user_name: str) -> list[str]:
        """Return the groups that one back end reports for the user to whom an account belongs."""
        name = key[0].removesuffix(f"@{SUBSTITUTE_DOMAIN}")
        addresses = [f"{name}@{e}" for e in self._domains[:_DOMAINS_TRIED_MAX] if "@" not in name]
        for each in filter(
            None, dict.fromkeys([self._user_names.get(key), user_name, name, *addresses])
        ):
            async with calls.acquire_slot(key[0]):
                found = await calls.run(
                    calls.backend.list_groups(each),
                    lambda result: "accepted" if result else "unknown_user",
                    calls.backend.groups_extra_s,
                )
            # A similar name may belong to another person, who has another account.
            if found and await self._find_account(BackendUser(found.name, calls.backend)) == key[0]:
                self._user_names[key] = found.name
                return list(filter(is_valid_name, found.groups))
        return []

    async def _find_account(self, user: BackendUser) -> str:
        try:
            return await self._create_identities().find_account(user)
        except UnusableNameError:
            return ""
