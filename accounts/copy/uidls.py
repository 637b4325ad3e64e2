"""Gives the copies of messages the POP3 UIDLs that their originals have."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.source import CopySource
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.uidls.preserving import assign_uidls, find_inbox_membership
from mailraft.accounts.uidls.saved_uidls import SavedUidl, format_name, parse_document
from mailraft.v1.message_pb2 import Message


async def copy_uidls(
    source: CopySource,
    target: CopyTarget,
    policy: CopyPolicy,
    pairs: Sequence[tuple[Message, str]],
) -> str:
    """Save the UIDLs of originals for the copies with the given ids.

    Returns a note for the operator if the UIDLs cannot be saved, or else "".
    """
    memberships = {
        copy_id: membership
        for original, copy_id in pairs
        # A message that was never lost keeps the UIDL that clients know now.
        if not (policy.same_account and copy_id == original.id)
        and (membership := find_inbox_membership(original))
    }
    if not memberships:
        return ""
    names = {format_name(each.uid_validity, each.uid) for each in memberships.values()}
    saved: dict[int, SavedUidl] = {}
    for name, document in (await source.read_documents(sorted(names))).items():
        saved |= parse_document(name, document.content)
    uidls = {
        copy_id: saved.get(each.uid) or SavedUidl(each.uid_validity, each.uid)
        for copy_id, each in memberships.items()
    }
    return await assign_uidls(
        target.client,
        target.account_id,
        uidls,
        is_same_inbox=policy.same_account,
        replace=policy.is_mirror,
    )
