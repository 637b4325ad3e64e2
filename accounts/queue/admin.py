"""Lists, flushes and deletes queue entries, for `mailraft queue` and the web pages."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from mailraft.accounts.queue.entries import (
    PREFIX,
    SUBMISSION_KINDS,
    EntryRef,
    QueueEntry,
    get_send_time_ms,
    holds_only_copy,
    is_claimed,
    list_recipients,
    list_shards,
    now_ms,
)
from mailraft.accounts.submissions.records import build_deletion_mark
from mailraft.client import AsyncClient, Consistency, DeleteDocument, UpdateDocument, errors
from mailraft.v1 import document_pb2

_END_OF_TIME_MS: Final = 253_402_300_799_000  # This is the end of the year 9999.


@dataclass(frozen=True, slots=True)
class ListedEntry:
    """An entry as it was listed. `entry` is None if its document is malformed."""

    ref: EntryRef
    entry: QueueEntry | None
    etag: str
    due_ms: int
    is_active: bool

    @classmethod
    def from_due_document(cls, due: document_pb2.DueDocument) -> ListedEntry:
        """Parse one result of a listing that includes the content."""
        document, entry = due.document, None
        with suppress(ValueError):
            entry = QueueEntry.decode(document.content)
        ref = EntryRef.from_due_document(due)
        return cls(ref, entry, document.etag, document.due_time_ms, is_claimed(document, now_ms()))

    @property
    def state(self) -> str:
        """The word "active", "malformed", "scheduled", "deferred" or "waiting"."""
        if self.is_active:
            return "active"
        if self.entry is None:
            return "malformed"
        if self.is_scheduled:
            return "scheduled"
        return "deferred" if self.entry.attempts else "waiting"

    @property
    def is_scheduled(self) -> bool:
        """Whether the entry is a submission whose sender has chosen a later time."""
        return self.entry is not None and get_send_time_ms(self.entry) > now_ms()

    @property
    def recipients(self) -> list[str]:
        """The envelope recipients of an outgoing message."""
        return list_recipients(self.entry) if self.entry else []

    @property
    def holds_only_copy(self) -> bool:
        """Whether the entry is a redirect of a message that the delivery did not store."""
        return self.entry is not None and holds_only_copy(self.entry)


async def list_entries(
    client: AsyncClient, kinds: Sequence[str], account_id: str = ""
) -> AsyncGenerator[ListedEntry]:
    """Yield the entries of some kinds, shard by shard in the order of their next attempts.

    An entry whose due time changes during the listing can be omitted.
    """
    if account_id:
        await client.get_account(account_id)  # A mistyped name must not look like an empty queue.
    seen: set[EntryRef] = set()  # A child has entries that its parent listed before the split.
    async for shard in _iterate_shards(client, account_id):
        async for due in client.list_due_documents(
            shard,
            [PREFIX + kind for kind in kinds],
            due_by_time_ms=_END_OF_TIME_MS,
            with_content=True,
            consistency=Consistency.LINEARIZABLE,
        ):
            ref = EntryRef.from_due_document(due)
            if account_id in ("", due.account_id) and ref not in seen:
                seen.add(ref)
                yield ListedEntry.from_due_document(due)


async def _iterate_shards(client: AsyncClient, account_id: str) -> AsyncGenerator[int]:
    """Yield the shard of an account or else all shards, and then those that splits have added."""
    done: set[int] = set()
    while True:
        if account_id:
            shards = {(await client.locate(account_id)).shard.id}
        else:
            shards = set(await list_shards(client))
        if shards <= done:
            return
        for shard in sorted(shards - done):
            yield shard
        done |= shards


async def flush_entry(client: AsyncClient, listed: ListedEntry) -> bool:
    """Make an entry due now. Return False if it is scheduled, claimed or has been changed."""
    if listed.is_scheduled:
        return False
    if listed.is_active:
        return False  # Ending its claim would make a second gateway process it.
    if listed.due_ms <= now_ms():
        return True
    change = UpdateDocument(listed.ref.name, due_time_ms=now_ms(), if_etag=listed.etag)
    return await _write_unless_changed(client, listed.ref, [change])


async def delete_entry(client: AsyncClient, listed: ListedEntry) -> bool:
    """Delete an entry. Return False if a gateway is processing it or has changed it."""
    if listed.is_active:
        return False
    ref = listed.ref
    # The chunks are listed, because a malformed entry does not say how many it has.
    chunks = client.list_documents(
        ref.account_id, f"{ref.name}/", consistency=Consistency.LINEARIZABLE
    )
    changes: list[UpdateDocument | DeleteDocument] = [
        DeleteDocument(chunk.name) async for chunk in chunks
    ]
    if ref.kind in SUBMISSION_KINDS:
        mark = build_deletion_mark(ref.entry_id)
        found = client.list_documents(
            ref.account_id, mark.name, consistency=Consistency.LINEARIZABLE
        )
        # A record that has an expiry time has no pending recipient.
        if mark.name in [each.name async for each in found if not each.expire_time_ms]:
            changes.append(mark)
    changes.append(DeleteDocument(ref.name, if_etag=listed.etag))
    return await _write_unless_changed(client, ref, changes)


async def _write_unless_changed(
    client: AsyncClient, ref: EntryRef, changes: Sequence[UpdateDocument | DeleteDocument]
) -> bool:
    try:
        await client.write_documents(ref.account_id, changes)
    except errors.EtagMismatchError, errors.AccountNotFoundError:
        return False
    return True
