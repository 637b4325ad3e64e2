"""Reads the IDs of an account through the gRPC API, and presents the earlier ones again."""

from __future__ import annotations

from collections.abc import Hashable

from tests.sim.identity_model.registry import (
    Delta,
    IdRegistry,
    ModelAccount,
    SavedState,
    identify_folder,
    identify_thread,
    read_subject,
)

from mailraft.client import AsyncClient, MessageView
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire import errors

_THREADS_PER_CALL = 100
_TYPES = (common_pb2.OBJECT_TYPE_MAILBOX, common_pb2.OBJECT_TYPE_MESSAGE)


class GrpcReader:
    """One reading of one account by an application.

    Afterwards, `folders` has the mailboxes by ID, and `subjects` the subjects by message ID.
    """

    def __init__(self, client: AsyncClient, registry: IdRegistry, account: ModelAccount) -> None:
        self._client = client
        self._registry = registry
        self._account = account
        self.folders: dict[str, mailbox_pb2.Mailbox] = {}
        self.subjects: dict[str, str] = {}
        self._blob_ids: set[str] = set()
        self._objects: dict[str, object] = {}

    async def read(self) -> None:
        """Record the IDs that the account lists, and its state."""
        state = await self._list_objects()
        self._registry.save_state(self._account, "gRPC state", SavedState(state, self._objects))

    async def present_old_ids(self) -> None:
        """Check what the IDs and the states of earlier readings return. Call `read` first."""
        await self._look_up_messages()
        await self._look_up_threads()
        await self._look_up_mailboxes()
        await self._look_up_blobs()
        await self._look_up_incarnations()
        await self._list_changes()

    def _record(self, kind: str, value: Hashable, named: str) -> None:
        self._registry.record(self._account, kind, value, named)

    def _list_ids(self, kind: str) -> list[Hashable]:
        return self._registry.list_ids(self._account, kind)

    async def _list_objects(self) -> str:
        name = self._account.name
        stored = await self._client.get_account(name)
        self._record("gRPC incarnation", stored.incarnation, f"account {self._account.creation}")
        for folder in await self._client.list_mailboxes(name):
            self.folders[folder.id] = folder
            self._objects[folder.id] = folder.name
            self._record("gRPC mailbox ID", folder.id, identify_folder(folder.name))
            if not folder.total_messages:
                continue
            listing = self._client.iter_messages(name, folder.id, view=MessageView.ENVELOPE)
            async for message in listing:
                subject = message.derived.envelope.subject
                self.subjects[message.id] = subject
                self._objects[message.id] = (subject, [e.mailbox_id for e in message.memberships])
                self._record("gRPC message ID", message.id, subject)
                self._record("gRPC thread ID", message.thread_id, identify_thread(subject))
                self._record("gRPC blob ID", message.blob_id, subject)
                self._blob_ids.add(message.blob_id)
        return (await self._client.list_messages(name)).state

    async def _look_up_messages(self) -> None:
        if not (ids := self._list_ids("gRPC message ID")):
            return
        page = await self._client.get_messages(self._account.name, ids, view=MessageView.HEADER)
        assert not page.next_page_token
        for message in page.messages:
            self._record("gRPC message ID", message.id, read_subject(message.header))
        self._registry.counts["IDs refused"] += len(page.not_found_ids)

    async def _look_up_threads(self) -> None:
        ids = self._list_ids("gRPC thread ID")
        threads = []
        for start in range(0, len(ids), _THREADS_PER_CALL):
            batch = ids[start : start + _THREADS_PER_CALL]
            threads += await self._client.get_threads(self._account.name, batch)
        for thread in threads:
            for member in thread.message_ids:
                self._record("gRPC thread ID", thread.id, identify_thread(self.subjects[member]))

    async def _look_up_mailboxes(self) -> None:
        for mailbox_id in self._list_ids("gRPC mailbox ID"):
            if mailbox_id in self.folders:
                continue
            try:
                folder = await self._client.get_mailbox(self._account.name, mailbox_id)
            except errors.MailboxNotFoundError:
                self._registry.counts["IDs refused"] += 1
            else:
                self._record("gRPC mailbox ID", mailbox_id, identify_folder(folder.name))

    async def _look_up_blobs(self) -> None:
        # The blob of an expunged message can still be read, although no listing has it.
        name = self._account.name
        for blob_id in self._list_ids("gRPC blob ID"):
            if blob_id in self._blob_ids:
                continue
            download = self._client.download(name, "", blob_id=blob_id)
            try:
                raw = b"".join([chunk async for chunk in download])
            except errors.AccountNotFoundError, errors.BlobNotFoundError:
                self._registry.counts["IDs refused"] += 1
            else:
                self._record("gRPC blob ID", blob_id, read_subject(raw))

    async def _look_up_incarnations(self) -> None:
        name = self._account.name
        for incarnation in self._list_ids("gRPC incarnation"):
            try:
                await self._client.for_incarnation(name, incarnation).list_messages(name)
            except errors.AccountNotFoundError:
                self._registry.counts["IDs refused"] += 1
            else:
                self._record("gRPC incarnation", incarnation, f"account {self._account.creation}")

    async def _list_changes(self) -> None:
        for since in self._registry.list_states(self._account, "gRPC state"):
            try:
                response = await self._client.list_changes(
                    self._account.name, since.token, types=_TYPES, page_size=1_000
                )
            except errors.StateTooOldError:
                self._registry.counts["states refused"] += 1
                continue
            assert not response.more
            delta = Delta(
                created=[each for changes in response.changes for each in changes.created],
                updated=[each for changes in response.changes for each in changes.updated],
                destroyed=[each for changes in response.changes for each in changes.destroyed],
            )
            self._registry.check_delta("gRPC state", since, delta, self._objects)
