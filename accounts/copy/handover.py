"""Moves an account's pending work to its mirror, so that each queued mail is sent once.

Until the source is deleted, only its own documents are due. Claiming one of them changes the
account's state, on which the deletion is conditional. So if no entry was claimed when it was
copied, no gateway can be sending it when the deletion succeeds.

The copies are held without a due time. The journal keeps the original one, because the source may
be gone when a killed run resumes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

from mailraft.accounts import lessons
from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.target import OWNER_DOCUMENT, CopyTarget, choose_writer
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.queue.entries import is_claimed, now_ms
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    UpdateDocument,
)
from mailraft.v1.document_pb2 import Document
from mailraft.wire.documents import JOURNAL, is_queued_mail
from mailraft.wire.limits import PAGE_SIZE_MAX

# If the process dies right after the deletion, the copied entries become due after this time.
FALLBACK_DELAY_MS: Final = 3_600_000
_HELD_PREFIX: Final = f"{JOURNAL.prefix}held-"
_NAMES_PER_READ: Final = 32


def format_record_name(name: str) -> str:
    """Return the name of the journal's record for a held document."""
    return _HELD_PREFIX + hashlib.sha256(name.encode()).hexdigest()[:32]


class PendingWork:
    """The documents of a source that have a due time, and its spam lessons."""

    def __init__(self, target: CopyTarget) -> None:
        self._target = target
        self._due_times_ms: dict[str, int] = {}
        self._claimed: set[str] = set()
        self._lessons: dict[str, lessons.Verdict] = {}  # The keys are blob ids of the source.

    @property
    def queued_mails(self) -> int:
        """The number of outgoing mails that wait in the queue."""
        return sum(map(is_queued_mail, self._due_times_ms))

    @property
    def untransferred_lessons(self) -> int:
        """The number of lessons that have not been transferred to the target."""
        return len(self._lessons)

    def is_sending(self) -> bool:
        """Return whether a gateway was sending a queued mail when that was last read."""
        return any(self._due_times_ms[each] > now_ms() for each in self._claimed)

    def clear(self) -> None:
        """Forget everything before all documents of the source are read again."""
        self._due_times_ms, self._claimed, self._lessons = {}, set(), {}

    def hold(self, original: Document) -> PutDocument:
        """Remember the due time of a document, and return the record to write before its copy."""
        name = original.name
        self.forget(name)
        if original.due_time_ms:
            self._due_times_ms[name] = original.due_time_ms
        if is_claimed(original, now_ms()):
            self._claimed.add(name)
        return PutDocument(format_record_name(name), f"{original.due_time_ms} {name}".encode())

    def forget(self, name: str) -> bool:
        """Forget the due time of a document, and return whether it had one."""
        self._claimed.discard(name)
        return self._due_times_ms.pop(name, None) is not None

    def update_lesson(self, name: str, original: Document | None) -> None:
        """Record a document of spam learning, which is None if it has been deleted."""
        blob_id = name.removeprefix(lessons.LESSONS_PREFIX)
        self._lessons.pop(blob_id, None)
        if original is not None and blob_id != name:
            self._lessons[blob_id] = lessons.parse_verdict(original.content)

    async def transfer_lessons(self, index: CopyIndex) -> None:
        """Queue the lessons whose messages have a copy. Posting one twice is harmless."""
        if not self._lessons:
            return
        blob_ids = list(index.translate_blob_ids(self._lessons).items())
        ref = lessons.build_entry_ref(self._target.account_id, self._target.incarnation)
        for start in range(0, len(blob_ids), lessons.LESSONS_PER_WRITE_MAX):
            batch = blob_ids[start : start + lessons.LESSONS_PER_WRITE_MAX]
            verdicts = {new: self._lessons[old] for old, new in batch}
            await lessons.store_lessons(self._target.client, ref, verdicts)
            for old, _ in batch:
                del self._lessons[old]

    async def schedule_fallback(self) -> None:
        """Make the copies due much later, so that no mail is lost if nobody resumes the rename."""
        earliest_ms = now_ms() + FALLBACK_DELAY_MS
        await self._set_due_times(
            {name: max(each, earliest_ms) for name, each in self._due_times_ms.items()}
        )

    async def cancel_fallback(self) -> None:
        """Remove the due times of the copies, because the source still exists."""
        await self._set_due_times(dict.fromkeys(self._due_times_ms, 0))

    async def _set_due_times(self, due_times_ms: Mapping[str, int]) -> None:
        await self._target.write_documents(
            UpdateDocument(name, due_time_ms=each) for name, each in due_times_ms.items()
        )


async def finish_handover(
    client: AsyncClient, account_id: str, operator: AsyncClient | None = None
) -> None:
    """Give the held documents of a mirror their due times, and remove its journal.

    The source must have been deleted. The function can be called again after an interruption.
    """
    listing = client.list_documents(
        account_id, JOURNAL.prefix, page_size=PAGE_SIZE_MAX, consistency=Consistency.LINEARIZABLE
    )
    # Without the owner, no earlier run can write any more.
    names = sorted([each.name async for each in listing], key=lambda each: each != OWNER_DOCUMENT)
    for start in range(0, len(names), _NAMES_PER_READ):
        batch = names[start : start + _NAMES_PER_READ]
        changes: list[DocumentChange] = [DeleteDocument(each) for each in batch]
        if held := [each for each in batch if each.startswith(_HELD_PREFIX)]:
            changes += await _build_releases(client, account_id, held)
        writer = choose_writer(client, operator or client, changes)
        await write_in_batches(writer, account_id, changes)


async def _build_releases(
    client: AsyncClient, account_id: str, record_names: list[str]
) -> list[UpdateDocument]:
    due_times_ms = {}
    for record in (await client.get_documents(account_id, record_names)).values():
        due_time_ms, _, name = record.content.decode().partition(" ")
        if int(due_time_ms):
            due_times_ms[name] = int(due_time_ms)
    copies = await client.get_documents(account_id, list(due_times_ms))
    return [
        UpdateDocument(name, due_time_ms=due_times_ms[name], if_etag=each.etag)
        for name, each in copies.items()
        # A gateway may have started to send the mail at its fallback time.
        if not is_claimed(each, now_ms())
    ]
