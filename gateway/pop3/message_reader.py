"""Reads the messages of a POP3 session, and reads ahead for a client that takes them in order."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import Final

from mailraft.client import AsyncClient, MessageView, Page, errors
from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.gateway.mailboxes.read_ahead import ONE_BODY_BYTES, DownloadBudget
from mailraft.gateway.pop3.listing import InboxListing
from mailraft.wire import limits

# A page is discarded after this time. This frees the memory of an idle client, and limits how long
# a message can be retrieved after another session has expunged it.
PAGE_LIFETIME_S: Final = 1.0
# Reading ahead begins after this many messages were requested in order.
_IN_ORDER_MIN: Final = 3


class MessageReader:
    """Opens messages by their index in a listing.

    A page has twice as many messages as the client took from the previous one, so little is read in
    vain for a client that is slow or stops early.
    """

    def __init__(
        self, client: AsyncClient, account: str, listing: InboxListing, budget: DownloadBudget
    ) -> None:
        self._client, self._account, self._listing, self._budget = client, account, listing, budget
        self._last_index, self._in_order_count, self._taken_count = -1, 0, 0
        self._unread: dict[int, tuple[Page, int]] = {}  # The positions in the page, by UID.
        self._resources = ExitStack()

    def is_in_memory(self, index: int) -> bool:
        """Return whether a message has been read ahead together with its body."""
        found = self._unread.get(self._listing.uids[index])
        if found is None:
            return False
        page, position = found
        return page.has_body(position)

    async def open_header(self, index: int) -> MessageContent:
        """Return a message with its header, which needs no cold body."""
        uid_set = self._listing.to_uid_set([self._listing.uids[index]])
        page = await self._client.get_messages(self._account, uid_set, view=MessageView.HEADER)
        if not page.messages:
            raise errors.MessageNotFoundError
        return MessageContent(self._client, self._account, page.messages[0])

    async def open(self, index: int) -> MessageContent:
        """Return a message, with its body if that is small. Raises MessageNotFoundError."""
        self._in_order_count = self._in_order_count + 1 if index == self._last_index + 1 else 1
        self._last_index, uid = index, self._listing.uids[index]
        if uid not in self._unread:
            await self._read_page(index)
        found = self._unread.pop(uid, None)
        if not self._unread:
            self._discard_page()
        if found is None:
            raise errors.MessageNotFoundError
        page, position = found
        self._taken_count += 1
        stored = page.decode_body(position)
        return MessageContent(self._client, self._account, page.messages[position], stored=stored)

    def _discard_page(self) -> None:
        """Release the messages that were read ahead, and their share of the budget."""
        self._unread = {}
        self._resources.close()

    async def _read_page(self, index: int) -> None:
        self._discard_page()
        listing, count = self._listing, 1
        if self._in_order_count > _IN_ORDER_MIN:
            count = min(max(2 * self._taken_count, 1), limits.BODY_PAGE_MESSAGES_MAX)
        self._taken_count = 0
        # A page starts at its lowest UID, and an imported POP3 order need not be ascending.
        uids = [each for each in listing.uids[index : index + count] if each >= listing.uids[index]]
        with ExitStack() as resources:
            page_bytes = ONE_BODY_BYTES
            if len(uids) > 1:
                page_bytes = resources.enter_context(self._budget.reserve(self._account))
            page = await self._client.get_messages(
                self._account, listing.to_uid_set(uids), body_page_bytes=page_bytes
            )
            timer = asyncio.get_running_loop().call_later(PAGE_LIFETIME_S, self._discard_page)
            resources.callback(timer.cancel)
            self._resources = resources.pop_all()
        self._unread = {
            membership.uid: (page, position)
            for position, message in enumerate(page.messages)
            for membership in message.memberships[:]
            if membership.mailbox_id == listing.mailbox_id
        }
