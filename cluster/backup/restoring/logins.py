"""Restores logins. Existing passwords are newer, and are kept."""

from __future__ import annotations

from contextlib import suppress

from mailraft.client import AsyncClient
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.node.mailstore.queries import logins, queries
from mailraft.wire import errors, feature_levels


def has_saved_passwords(shard: RestoredShard, account_id: str) -> bool:
    return bool(logins.list_passwords(shard.view, account_id))


async def restore_logins(
    client: AsyncClient,
    shard: RestoredShard,
    account_id: str,
    *,
    resume: bool = False,
    is_repeated: bool = False,
) -> list[str]:
    """Restore an account's disabled flag, last login and passwords, and return notes for the user.

    A restore never enables an account, and keeps the passwords of an account that has any. With
    `resume`, those were written by an interrupted restore, and the others are added. With
    `is_repeated`, an earlier restore has written the passwords, so none is written again.
    """
    if queries.get_account(shard.view, account_id).disabled:
        try:
            await client.disable_account(account_id)
        except errors.FeatureNotEnabledError:
            note = (
                "the passwords were not restored, because the account was disabled and disabling "
                f"needs feature level {feature_levels.SESSIONS}"
            )
            return [note]
    if last_login_ms := logins.get_last_login_ms(shard.view, account_id):
        with suppress(errors.FeatureNotEnabledError):  # Such a cluster records no logins at all.
            await client.record_login(account_id, last_login_ms)
    saved = logins.list_passwords(shard.view, account_id)
    if saved and (resume or not await client.list_passwords(account_id)):
        if is_repeated:
            note = (
                "the account has no password, and those in the backup were not restored again, "
                "because they may have been revoked"
            )
            return [note]
        existing = {each.name for each in await client.list_passwords(account_id)} if resume else ()
        for name, record in saved:
            if name not in existing:
                await client.set_password(account_id, record.hash, name=name)
    return []
