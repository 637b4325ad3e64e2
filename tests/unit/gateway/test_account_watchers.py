"""Tests of the notifications that a gateway's connections get about their accounts."""

from __future__ import annotations

from contextlib import ExitStack

from imap_gateway import run_single_node
from mailraft.client import AsyncClient
from mailraft.gateway.common.watching import AccountWatchRegistry
from three_nodes import wait_until


class LeavingWatcher(ExitStack):
    """A watcher that ends its watch as soon as it learns of the deletion."""

    is_notified = False

    def account_changed(self, event) -> None:
        """Ignore the event."""

    def account_deleted(self) -> None:
        self.is_notified = True
        self.close()


async def test_every_watcher_learns_of_a_deletion(tmp_path):
    """One check of the account notifies all watchers, although each leaves during it."""
    async with run_single_node(tmp_path) as node, AsyncClient(node, insecure=True) as mail:
        incarnation = (await mail.create_account("alice")).incarnation
        await mail.delete_account("alice", force=True)
        registry = AccountWatchRegistry(mail)
        watchers = [LeavingWatcher() for _ in range(3)]
        for each in watchers:
            each.enter_context(registry.watch("alice", incarnation, each))
        try:
            await wait_until(lambda: any(each.is_notified for each in watchers))
            assert all(each.is_notified for each in watchers)
        finally:
            await registry.close()
