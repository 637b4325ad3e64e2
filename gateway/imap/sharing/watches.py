"""Wakes connections when the accounts of other owners, or the shares of their users, change."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import ExitStack

from mailraft.client import AsyncClient, ObjectType
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.v1 import change_pb2

AccountKey = tuple[str, str]
"""The id and the incarnation of an account."""


class WatchPool:
    """Watches any number of accounts for some types of change, with as few streams as possible."""

    def __init__(self, client: AsyncClient, *types: ObjectType) -> None:
        self._client, self._types = client, types
        self._registries: list[AccountWatchRegistry] = []

    def choose_registry(self, account: str) -> AccountWatchRegistry:
        """Return the registry that watches an account, or one that has capacity for it."""
        watching = [each for each in self._registries if each.get_incarnations(account)]
        if candidates := watching or [each for each in self._registries if not each.is_full]:
            return candidates[0]
        self._registries.append(AccountWatchRegistry(self._client, self._types))
        return self._registries[-1]

    async def close(self) -> None:
        """Stop all watch streams."""
        for registry in self._registries:
            await registry.close()


class _Subscription(ExitStack):
    def __init__(self, changed: asyncio.Event) -> None:
        super().__init__()
        self.has_changed = False
        self._changed = changed

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        self._wake()

    def account_deleted(self) -> None:
        self._wake()

    def _wake(self) -> None:
        self.has_changed = True
        self._changed.set()


class WatchedAccounts:
    """A changing set of accounts, each of which sets the event `changed` when it changes.

    A watch has no principal, and only wakes its connection, which then reads with its own rights.
    """

    def __init__(self, pool: WatchPool, changed: asyncio.Event) -> None:
        self._pool, self._changed = pool, changed
        self._subscriptions: dict[AccountKey, _Subscription] = {}

    def replace(self, keys: Collection[AccountKey]) -> None:
        """Watch exactly these accounts from now on."""
        for key in self._subscriptions.keys() - keys:
            self._subscriptions.pop(key).close()
        for key in keys - self._subscriptions.keys():
            subscription = self._subscriptions[key] = _Subscription(self._changed)
            subscription.enter_context(self._pool.choose_registry(key[0]).watch(*key, subscription))

    def take_change(self, key: AccountKey) -> bool:
        """Return whether a watched account may have changed since the previous call for it."""
        subscription = self._subscriptions[key]
        has_changed = subscription.has_changed
        subscription.has_changed = False
        return has_changed
