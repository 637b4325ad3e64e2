"""Transfers the rights that a renamed account has given and received.

The given rights are copied while the old account is frozen, but no pointer leads to the copy before
the commit point. All other steps follow that point, and can be repeated. An owner and its grantee
may be renamed at the same time, so each of them follows the alias that the other leaves behind.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.copy.target import read_state
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names, records
from mailraft.accounts.shares.grants import build_revocation, split_changes
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX, follow_renames, write_pointer
from mailraft.client import AsyncClient, Consistency, DeleteDocument, DocumentChange, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import common_pb2, rights_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Grantee
from mailraft.v1.rights_pb2 import Grant, RightsChange
from mailraft.wire import limits
from mailraft.wire.addresses import have_same_domain

_ATTEMPTS_MAX: Final = 100
_BACKOFF_STEP_S: Final = 0.02
# This outlasts the freeze that a killed rename leaves behind.
FROZEN_WAIT_MAX_S = 60.0
FROZEN_POLL_S = 0.5


async def copy_grants(
    client: AsyncClient,
    source: Account,
    copy: Account,
    mailbox_ids: Mapping[str, str],
    copy_state: str,
    *,
    moves_anyone: bool,
) -> list[str]:
    """Give the copy the grants of `source`, and return notes for the operator.

    Like `copy_settings`, this raises StateMismatchError, and a repeated call continues.
    """
    old, new = source.account_id, copy.account_id
    keeps_anyone = moves_anyone or have_same_domain(old, new)
    ids, wanted, notes = {"": "", **mailbox_ids}, {}, []
    for each in await _list_grants(client, source):
        if each.grantee.kind == common_pb2.GRANTEE_KIND_ANYONE and not keeps_anyone:
            notes = ["the rights of anyone were removed, because the new name has another domain"]
        # An unknown mailbox is newer than the last catch-up, so this attempt will not commit.
        elif each.mailbox_id in ids and names.get_holder_id(each.grantee) != new:
            each.mailbox_id = ids[each.mailbox_id]
            wanted[_get_key(each)] = each
    present = {_get_key(each): each for each in await _list_grants(client, copy)}
    changes = [build_revocation(each) for key, each in present.items() if key not in wanted]
    changes += [each for key, each in wanted.items() if present.get(key) != each]
    for batch in split_changes(changes):
        await client.set_rights(new, batch, if_in_state=copy_state)
    return notes


async def transfer_rights(client: AsyncClient, account: Account, mark: CopyMark) -> None:
    """Point the grantees at a copy that has taken over, and renew the rights that it received."""
    grants = await _list_grants(client, account)
    listed = [each for each in grants if not each.unlisted]
    grantees = {names.get_grantee_key(each.grantee): each.grantee for each in listed}
    steps = [partial(_redirect_grantee, client, each, account, mark) for each in grantees.values()]
    if records.PREFIX.removesuffix("/") in account.document_collections:
        former = names.make_grantee(mark.old, mark.incarnation)
        steps += [
            partial(_renew_grants, client, owner_id, former, names.to_grantee(account))
            for owner_id in (await records.read_records(client, account.account_id)).pointers
        ]
    if steps:
        retried_steps = [partial(_retry_while_frozen, each) for each in steps]
        await run_concurrently(retried_steps, CONCURRENT_ACCOUNTS_MAX)


async def _retry_while_frozen(step: Callable[[], Awaitable[None]]) -> None:
    """Repeat a step that writes to another account, which its own rename may have frozen.

    Two renames cannot wait for each other, because a rename holds no freeze after its commit point.
    """
    deadline_s = time.monotonic() + FROZEN_WAIT_MAX_S
    while True:
        try:
            return await step()
        except errors.OverloadedError:
            if time.monotonic() >= deadline_s:
                raise
        await asyncio.sleep(FROZEN_POLL_S)


async def _redirect_grantee(
    client: AsyncClient, grantee: Grantee, owner: Account, mark: CopyMark
) -> None:
    try:
        await _move_pointer(client, grantee, mark.old, owner)
    except errors.AccountNotFoundError:
        # The grantee's own rename may be interrupted, and the owner's alias may not outlast it.
        successor = await follow_renames(client, names.get_holder_id(grantee))
        its_mark = CopyMark.read(successor) if successor else None
        if successor and its_mark == (names.get_holder_id(grantee), grantee.incarnation, True):
            await _move_pointer(client, names.to_grantee(successor), mark.old, owner)
            await _renew_grants(client, owner.account_id, grantee, names.to_grantee(successor))


async def _renew_grants(
    client: AsyncClient, owner_id: str, former: Grantee, current: Grantee
) -> None:
    """Replace the grants to a renamed grantee in one owner, without undoing a revocation."""
    for attempt in range(_ATTEMPTS_MAX):
        # In a domain rename, all members of a group compete for the state of its account.
        await asyncio.sleep(random.uniform(0, attempt * _BACKOFF_STEP_S))
        owner = await follow_renames(client, owner_id)
        if owner is None or names.to_grantee(owner) == current:
            return
        with suppress(errors.StateMismatchError, errors.AccountNotFoundError):
            state = await read_state(client, owner.account_id)
            listed = await client.list_rights(
                owner.account_id, grantee=former, consistency=Consistency.LINEARIZABLE
            )
            if not (grants := [each for each in listed if each.grantee == former]):
                return
            if owner.account_id != owner_id:
                await _move_pointer(client, current, owner_id, owner)
            changes: list[Grant | RightsChange] = []
            for each in grants[: limits.RIGHTS_CHANGES_MAX // 2]:
                changes.append(build_revocation(each))
                each.grantee.CopyFrom(current)
                changes.append(RightsChange(grant=each, mode=rights_pb2.RIGHTS_MODE_ADD))
            await write_once(client.set_rights, owner.account_id, changes, if_in_state=state)
    raise errors.OverloadedError(f"{owner_id} keeps changing, so its grants cannot be renewed")


async def _move_pointer(client: AsyncClient, grantee: Grantee, old: str, owner: Account) -> None:
    """Replace a grantee's pointer to a renamed owner, and keep the grantee's subscriptions."""
    changes: list[DocumentChange] = []
    with suppress(errors.AccountNotFoundError):
        stored = await records.read_records(client, names.get_holder_id(grantee, owner.account_id))
        pointer, successor = stored.pointers.get(old), await follow_renames(client, old)
        # The old name may already belong to a new account, which shares with the same grantee.
        if pointer and not (successor and successor.account_id == old):
            changes.append(DeleteDocument(records.locate_pointer(old)))
            if view := stored.views.get(old):
                moved = replace(view.build_change(owner.account_id), if_etag=None)
                changes += [moved, DeleteDocument(records.locate_view(old))]
    await write_pointer(client, grantee, owner.account_id, owner.incarnation, *changes)


async def _list_grants(client: AsyncClient, account: Account) -> list[Grant]:
    if not account.grants:
        return []
    return await client.list_rights(account.account_id, consistency=Consistency.LINEARIZABLE)


def _get_key(grant: Grant) -> tuple[str, int, str]:
    return grant.mailbox_id, grant.grantee.kind, grant.grantee.name
