"""Copies an account's documents during a rename, so that each queued mail is sent once.

Until the old account is deleted, only its own queue entries are due. Claiming one of them changes
the account's state, on which the deletion is conditional. So if no entry was claimed when it was
copied, no gateway can be sending it when the deletion succeeds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from mailraft.accounts import lessons
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.documents import is_learning_document, is_queued_mail, is_uidl_document
from mailraft.accounts.queue.entries import is_claimed, now_ms
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    ObjectType,
    PutDocument,
    UpdateDocument,
)
from mailraft.v1 import account_pb2, document_pb2
from mailraft.wire.limits import PAGE_SIZE_MAX

# If the rename dies right after the deletion, the copied entries become due after this time.
FALLBACK_DELAY_MS = 3_600_000
_NAMES_PER_READ = 64


class DocumentCopy:
    """The documents of a renamed account. `state` is that of the old account before the copy."""

    def __init__(self, client: AsyncClient, old: str, new: account_pb2.Account, state: str) -> None:
        self._client, self._old, self._new, self._state = client, old, new, state
        self._is_listed = False
        # The etags of the documents that were copied after the change feed was last read.
        self._unconfirmed: dict[str, str] = {}
        # The originals of the documents that have a due time, which their copies lack so far.
        self._scheduled: dict[str, document_pb2.Document] = {}
        self._lessons: dict[str, lessons.Verdict] = {}  # The verdicts to transfer, by old blob id.

    @property
    def queued_mails(self) -> int:
        """The number of outgoing mails that wait in the queue."""
        return sum(map(is_queued_mail, self._scheduled))

    @property
    def untransferred_lessons(self) -> int:
        """The number of lessons whose messages have no copy, because they were expunged."""
        return len(self._lessons)

    def is_sending(self) -> bool:
        """Return whether a gateway was sending a queued mail at the last catch-up."""
        return any(is_claimed(each, now_ms()) for each in self._scheduled.values())

    async def catch_up(self) -> None:
        """Make the documents of the new account match those of the old one, without due times."""
        # The session makes the following reads at least as recent as this one.
        account = await self._client.get_account(self._old, consistency=Consistency.LINEARIZABLE)
        if not self._is_listed:
            # This also keeps the calls for documents away from a cluster that is too old for them.
            if not account.documents:
                return
            listing = self._client.list_documents(self._old, page_size=PAGE_SIZE_MAX)
            await self._copy([each.name async for each in listing])
            self._is_listed = True
        # The change feed omits a document that was created and deleted after its last position. It
        # reports a deletion only once the document is known to have existed at such a position.
        earlier, self._unconfirmed = self._unconfirmed, {}
        more = True
        while more:
            page = await self._client.list_changes(
                self._old, self._state, types=[ObjectType.DOCUMENT], page_size=PAGE_SIZE_MAX
            )
            for each in page.changes:
                await self._copy([*each.created, *each.updated, *each.destroyed])
            self._state, more = page.new_state, page.more
        await self._copy(list(earlier), earlier)

    async def _copy(self, names: Sequence[str], copied: Mapping[str, str] | None = None) -> None:
        """Copy or delete documents, except those that still have their etag in `copied`."""
        names = [each for each in names if not is_uidl_document(each)]
        for start in range(0, len(names), _NAMES_PER_READ):
            batch = names[start : start + _NAMES_PER_READ]
            found = await self._client.get_documents(self._old, batch)
            changes: list[DocumentChange] = []
            for name in batch:
                original = found.get(name)
                if original is not None:
                    if copied and copied[name] == original.etag:
                        continue
                    self._unconfirmed[name] = original.etag
                if is_learning_document(name):
                    self._update_lesson(name, original)
                else:
                    changes.append(self._build_change(name, original))
            await write_in_batches(self._client, self._new.account_id, changes)

    def _build_change(self, name: str, original: document_pb2.Document | None) -> DocumentChange:
        self._scheduled.pop(name, None)
        if original is None:
            return DeleteDocument(name)
        if original.due_time_ms:
            self._scheduled[name] = original
        return PutDocument(name, original.content, expire_time_ms=original.expire_time_ms)

    def _update_lesson(self, name: str, original: document_pb2.Document | None) -> None:
        blob_id = name.removeprefix(lessons.LESSONS_PREFIX)
        self._lessons.pop(blob_id, None)
        if original is not None and blob_id != name:
            self._lessons[blob_id] = lessons.parse_verdict(original.content)

    async def transfer_lessons(self, blob_ids: Mapping[str, str]) -> None:
        """Queue the pending lessons in the new account, given the new blob id of each old one.

        The old account may post a lesson as well, which is harmless.
        """
        copied = [each for each in self._lessons if each in blob_ids]
        verdicts = [(blob_ids[each], self._lessons.pop(each)) for each in copied]
        ref = lessons.build_entry_ref(self._new.account_id, self._new.incarnation)
        for start in range(0, len(verdicts), lessons.LESSONS_PER_WRITE_MAX):
            batch = dict(verdicts[start : start + lessons.LESSONS_PER_WRITE_MAX])
            await lessons.store_lessons(self._client, ref, batch)

    async def schedule_fallback(self) -> None:
        """Make the copies due much later, so that no mail is lost if `release` is never called."""
        earliest_ms = now_ms() + FALLBACK_DELAY_MS
        await self._set_due_times(
            {name: max(each.due_time_ms, earliest_ms) for name, each in self._scheduled.items()}
        )

    async def cancel_fallback(self) -> None:
        """Remove the due times of the copies, because the old account still exists."""
        await self._set_due_times(dict.fromkeys(self._scheduled, 0))

    async def release(self) -> None:
        """Give the copies their original due times. The old account must have been deleted."""
        await self._set_due_times(
            {name: each.due_time_ms for name, each in self._scheduled.items()}
        )

    async def _set_due_times(self, due_times_ms: Mapping[str, int]) -> None:
        changes = (UpdateDocument(name, due_time_ms=each) for name, each in due_times_ms.items())
        await write_in_batches(self._client, self._new.account_id, changes)
