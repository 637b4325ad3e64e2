"""Raises a quota for one append, in a cluster that is too old to ignore it on request.

The quota is raised only by what the append needs, so a killed process leaves no account unlimited.
The same update saves the original quota in an attribute, from which the next run puts it back.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1 import account_pb2
from mailraft.wire import reserved_attributes

# The value holds the original limits of bytes and messages, followed by the raised ones.
ATTRIBUTE: Final = reserved_attributes.RAISED_QUOTA
_ATTEMPTS_MAX: Final = 10


@asynccontextmanager
async def raise_quota(
    client: AsyncClient, account_id: str, size_bytes: int, messages: int
) -> AsyncIterator[None]:
    """Raise the quota of an account while the context is active, so that new messages fit."""

    def raise_limits(account: account_pb2.Account) -> None:
        put_back_quota(account)
        quota, usage = account.quota, account.usage
        original = f"{quota.max_bytes} {quota.max_messages}"
        if quota.max_bytes:
            quota.max_bytes = max(quota.max_bytes, usage.bytes + size_bytes)
        if quota.max_messages:
            quota.max_messages = max(quota.max_messages, usage.messages + messages)
        account.attributes[ATTRIBUTE] = f"{original} {quota.max_bytes} {quota.max_messages}"

    try:
        await update_account_record(client, account_id, raise_limits)
        yield
    finally:
        await reset_quota(client, account_id)


async def reset_quota(client: AsyncClient, account_id: str) -> None:
    """Give an account the quota that it had before `raise_quota`."""
    await update_account_record(client, account_id, put_back_quota)


def put_back_quota(account: account_pb2.Account) -> None:
    """Undo `raise_quota` in an account record, but keep a limit that was changed since."""
    saved = account.attributes.pop(ATTRIBUTE, "").split()
    if len(saved) == 4 and all(each.isdecimal() for each in saved):
        max_bytes, max_messages, raised_bytes, raised_messages = map(int, saved)
        if account.quota.max_bytes == raised_bytes:
            account.quota.max_bytes = max_bytes
        if account.quota.max_messages == raised_messages:
            account.quota.max_messages = max_messages


async def update_account_record(
    client: AsyncClient, account_id: str, change: Callable[[account_pb2.Account], object]
) -> None:
    """Apply a change to the quota and attributes of an account, without undoing any other."""
    for attempts_left in reversed(range(_ATTEMPTS_MAX)):
        account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        change(account)
        try:
            await write_once(
                client.update_account,
                account_id,
                max_bytes=account.quota.max_bytes,
                max_messages=account.quota.max_messages,
                attributes=account.attributes,
                keep_reserved_attributes=False,
                etag=account.etag,
            )
        except errors.EtagMismatchError:
            if not attempts_left:
                raise
        else:
            return
