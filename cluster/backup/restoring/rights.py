"""Restores the access rights and the group memberships of a cluster.

A grant names the incarnation of its grantee, and every restored account has a new one. The grantee
may be in any shard, which is why this step follows the last shard.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.grants import require_sharing, split_changes
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX, write_pointer
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.common.concurrency import run_concurrently
from mailraft.node.mailstore.rights.grants import list_grants
from mailraft.node.services.convert import to_account
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Grantee
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.documents import RESTORE_MARKERS

# An account with this document has received its grants, so a repeated restore undoes no revocation.
_MARKER: Final = f"{RESTORE_MARKERS.prefix}rights"


class _Identity(NamedTuple):
    account_id: str
    incarnation: str


def describe_omitted_rights(snapshot: AccountSnapshot) -> list[str]:
    """Return a note that names the grantees of an account whose rights are not restored."""
    grants = list_grants(snapshot.shard.view, snapshot.account_id)
    grantees = ", ".join(sorted({names.format_identifier(each.grantee) for each in grants}))
    note = f"access rights are not restored; at that time, the account shared with: {grantees}"
    return [note] if grants else []


class SavedRights:
    """The grants and the incarnations of the accounts that have been restored so far."""

    def __init__(self) -> None:
        self._restored: dict[_Identity, _Identity] = {}  # The key is the identity in the backup.
        self._marks: dict[_Identity, CopyMark] = {}
        self._grants: dict[_Identity, list[Grant]] = {}

    def add_account(self, snapshot: AccountSnapshot, restored: Account) -> None:
        """Remember which account replaces that of a snapshot as a grantee."""
        saved = to_account(snapshot.account_id, snapshot.record)
        identity = _identify(restored)
        self._restored[_identify(saved)] = identity
        if mark := CopyMark.read(saved):
            self._marks[identity] = mark

    def add_grants(
        self, snapshot: AccountSnapshot, restored: Account, mailbox_ids: Mapping[str, str]
    ) -> None:
        """Remember the grants of a snapshot, for the restored copies of its mailboxes."""
        ids = {"": "", **mailbox_ids}
        for each in list_grants(snapshot.shard.view, snapshot.account_id):
            if each.mailbox_id in ids:
                each.mailbox_id = ids[each.mailbox_id]
                self._grants.setdefault(_identify(restored), []).append(each)

    async def restore(self, client: AsyncClient) -> list[str]:
        """Write the grants and their pointers, and return the failures."""
        for identity, mark in self._marks.items():
            original = _Identity(mark.old, mark.incarnation)
            if original in self._restored or not mark.is_complete:
                self._grants.pop(identity, None)  # This copy of a rename was not in use.
            else:  # The rename had yet to renew the rights that the original had received.
                self._restored[original] = identity
        steps = (partial(self._restore_owner, client, each) for each in self._grants)
        return sorted(filter(None, await run_concurrently(steps, CONCURRENT_ACCOUNTS_MAX)))

    async def _restore_owner(self, client: AsyncClient, owner: _Identity) -> str:
        guarded, owner_id = client.for_incarnation(*owner), owner.account_id
        try:
            await require_sharing(client)
            if await guarded.get_documents(owner_id, [_MARKER], consistency=Consistency.LEASE):
                return ""
            grants = [each for each in self._grants[owner] if self._rebind(each.grantee)]
            listed = [each for each in grants if not each.unlisted]
            for each in {names.get_grantee_key(e.grantee): e.grantee for e in listed}.values():
                with suppress(errors.AccountNotFoundError):
                    await write_pointer(client, each, *owner)
            for batch in split_changes(grants):
                await write_once(guarded.set_rights, owner_id, batch)
            await write_once(guarded.write_documents, owner_id, [PutDocument(_MARKER)])
        except (
            errors.NotFoundError,
            errors.LimitReachedError,
            errors.FeatureNotEnabledError,
        ) as error:
            return f"{owner_id}: its access rights were not restored: {error}"
        return ""

    def _rebind(self, grantee: Grantee) -> bool:
        """Give a grantee its new incarnation, or return False if it is not in the backup."""
        if not grantee.incarnation:
            return True
        restored = self._restored.get(_Identity(names.get_holder_id(grantee), grantee.incarnation))
        if restored is not None:
            grantee.CopyFrom(names.make_grantee(*restored))
        return restored is not None


def _identify(account: Account) -> _Identity:
    return _Identity(account.account_id, account.incarnation)
