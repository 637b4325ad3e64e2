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
    copy_ids, removals = {path: key for key, path in copy_paths.items()}, []
    for each in changes:
        if (path := paths.get(each.grant.mailbox_id)) in copy_ids:
            is_removal = each.mode == rights_pb2.RIGHTS_MODE_REMOVE
            rights = each.grant.rights if is_removal else set(LETTERS) - set(each.grant.rights)
            grant = Grant(
                mailbox_id=copy_ids[path], grantee=each.grant.grantee, rights="".join(rights)
            )
            removals.append(RightsChange(grant=grant, mode=rights_pb2.RIGHTS_MODE_REMOVE))
    if removals:
        await write_once(client.set_rights, source_mark.new, removals)
