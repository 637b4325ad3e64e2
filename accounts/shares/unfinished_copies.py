"""Repeats revocations in the copy that an interrupted rename has left behind.

Gateways never reach such a copy, but a service could name it in a call for a principal.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.accounts.addresses.rename_intents import CopyMark, SourceMark
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency
from mailraft.client.paths import split_paths
from mailraft.v1 import rights_pb2
from mailraft.v1.rights_pb2 import Grant, RightsChange
from mailraft.wire.rights import LETTERS


async def revoke_in_copy(
    client: AsyncClient, owner_id: str, changes: Sequence[RightsChange]
) -> None:
    """Remove from an owner's unfinished copy, if there is one, what these changes have removed."""
    changes = [each for each in changes if each.mode != rights_pb2.RIGHTS_MODE_ADD]
    owner = await read_account(client, owner_id) if changes else None
    if owner is None or (source_mark := SourceMark.read(owner)) is None:
        return
    copy = await read_account(client, source_mark.new)
    mark = CopyMark.read(copy) if copy and copy.grants else None
    if mark is None or (mark.old, mark.incarnation) != (owner_id, owner.incarnation):
        return
    paths, copy_paths = [
        split_paths(await client.list_mailboxes(each, consistency=Consistency.LEASE)) | {"": ()}
        for each in (owner_id, source_mark.new)
    ]
    copy_ids = {path: key for key, path in copy_paths.items()}
    removals = [
        _build_removal(each, copy_ids[path])
        for each in changes
        if (path := paths.get(each.grant.mailbox_id)) in copy_ids
    ]
    if removals:
        await write_once(client.set_rights, source_mark.new, removals)


def _build_removal(change: RightsChange, mailbox_id: str) -> RightsChange:
    """Return the change that removes from a mailbox of the copy what `change` has removed."""
    removed = Grant(mailbox_id=mailbox_id, grantee=change.grant.grantee)
    if change.mode == rights_pb2.RIGHTS_MODE_REMOVE:
        removed.rights = change.grant.rights
        removed.send_as = change.grant.send_as
    else:
        removed.rights = "".join(each for each in LETTERS if each not in change.grant.rights)
        removed.send_as = not mailbox_id and not change.grant.send_as
    return RightsChange(grant=removed, mode=rights_pb2.RIGHTS_MODE_REMOVE)
