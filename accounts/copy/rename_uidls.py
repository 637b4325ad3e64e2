"""Gives the messages of a renamed account the POP3 UIDLs that they had in the old account."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.accounts.uidls.preserving import assign_uidls, find_inbox_membership
from mailraft.accounts.uidls.saved_uidls import SavedUidl, read_uidls
from mailraft.client import AsyncClient
from mailraft.v1 import message_pb2


class UidlCopy:
    """The UIDLs that a rename has yet to save in the new account.

    `problem` is empty unless some of them could not be saved.
    """

    def __init__(self, old: str, new: str) -> None:
        self._old, self._new, self.problem = old, new, ""
        self._pending: dict[str, SavedUidl] = {}  # The keys are the old message IDs.
        self._saved: dict[int, dict[int, SavedUidl]] = {}  # The keys are UIDVALIDITY and UID.

    def record(self, original: message_pb2.Message) -> None:
        """Record a message of the old account that has been copied or has changed."""
        if membership := find_inbox_membership(original):
            self._pending[original.id] = SavedUidl(membership.uid_validity, membership.uid)

    async def save(self, client: AsyncClient, copy_ids: Mapping[str, str]) -> None:
        """Save the UIDLs of the recorded messages, given the ID of the copy of each."""
        pending, self._pending = self._pending, {}
        if not pending:
            return
        has_documents = (await client.get_account(self._old)).documents
        for uid_validity in {each.uid_validity for each in pending.values()} - self._saved.keys():
            saved = await read_uidls(client, self._old, uid_validity) if has_documents else {}
            self._saved[uid_validity] = saved
        uidls = {
            copy_ids[message_id]: self._saved[each.uid_validity].get(each.uid, each)
            for message_id, each in pending.items()
            if message_id in copy_ids
        }
        self.problem = await assign_uidls(client, self._new, uidls) or self.problem
