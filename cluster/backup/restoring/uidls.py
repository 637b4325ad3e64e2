"""Gives restored messages the POP3 UIDLs that they had at the time of the backup."""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.accounts.uidls.preserving import assign_uidls
from mailraft.accounts.uidls.saved_uidls import SavedUidl, format_prefix, parse_document
from mailraft.client import AsyncClient
from mailraft.cluster.backup.restoring.account import AccountSnapshot, read_document
from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.v1 import common_pb2, message_pb2
from mailraft.wire import tokens


async def restore_uidls(
    client: AsyncClient,
    snapshot: AccountSnapshot,
    pairs: Iterable[tuple[record_pb2.MessageRecord, message_pb2.Message]],
    *,
    same_account: bool,
) -> str:
    """Save the UIDLs of the snapshot in the account of the same name.

    `pairs` holds each message of the snapshot with its counterpart in that account. Return a note
    if the UIDLs cannot be saved, or else "".
    """
    [inbox] = (each for each in snapshot.mailboxes if each.role == common_pb2.MAILBOX_ROLE_INBOX)
    saved: dict[int, SavedUidl] = {}
    for name, document in scan_documents(snapshot.shard.view, snapshot.account_id, 0):
        if name.startswith(format_prefix(inbox.uid_validity)):
            saved |= parse_document(name, read_document(snapshot, name, document))
    uidls = {
        message.id: saved.get(each.uid) or SavedUidl(inbox.uid_validity, each.uid)
        for record, message in pairs
        # A message that was never lost keeps the UIDL that clients know now.
        if not (same_account and message.id == tokens.format_message_id(record.message))
        for each in record.memberships
        if each.mailbox == inbox.mailbox
    }
    return await assign_uidls(
        client, snapshot.account_id, uidls, is_same_inbox=same_account, replace=False
    )
