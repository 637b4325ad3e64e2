"""Writes an alias, or an account's forwarding addresses, only if they are as they were read.

Nodes check the precondition of an alias from feature level 6. Until an upgrade is finalized, this
module checks it under a lock, which excludes only the writers that run this release.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress

from mailraft.accounts.addresses.directory import (
    FORWARD_TIME_ATTRIBUTE,
    DirectoryEntry,
    with_forwarding,
)
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.locks import hold_locks
from mailraft.accounts.renaming.intents import read_account
from mailraft.client import AsyncClient
from mailraft.wire import errors, feature_levels
from mailraft.wire.alias_etags import compute_alias_etag


async def read_alias(client: AsyncClient, name: str) -> DirectoryEntry:
    """Return the alias with exactly this name. It has no targets if it does not exist."""
    try:
        return DirectoryEntry.from_alias(await client.get_alias(name))
    except errors.AliasNotFoundError:
        return DirectoryEntry(name, is_account=False)


async def read_again(client: AsyncClient, holder: DirectoryEntry) -> DirectoryEntry:
    """Return the current state of an alias or an account. It has no targets if it is deleted."""
    if not holder.is_account:
        return await read_alias(client, holder.name)
    account = await read_account(client, holder.name)
    return DirectoryEntry.from_account(account) if account else holder._replace(targets=())


async def can_keep_time(client: AsyncClient, holder: DirectoryEntry) -> bool:
    """Return whether `replace_targets` supports `keep_time` for an alias or an account."""
    return holder.is_account or await _read_level(client) >= feature_levels.ALIAS_ETAGS


async def replace_targets(
    client: AsyncClient, before: DirectoryEntry, targets: Sequence[str], *, keep_time: bool = False
) -> None:
    """Replace the targets that were read as `before`, or raise EtagMismatchError.

    An alias is created if `before` has no targets, and is deleted if `targets` is empty.
    """
    try:
        if before.is_account:
            await _replace_forwarding(client, before, targets, keep_time)
        else:
            await _replace_alias(client, before, targets, keep_time)
    except errors.AliasNotFoundError, errors.AccountNotFoundError:
        raise _build_mismatch_error(before) from None
    except errors.AccountExistsError:
        if before.targets:  # An account has replaced the alias.
            raise _build_mismatch_error(before) from None
        raise


async def create_if_unused(client: AsyncClient, name: str, targets: Sequence[str]) -> None:
    """Create an alias, unless an alias or an account has its name."""
    with suppress(errors.EtagMismatchError, errors.AccountExistsError):
        await replace_targets(client, DirectoryEntry(name, is_account=False), targets)


async def _replace_alias(
    client: AsyncClient, before: DirectoryEntry, targets: Sequence[str], keep_time: bool
) -> None:
    level = await _read_level(client)
    etag = compute_alias_etag(before.targets, before.targets_set_ms)
    if level < feature_levels.ALIAS_ETAGS:
        await _replace_under_lock(client, before, targets, level)
    elif not targets:
        await client.delete_alias(before.name, etag=etag)
    elif before.targets:
        await client.set_alias(before.name, targets, etag=etag, keep_created_time=keep_time)
    else:
        await client.set_alias(before.name, targets, if_absent=True)


async def _replace_under_lock(
    client: AsyncClient, before: DirectoryEntry, targets: Sequence[str], level: int
) -> None:
    async with AsyncExitStack() as stack:
        # Earlier releases would list the account that holds the locks as a user.
        if level >= feature_levels.WEB_SESSIONS:
            # An operator's lock is skipped in an outage, which must not prevent the change.
            lock = hold_locks(AdminContext.for_operator(client), f"alias {before.name}")
            await stack.enter_async_context(lock)
        _check_unchanged(before, await read_alias(client, before.name))
        if targets:
            await client.set_alias(before.name, targets)
        else:
            await client.delete_alias(before.name)


async def _replace_forwarding(
    client: AsyncClient, before: DirectoryEntry, targets: Sequence[str], keep_time: bool
) -> None:
    account = await read_account(client, before.name)
    if account is None:
        raise _build_mismatch_error(before)
    _check_unchanged(before, DirectoryEntry.from_account(account))
    attributes = with_forwarding(account, targets)
    if targets and keep_time and before.targets_set_ms:
        attributes[FORWARD_TIME_ATTRIBUTE] = str(before.targets_set_ms)
    await client.update_account(
        before.name, attributes=attributes, keep_reserved_attributes=False, etag=account.etag
    )


async def _read_level(client: AsyncClient) -> int:
    return (await client.capabilities()).feature_level


def _check_unchanged(before: DirectoryEntry, current: DirectoryEntry) -> None:
    if current.targets != before.targets or current.targets_set_ms != before.targets_set_ms:
        raise _build_mismatch_error(before)


def _build_mismatch_error(holder: DirectoryEntry) -> errors.EtagMismatchError:
    return errors.EtagMismatchError(f"{holder.name} has changed since it was read")
