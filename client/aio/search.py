"""The methods of AsyncClient for search."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.base import Base
from mailraft.client.calls import Mailbox
from mailraft.client.options import (
    ReadArgs,
    SearchArgs,
)
from mailraft.client.results import Page
from mailraft.v1 import (
    message_pb2,
    search_pb2,
)
from mailraft.wire import limits


class SearchCalls(Base):
    """The client methods for search."""

    async def search_messages(
        self,
        account_id: str,
        only: search_pb2.MessageFilter | None = None,
        *,
        mailbox_id: Mailbox = "",
        page_token: str = "",
        **args: Unpack[SearchArgs],
    ) -> Page:
        """One page of what matches, in one mailbox or all; a page may be empty and not the last.

        Raises FilterUnsupportedError, MailboxNotFoundError, BadPageTokenError.
        """
        found_id = await self._mailbox_id(account_id, mailbox_id, args)
        request = calls.search(account_id, only, found_id, page_token, args)
        reply: search_pb2.SearchMessagesResponse = await self._read(request, args)
        return Page(reply.messages, reply.next_page_token, reply.state, reply.served)

    async def iter_search(
        self,
        account_id: str,
        only: search_pb2.MessageFilter | None = None,
        *,
        mailbox_id: Mailbox = "",
        **args: Unpack[SearchArgs],
    ) -> AsyncGenerator[message_pb2.Message, None]:
        """Every message that matches, page by page as search_messages."""
        mailbox_id = await self._mailbox_id(account_id, mailbox_id, args)
        page_token = ""
        while True:
            page = await self.search_messages(
                account_id, only, mailbox_id=mailbox_id, page_token=page_token, **args
            )
            for message in page.messages:
                yield message
            page_token = page.next_page_token
            if not page_token:
                return

    async def search_uids(
        self,
        account_id: str,
        only: search_pb2.MessageFilter,
        mailbox: Mailbox = calls.INBOX,
        **args: Unpack[ReadArgs],
    ) -> Sequence[tuple[int, int]]:
        """The UIDs of all that matches in a mailbox, as rising inclusive ranges, in far fewer calls
        than iter_search takes. deadline_s is of each.
        """
        request = search_pb2.SearchMessagesRequest(
            account_id=account_id,
            mailbox_id=await self._mailbox_id(account_id, mailbox, args),
            filter=only,
            sort=[search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_UID)],
            page_size=limits.PAGE_SIZE_MAX,
            uids_only=True,
        )
        found: list[tuple[int, int]] = []
        while True:
            reply: search_pb2.SearchMessagesResponse = await self._read(request, args)
            calls.add_uids(found, reply, request.mailbox_id)
            request.page_token = reply.next_page_token
            if not request.page_token:
                return found
