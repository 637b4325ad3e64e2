"""Explains how to restore an account whose name has changed since the restored time."""

from __future__ import annotations

import shlex
from contextlib import aclosing

from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.client import AsyncClient
from mailraft.cluster.errors import ClusterError
from mailraft.v1 import login_pb2
from mailraft.wire import errors


class NameIsAliasError(ClusterError):
    """An account cannot be recreated, because an alias has its name."""

    reason = "ACCOUNT_EXISTS"


async def check_not_alias(client: AsyncClient, account_id: str, name: str) -> None:
    """Raise NameIsAliasError if `name`, into which an account is to be restored, is an alias."""
    try:
        alias = await client.get_alias(name)
    except errors.AliasNotFoundError:
        return
    hint = "remove the alias, or restore into another account with --into"
    if await _is_left_by_rename(client, alias):
        hint = f"it was renamed; run {_format_command(account_id, alias.targets[0])}"
    raise NameIsAliasError(f"{name!r} is now an alias of {', '.join(alias.targets)}", hint)


async def find_new_name(client: AsyncClient, name: str) -> str:
    """Return the account to which a rename has left an alias with this name, or ""."""
    try:
        alias = await client.get_alias(name)
    except errors.AliasNotFoundError:
        return ""
    return alias.targets[0] if await _is_left_by_rename(client, alias) else ""


async def suggest_other_name(client: AsyncClient, account_id: str) -> str:
    """Return the hint for an account that did not exist at the restored time."""
    names = ("OLD", account_id)
    async with aclosing(client.list_aliases()) as aliases:
        async for each in aliases:
            if account_id in (each.name, *each.targets) and await _is_left_by_rename(client, each):
                names = (each.name, each.targets[0])
                break
    return f"to restore a time before a rename, run {_format_command(*names)}"


async def _is_left_by_rename(client: AsyncClient, alias: login_pb2.Alias) -> bool:
    # An alias that forwards to a colleague must not suggest giving that colleague the old mail.
    if len(alias.targets) != 1:
        return False
    try:
        return await is_former_name(client, alias.targets[0], alias.name, 0)
    except errors.AccountNotFoundError:
        return False


def _format_command(old: str, new: str) -> str:
    return f"`mailraft restore account {shlex.quote(old)} --into {shlex.quote(new)} --at TIME`"
