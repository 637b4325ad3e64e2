"""Restores passwords and aliases. Existing ones are newer than the backup and are kept."""

from __future__ import annotations

from contextlib import suppress

from mailraft.client import AsyncClient
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.node.mailstore.queries import logins
from mailraft.wire import errors


async def restore_passwords(client: AsyncClient, shard: RestoredShard, account_id: str) -> None:
    """Restore an account's passwords from the shard, unless the account already has any."""
    saved = logins.list_passwords(shard.view, account_id)
    if saved and not await client.list_passwords(account_id):
        for name, record in saved:
            await client.set_password(account_id, record.hash, name=name)


async def restore_aliases(client: AsyncClient, shard: RestoredShard) -> None:
    """Restore all aliases of a shard, except those whose name is already in use."""
    for _, name, record in logins.scan_aliases(shard.view, b""):
        try:
            await client.get_alias(name)
        except errors.AliasNotFoundError:
            with suppress(errors.AccountExistsError):
                await client.set_alias(name, record.targets)
