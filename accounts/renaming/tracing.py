"""Finds the new name of an account that was renamed while an operation was using it."""

from __future__ import annotations

from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.shares.pointers import follow_renames
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1.account_pb2 import Account


async def read_deletion_time_ms(client: AsyncClient, name: str) -> int:
    """Return when an account with exactly this name was last deleted or renamed, or 0."""
    try:
        account = await client.get_account(name, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        return int(error.metadata.get("deleted_time_ms", 0))
    return account.predecessor_deleted_time_ms


async def find_renamed(client: AsyncClient, old: str, candidate: str = "") -> Account | None:
    """Return the account that has just given up the name `old`, or None if it was deleted.

    The search begins at `candidate`, or else at the alias that a rename leaves behind. An alias
    that an admin has pointed at a colleague does not count.
    """
    account = await follow_renames(client, candidate or old)
    if account is None or account.account_id == old:
        return None
    mark = CopyMark.read(account)
    if mark is not None and mark.old == old:
        return account if mark.is_complete else None
    deleted_ms = await read_deletion_time_ms(client, old)
    try:
        is_renamed = await is_former_name(client, account.account_id, old, deleted_ms)
    except errors.AccountNotFoundError:
        raise errors.OverloadedError(f"{old} keeps changing; try again in a moment") from None
    return account if is_renamed else None
