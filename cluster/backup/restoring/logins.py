"""Restores logins. Existing passwords are newer, and are kept."""

from __future__ import annotations

from contextlib import suppress

from mailraft.client import AsyncClient, Consistency, ObjectType
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.node.mailstore.queries import logins, queries
from mailraft.v1 import account_pb2
from mailraft.wire import errors, feature_levels, tokens

_CREATION_MODSEQ = 1


def has_saved_passwords(shard: ShardState, account_id: str) -> bool:
    return bool(logins.list_passwords(shard.view, account_id))


async def restore_logins(
    client: AsyncClient,
    shard: ShardState,
    account_id: str,
    *,
    resume: bool = False,
    is_repeated: bool = False,
) -> list[str]:
    """Restore an account's disabled flag, last login and passwords, and return notes for the user.

    A restore never enables an account, and keeps the passwords of an account that has any. With
    `resume`, those were written by an interrupted restore, and the others are added. With
    `is_repeated`, an earlier restore has written the passwords. None is written if it may have
    been revoked in this cluster.
    """
    is_disabled = queries.get_account(shard.view, account_id).disabled
    saved = dict(logins.list_passwords(shard.view, account_id))
    existing = {each.name for each in await client.list_passwords(account_id)} if saved else set()
    missing = sorted(saved.keys() - existing) if resume or not existing else []
    # This precedes the disabling, which changes the account as a revocation does.
    may_be_revoked = bool(missing) and (
        is_repeated or await _may_have_revoked(client, account_id, resume=resume)
    )
    if is_disabled and not (await _get_account(client, account_id)).disabled:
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
    if may_be_revoked:
        note = (
            f"{len(missing)} passwords in the backup were not restored, because they may have been "
            "revoked"
        )
        return [note]
    for name in missing:
        await client.set_password(account_id, saved[name].hash, name=name)
    return []


async def _may_have_revoked(client: AsyncClient, account_id: str, *, resume: bool) -> bool:
    """Return whether the change log of an account has an update that may be a revocation.

    Adding a password or receiving mail is no such update. A resumed restore examines the whole
    life of the account, and another one the time since its settings were last changed.
    """
    account = await _get_account(client, account_id)
    modseq = tokens.decode_etag(account.etag).modseq
    if resume:
        if (await client.cluster_map()).feature_level < feature_levels.SESSIONS:
            return True  # Such a cluster does not record revocations.
        # The interrupted restore has updated the account at most once, to disable it.
        if modseq > _CREATION_MODSEQ + account.disabled:
            return True
    epoch, index = tokens.decode_incarnation(account.incarnation)
    state = tokens.encode_state(tokens.StateToken(epoch, index, modseq))
    while True:
        try:
            page = await client.list_changes(
                account_id, state, types=[ObjectType.ACCOUNT], consistency=Consistency.LINEARIZABLE
            )
        except errors.StateTooOldError:
            return True
        if page.changes or not page.more:
            return bool(page.changes)
        state = page.new_state


async def _get_account(client: AsyncClient, account_id: str) -> account_pb2.Account:
    return await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
