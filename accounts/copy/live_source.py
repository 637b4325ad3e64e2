"""Reads an account that is in use, and follows its change feed.

A pass returns the state that it read first. Objects that it read in a later state are read again by
the next pass, because the change feed omits an object that was created and then destroyed. If the
feed has expired, the pass lists the whole account.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.source import SourceScan, fetch_live_body
from mailraft.accounts.copy.target import read_state
from mailraft.client import AsyncClient, ObjectType
from mailraft.client.calls import INBOX_ID, MAILBOXES_PAGE
from mailraft.v1 import common_pb2, document_pb2, mailbox_pb2, message_pb2
from mailraft.wire import errors, tokens
from mailraft.wire.limits import BODY_IN_PAGE_MAX_BYTES, PAGE_SIZE_MAX

_LISTINGS_MAX = 100


class LiveSource:
    """A source that its user may change at any moment.

    A scan reads the state first, then the mailboxes, and then the messages. The client's session
    keeps these reads in order. Whatever was read in a later state is read again by the next scan,
    because the change feed omits an object that was both created and destroyed.
    """

    def __init__(self, client: AsyncClient, account_id: str) -> None:
        self._client, self._account_id = client, account_id
        self._state, self._modseq = "", 0
        self._uid_next: dict[str, int] = {}  # The UIDNEXT of each mailbox, by mailbox id.
        self._recent_messages: set[str] = set()
        self._recent_documents: set[str] = set()
        self._has_had_documents = False

    @property
    def identity(self) -> str:
        return self._account_id

    async def scan(self, index: CopyIndex, *, everything: bool) -> SourceScan | None:
        state = await read_state(self._client, self._account_id)
        if state == self._state and not everything:
            return None
        since, self._state, self._modseq = self._state, state, tokens.decode_state(state).modseq
        mailboxes = await self._list_mailboxes()
        earlier, self._uid_next = self._uid_next, {each.id: each.uid_next for each in mailboxes}
        messages, self._recent_messages = self._recent_messages, set()
        documents, self._recent_documents = self._recent_documents, set()
        if not everything:
            # The feed reports the messages of a large deleted mailbox only gradually.
            for mailbox_id in earlier.keys() - self._uid_next.keys():
                for ids in index.iter_original_ids(mailbox_id):
                    await self._read_messages(index, ids)
            await self._read_messages(index, list(messages))
            try:
                documents |= await self._read_changes(index, since)
            except errors.StateTooOldError:
                everything = True
        if everything:
            documents = await self._list_everything(index, mailboxes)
            self._has_had_documents |= bool(documents)
        inbox = next(each for each in mailboxes if each.id == INBOX_ID)
        return SourceScan(state, mailboxes, inbox, documents, is_complete=everything)

    async def read_small_bodies(self, messages: Sequence[message_pb2.Message]) -> dict[str, bytes]:
        ids = [each.id for each in messages if each.size_bytes <= BODY_IN_PAGE_MAX_BYTES]
        return await self._client.fetch_small_bodies(self._account_id, ids)

    async def read_body(self, message: message_pb2.Message) -> bytes | None:
        return await fetch_live_body(self._client, self._account_id, message.id)

    async def read_documents(self, names: Sequence[str]) -> dict[str, document_pb2.Document]:
        found = await self._client.get_documents(self._account_id, names)
        self._recent_documents.update(
            name
            for name, each in found.items()
            if tokens.decode_etag(each.etag).modseq > self._modseq
        )
        return found

    async def _list_mailboxes(self) -> list[mailbox_pb2.Mailbox]:
        """Return a consistent tree, which a listing of several pages is only if it repeats."""
        previous: Mapping[str, str] = {}
        for _ in range(_LISTINGS_MAX):
            mailboxes = await self._client.list_mailboxes(self._account_id)
            etags = {each.id: each.etag for each in mailboxes}
            if len(mailboxes) < MAILBOXES_PAGE or etags == previous:
                return mailboxes
            previous = etags
        raise errors.OverloadedError(f"the mailboxes of {self._account_id} keep changing")

    async def _list_everything(
        self, index: CopyIndex, mailboxes: Sequence[mailbox_pb2.Mailbox]
    ) -> set[str]:
        """Replace the originals in the index, and return the names of all documents."""
        index.clear_originals()
        for mailbox in mailboxes:
            if mailbox.total_messages:
                # The next scan notices a mailbox that is deleted in the meantime.
                with suppress(errors.MailboxNotFoundError):
                    async for each in self._client.iter_messages(
                        self._account_id, mailbox.id, page_size=PAGE_SIZE_MAX
                    ):
                        self._add(index, each)
        listing = self._client.list_documents(self._account_id, page_size=PAGE_SIZE_MAX)
        return {each.name async for each in listing}

    async def _read_changes(self, index: CopyIndex, since: str) -> set[str]:
        """Update the changed originals in the index, and return the names of changed documents."""
        documents, more = set[str](), True
        types = [ObjectType.MESSAGE]
        # A node before 0.5.0 rejects the type DOCUMENT.
        if not self._has_had_documents:
            account = await self._client.get_account(self._account_id)
            self._has_had_documents = bool(account.documents)
        if self._has_had_documents:
            types.append(ObjectType.DOCUMENT)
        while more:
            page = await self._client.list_changes(
                self._account_id, since, types=types, page_size=PAGE_SIZE_MAX
            )
            for each in page.changes:
                ids = [*each.created, *each.updated, *each.destroyed]
                if each.type == common_pb2.OBJECT_TYPE_MESSAGE:
                    await self._read_messages(index, ids)
                else:
                    documents.update(ids)
            since, more = page.new_state, page.more
        return documents

    async def _read_messages(self, index: CopyIndex, ids: Sequence[str]) -> None:
        expunged = set(ids)
        async for each in self._client.iter_selected_messages(self._account_id, ids):
            expunged.discard(each.id)
            self._add(index, each)
        for message_id in expunged:
            index.remove_original(message_id)

    def _add(self, index: CopyIndex, message: message_pb2.Message) -> None:
        if message.modseq > self._modseq:
            self._recent_messages.add(message.id)
        # A membership that is newer than the list of mailboxes waits for the next scan, because
        # this one may lack the messages that precede it.
        known = [
            each
            for each in message.memberships
            if each.uid < self._uid_next.get(each.mailbox_id, 0)
        ]
        is_settled = len(known) == len(message.memberships)
        if not is_settled:
            del message.memberships[:]
            message.memberships.extend(known)
        index.put_original(message, compare=is_settled)
