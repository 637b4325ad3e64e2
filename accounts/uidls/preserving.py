"""Preserves the POP3 UIDLs of messages that a rename or a restore has given new UIDs."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.accounts.uidls.saved_uidls import SavedUidl, save_uidls
from mailraft.client import AsyncClient
from mailraft.client.calls import INBOX_ID
from mailraft.v1 import message_pb2
from mailraft.wire import errors


def find_inbox_membership(message: message_pb2.Message) -> message_pb2.Membership | None:
    """Return the membership of a message in the INBOX, or None if it is not there."""
    return next((each for each in message.memberships if each.mailbox_id == INBOX_ID), None)


async def assign_uidls(
    client: AsyncClient,
    account: str,
    uidls: Mapping[str, SavedUidl],
    *,
    is_same_inbox: bool = False,
    replace: bool = True,
) -> str:
    """Save UIDLs by message ID, for those of the messages that are in the account's INBOX.

    `is_same_inbox` means that the UIDLs come from an earlier state of this very mailbox. Without
    `replace`, a message keeps a UIDL that is already saved. Return a note for the operator if the
    store cannot hold the UIDLs, which must not keep the mail from being copied, or else "".
    """
    entries, uid_validity = dict[int, SavedUidl](), 0
    async for message in client.iter_selected_messages(account, list(uidls)):
        if membership := find_inbox_membership(message):
            entries[membership.uid] = uidls[message.id]
            uid_validity = membership.uid_validity
    for uid, entry in list(entries.items()):
        if entry.uid_validity == uid_validity and not is_same_inbox:
            # The UID of another mailbox may denote another message here. Clients would miss one of
            # two messages with the same UIDL, which is worse than retrieving one twice.
            entries[uid] = entry._replace(uid=uid)
        if entries[uid] == SavedUidl(uid_validity, uid):
            del entries[uid]
    try:
        await save_uidls(client, account, uid_validity, entries, replace=replace)
    except (errors.FeatureNotEnabledError, errors.LimitReachedError) as error:
        return (
            f"POP3 clients will retrieve their mail again, because UIDLs cannot be saved: {error}"
        )
    return ""
