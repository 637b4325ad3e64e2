"""The destination account of an import, together with the import's client, state and report."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mailraft.client import AsyncClient, MessageView
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.state import ImportState
from mailraft.v1 import message_pb2
from mailraft.wire import errors


@dataclass(frozen=True, slots=True)
class ImportAccount:
    client: AsyncClient
    name: str
    state: ImportState
    report: ImportReport
    mode: ImportMode = ImportMode.ORDINARY

    async def read_body(self, message_id: str) -> bytes:
        """Return the bytes of a stored message, or b"" if it is expunged or damaged."""
        try:
            return await self.client.fetch_body(self.name, message_id)
        except errors.MessageNotFoundError, errors.BlobCorruptError:
            return b""

    async def get_messages(
        self, ids: Iterable[str], view: MessageView = MessageView.BASIC
    ) -> dict[str, message_pb2.Message]:
        """Return the messages with the given IDs, by ID, omitting those that no longer exist."""
        messages = self.client.iter_selected_messages(self.name, list(ids), view=view)
        return {each.id: each async for each in messages}


def find_uid(memberships: Iterable[message_pb2.Membership], mailbox_id: str) -> int:
    """Return the UID that a message has in a mailbox, or 0 if it is not in that mailbox."""
    return next((each.uid for each in memberships if each.mailbox_id == mailbox_id), 0)
