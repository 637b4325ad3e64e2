"""Keeps a change of rights effective while its grantee is renamed or another caller interferes.

A grant names one incarnation of an account, so it never passes to a later account with that name.
A rename replaces the grants that it finds, which can happen between a caller's read and its write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.renaming.tracing import find_renamed
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.errors import UnknownGranteeError
from mailraft.accounts.shares.grantees import filter_current
from mailraft.accounts.shares.pointers import write_pointer
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1.common_pb2 import Grantee
from mailraft.v1.rights_pb2 import Grant, RightsChange

_LENIENT_ATTEMPTS: Final = 8


class RightsPrecondition:
    """A check of an account's grants that must still hold when they are written.

    The write is conditional on the account's state, which every delivery changes. Unless the
    precondition is `strict`, a very busy account is finally written just after one more check.
    """

    def __init__(self, check: Callable[[], Awaitable[None]], *, strict: bool) -> None:
        self._check = check
        self._strict = strict
        self._checked: list[Grant] | None = None
        self._attempts = 0

    async def write(
        self, client: AsyncClient, owner_id: str, changes: Sequence[RightsChange]
    ) -> None:
        """Write one batch of changes, or raise the error of the check."""

        async def attempt() -> None:
            # The web process may not list messages, so the session provides the state.
            await client.get_account(owner_id, consistency=Consistency.LINEARIZABLE)
            state = client.session.state_of(owner_id)
            grants = await client.list_rights(owner_id, consistency=Consistency.LINEARIZABLE)
            if grants != self._checked:
                await self._check()
                self._checked = grants
            self._attempts += 1
            if not self._strict and self._attempts > _LENIENT_ATTEMPTS:
                state = ""
            await write_once(client.set_rights, owner_id, changes, if_in_state=state)

        await retry_on_conflict(owner_id, attempt, has_etag=True)


async def confirm_grants(
    client: AsyncClient, owner_id: str, incarnation: str, written: Sequence[RightsChange]
) -> None:
    """Pass new grants on to the grantees that were renamed during the write.

    Raises UnknownGranteeError if a grantee was deleted, because its grant has no effect.
    """
    owner = client.for_incarnation(owner_id, incarnation)
    grants = await filter_current(client, [each.grant for each in written])
    current = {names.get_grantee_key(each.grantee) for each in grants}
    missing = ""
    for change in written:
        former = change.grant.grantee
        if names.get_grantee_key(former) in current:
            continue
        account = await find_renamed(client, names.get_holder_id(former))
        if account is None:
            # The grant stays, because a rename that has dropped the old name may still renew it.
            missing = names.format_identifier(former)
            continue
        await write_pointer(client, names.to_grantee(account), owner_id, incarnation)
        repeated = _readdress(change, names.to_grantee(account))
        revocation = Grant(mailbox_id=change.grant.mailbox_id, grantee=former)
        await write_once(owner.set_rights, owner_id, [revocation, repeated])
        await confirm_grants(client, owner_id, incarnation, [repeated])
    if missing:
        raise UnknownGranteeError(f"{missing} has just been deleted or renamed")


async def find_missed_changes(
    client: AsyncClient, written: Sequence[RightsChange], appeared: Sequence[Grant]
) -> list[RightsChange]:
    """Return the changes to repeat, because a rename had just moved their grants to a new name."""
    addressed = {names.get_grantee_key(each.grant.grantee) for each in written}
    missed = []
    for grant in appeared:
        if not grant.grantee.incarnation or names.get_grantee_key(grant.grantee) in addressed:
            continue
        for change in written:
            if change.grant.mailbox_id != grant.mailbox_id:
                continue
            old = names.get_holder_id(change.grant.grantee)
            with suppress(errors.AccountNotAllowedError):
                is_gone = not await filter_current(client, [change.grant])
                if is_gone and await find_renamed(client, old, names.get_holder_id(grant.grantee)):
                    missed.append(_readdress(change, grant.grantee))
    return missed


def _readdress(change: RightsChange, grantee: Grantee) -> RightsChange:
    repeated = RightsChange(grant=change.grant, mode=change.mode)
    repeated.grant.grantee.CopyFrom(grantee)
    return repeated
