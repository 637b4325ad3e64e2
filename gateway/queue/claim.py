"""The exclusive, renewable right of one gateway to process a queue entry.

A gateway claims an entry by moving its due time into the future, on the condition of its etag. If
the gateway dies, the entry becomes due again, and another gateway takes it over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts.queue.entries import (
    EntryRef,
    NewEntry,
    QueueEntry,
    build_removal,
    generate_id,
    now_ms,
)
from mailraft.accounts.shared_calls import SharedDocuments
from mailraft.client import Consistency, DocumentChange, PutDocument, errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.document_pb2 import Document

log = logging.getLogger(__name__)

_CONFLICTS_MAX: Final = 8
_RENEWALS_PER_CLAIM: Final = 4
# A larger payload would delay the reads of other mail, and many of them would fill the memory.
SMALL_PAYLOAD_MAX_BYTES: Final = 64 * 1024


class ClaimLostError(Exception):
    """The entry has been removed, replaced or taken over, or the claim is about to expire."""


class MissingChunkError(Exception):
    """A chunk of the payload of an existing entry is absent."""


class Claim:
    """One gateway's claim on an entry. `client` is bound to the incarnation of the account.

    `clock_lead_ms` is how far the clock of this gateway is ahead of the store's.
    """

    def __init__(
        self,
        documents: SharedDocuments,
        ref: EntryRef,
        entry: QueueEntry,
        etag: str,
        duration_s: float,
        *,
        clock_lead_ms: int = 0,
        new_entry: NewEntry | None = None,
    ) -> None:
        self.documents = documents
        self.client = documents.client
        self.ref = ref
        self._new_entry = new_entry
        self._only_chunk: Document | None = None
        self._clock_lead_ms = clock_lead_ms
        self.is_takeover = bool(entry.claim)
        self.entry = replace(entry, claim=generate_id(), attempts=entry.attempts + 1)
        self._etag, self._duration_ms = etag, round(duration_s * 1000)
        self.age_ms = self.read_clock_ms() - entry.created_ms  # The clock may jump later.
        self._end_ms = 0
        self._is_removed = False
        self._writing = asyncio.Lock()  # Each write needs the etag that the previous one returned.

    def read_clock_ms(self) -> int:
        """Return the current time, without the lead of this gateway's clock."""
        return now_ms() - self._clock_lead_ms

    async def renew(self) -> None:
        """Acquire the claim, or extend it to its full duration. Raises ClaimLostError."""
        end_ms = self.read_clock_ms() + self._duration_ms
        await self._put(self.entry, end_ms)
        self._end_ms = end_ms

    async def keep_renewed(self) -> None:
        """Renew the claim periodically, until it is lost or the task is cancelled."""
        pause_s = interval_s = self._duration_ms / 1000 / _RENEWALS_PER_CLAIM
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self.renew()
            except ClaimLostError:
                return
            except errors.MailraftError as error:
                log.warning("%s: cannot renew the claim: %s", self.ref.entry_id, error)
                pause_s = interval_s / 10
            else:
                pause_s = interval_s

    def check(self) -> None:
        """Raise ClaimLostError unless the claim lasts long enough for a step that is not undoable.

        The margin allows for the duration of that step and for the clock skew between gateways.
        """
        if self.read_clock_ms() > self._end_ms - self._duration_ms // _RENEWALS_PER_CLAIM:
            raise ClaimLostError("the claim could not be renewed")

    def get_account(self) -> Account | None:
        """Return the account as of the claim, or None if that is not known without a read."""
        if self._new_entry is None:
            return None
        return self._new_entry.find_unchanged_account(self._etag)

    async def read_with_payload(self, name: str) -> Document | None:
        """Return a document that was committed with the entry, and keep a small payload too."""
        if committed := self._get_committed(name):
            return committed
        chunk_name = self.ref.get_chunk_name(0)
        is_small = self.entry.chunks == 1 and self.entry.size_bytes <= SMALL_PAYLOAD_MAX_BYTES
        found, _ = await self.documents.read([name, chunk_name] if is_small else [name])
        self._only_chunk = found.get(chunk_name)
        return found.get(name)

    def _get_committed(self, name: str) -> Document | None:
        return None if self._new_entry is None else self._new_entry.get_document(name)

    async def read_chunks(self) -> AsyncGenerator[bytes]:
        """Yield the payload in chunks of at most 1 MiB."""
        for index in range(self.entry.chunks):
            name = self.ref.get_chunk_name(index)
            chunk = self._only_chunk or self._get_committed(name) or await self._read_chunk(name)
            if chunk is None:
                await self.renew()  # This raises ClaimLostError if the entry was deleted.
                raise MissingChunkError(f"the document {name} is missing")
            yield chunk.content

    async def _read_chunk(self, name: str) -> Document | None:
        if self.entry.size_bytes <= SMALL_PAYLOAD_MAX_BYTES:
            return (await self.documents.read([name])).found.get(name)
        found = await self.client.get_documents(
            self.ref.account_id, [name], consistency=Consistency.LEASE
        )
        return found.get(name)

    async def release(self, delay_s: float, error: str) -> None:
        """End the claim, and make the entry due after a delay.

        An empty `error` means that the attempt has made progress, which resets the age of the entry
        and its backoff.
        """
        entry = replace(self.entry, claim="", last_error=error)
        if not error:
            entry = replace(entry, attempts=0, created_ms=self.read_clock_ms())
        await self._put(entry, self.read_clock_ms() + round(delay_s * 1000))

    async def remove(
        self, write: Callable[[Sequence[DocumentChange]], Awaitable[object]] | None = None
    ) -> None:
        """Delete the entry and its payload, even if another gateway has taken it over.

        A handler can pass `write` to commit the given changes atomically with changes of its own.
        Raises ClaimLostError if the entry no longer exists or has been replaced.
        """

        async def delete() -> None:
            if not self._is_removed:
                changes = build_removal(self.ref, self.entry.chunks, self._etag)
                await (write or self.documents.write)(changes)
                self._is_removed = True

        await self._retry_conflicts(delete, lambda stored: stored.nonce == self.entry.nonce)

    async def _put(self, entry: QueueEntry, due_ms: int) -> None:
        async def put() -> None:
            change = PutDocument(
                self.ref.name, entry.encode(), due_time_ms=due_ms, if_etag=self._etag
            )
            self._etag = await self.documents.write([change])

        await self._retry_conflicts(put, lambda stored: stored.claim == self.entry.claim)

    async def _retry_conflicts(
        self, write: Callable[[], Awaitable[None]], is_own: Callable[[QueueEntry], bool]
    ) -> None:
        """Run a write that is conditional on the etag, for as long as the entry satisfies `is_own`.

        The etag can be outdated although the claim is intact, because the response to a renewal may
        have been lost.
        """
        async with self._writing:
            for _ in range(_CONFLICTS_MAX):
                try:
                    if await self._try_write(write):
                        return
                    if not await self._refresh_etag(is_own):
                        break
                except errors.AccountNotFoundError:
                    break
            self._end_ms = 0
            raise ClaimLostError("the entry has been removed, replaced or taken over")

    async def _try_write(self, write: Callable[[], Awaitable[None]]) -> bool:
        try:
            await write()
        except errors.EtagMismatchError as error:
            if error.metadata.get("document", self.ref.name) != self.ref.name:
                raise  # A precondition of the handler has failed.
            return False
        return True

    async def _refresh_etag(self, is_own: Callable[[QueueEntry], bool]) -> bool:
        name = self.ref.name
        found = await self.client.get_documents(
            self.ref.account_id, [name], consistency=Consistency.LEASE
        )
        if name not in found or not is_own(QueueEntry.decode(found[name].content)):
            return False
        self._etag = found[name].etag
        return True
