"""Writes and removes the pointers through which a grantee finds the accounts that share with it.

A pointer is written before its grant, so that a crash leaves at most a useless pointer. For the
same reason, a pointer without a grant is removed only when it is a day old. Nodes add the pointers
of the grants that other clients make (node/services/rights/pointers.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.renaming.intents import read_account, read_targets
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.errors import TooManyOwnersError
from mailraft.accounts.shares.names import format_identifier, get_holder_id, list_holder_ids
from mailraft.accounts.shares.records import (
    SharePointer,
    ShareRecords,
    ShareView,
    locate_pointer,
    locate_view,
    read_records,
)
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    errors,
)
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import account_pb2, common_pb2

OWNERS_MAX = 100  # A user's groups count as owners.
UNUSED_AGE_MIN_MS = 86_400_000
CONCURRENT_ACCOUNTS_MAX: Final = 16
_RENAMES_FOLLOWED_MAX: Final = 10


async def add_pointer(
    client: AsyncClient,
    grantee: common_pb2.Grantee,
    owner_id: str,
    incarnation: str,
    *,
    dry_run: bool = False,
) -> None:
    """Prepare a grant by writing or renewing the grantee's pointer. Raises TooManyOwnersError."""
    records = ShareRecords()
    with suppress(errors.AccountNotFoundError):
        records = await read_records(client, get_holder_id(grantee, owner_id))
    earlier = records.pointers.get(owner_id)
    if earlier is None and len(records.pointers) >= OWNERS_MAX:
        check = _is_unused if dry_run else remove_if_unused
        checks = (partial(check, client, each) for each in records.pointers.values())
        if (await run_concurrently(checks, CONCURRENT_ACCOUNTS_MAX)).count(False) >= OWNERS_MAX:
            raise TooManyOwnersError(
                f"{format_identifier(grantee)} has reached the limit of {OWNERS_MAX} shared "
                "accounts and groups"
            )
    if not dry_run:
        is_successor = earlier is not None and earlier.incarnation != incarnation
        changes = [DeleteDocument(locate_view(owner_id))] if is_successor else []
        await write_pointer(client, grantee, owner_id, incarnation, *changes)


async def write_pointer(
    client: AsyncClient,
    grantee: common_pb2.Grantee,
    owner_id: str,
    incarnation: str,
    *other_changes: DocumentChange,
) -> None:
    """Write a pointer regardless of the limit. Raises AccountNotFoundError without a grantee."""
    if grantee.incarnation:
        client = client.for_incarnation(get_holder_id(grantee, owner_id), grantee.incarnation)
    elif grantee.kind != common_pb2.GRANTEE_KIND_ANYONE:
        return  # A group without an incarnation is known only to the application that names it.
    pointer = PutDocument(locate_pointer(owner_id), incarnation.encode())
    for holder_id in list_holder_ids(grantee, owner_id):
        if not grantee.incarnation and await read_account(client, holder_id) is None:
            with suppress(errors.AccountExistsError):
                await write_once(client.create_account, holder_id)
        await write_once(client.write_documents, holder_id, [pointer, *other_changes])


async def remove_if_unused(client: AsyncClient, pointer: SharePointer) -> bool:
    """Remove an old pointer that leads to no grant, and return whether it was removed."""
    if not await _is_unused(client, pointer):
        return False
    changes = [
        DeleteDocument(locate_pointer(pointer.owner_id), if_etag=pointer.etag),
        DeleteDocument(locate_view(pointer.owner_id)),
    ]
    try:
        await write_once(client.write_documents, pointer.holder_id, changes)
    except errors.EtagMismatchError:  # A new grant has renewed it.
        return False
    return True


async def remove_unused_views(
    client: AsyncClient, holder_id: str, views: Mapping[str, ShareView]
) -> None:
    """Remove the old views among those to whose owners no pointer leads. Failures are ignored."""
    changes = [
        DeleteDocument(locate_view(owner_id), if_etag=view.etag)
        for owner_id, view in views.items()
        if 0 < view.modified_time_ms <= now_ms() - UNUSED_AGE_MIN_MS
    ]
    if changes:
        with suppress(errors.MailraftError):
            await client.write_documents(holder_id, changes[:OWNERS_MAX], deadline_s=1.0)


async def follow_renames(client: AsyncClient, name: str) -> account_pb2.Account | None:
    """Return the account with this name, or the one to which the alias of a rename leads."""
    for _ in range(_RENAMES_FOLLOWED_MAX):
        try:
            if account := await read_account(client, name):
                return account
        except errors.BadFieldError:  # The target of an alias may be too long for a name.
            break
        if len(targets := await read_targets(client, name)) != 1:
            break
        name = targets[0]
    return None


async def _is_unused(client: AsyncClient, pointer: SharePointer) -> bool:
    if now_ms() - pointer.modified_time_ms < UNUSED_AGE_MIN_MS:
        return False
    holder = await read_account(client, pointer.holder_id)
    owner = await follow_renames(client, pointer.owner_id)
    if any(each and CopyMark.read(each) for each in (holder, owner)):
        return False  # An unfinished rename needs the pointer to find the grants.
    if not owner or (owner.account_id, owner.incarnation) != (
        pointer.owner_id,
        pointer.incarnation,
    ):
        return True
    grants = await client.list_rights(pointer.owner_id, consistency=Consistency.LINEARIZABLE)
    return all(
        pointer.holder_id not in list_holder_ids(each.grantee, pointer.owner_id) for each in grants
    )
