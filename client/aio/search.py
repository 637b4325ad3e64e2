"""The methods of AsyncClient that search for messages and query sorted lists of them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.calls import Mailbox
from mailraft.client.options import MessageView, QueryArgs, ReadArgs, SearchArgs
from mailraft.client.results import Page
from mailraft.v1 import message_pb2, query_pb2, search_pb2
from mailraft.wire import limits


def _build_query(mailbox: Mailbox | None, args: QueryArgs) -> query_pb2.MessageQuery:
    query = calls.build_query(mailbox, args)
    if text := args.get("search"):
        typed = search_pb2.SearchString(text=text, time_zone=args.get("time_zone", ""))
        condition = search_pb2.MessageFilter(search=typed)
        if query.HasField("filter"):
            both = search_pb2.FilterList(filters=[query.filter, condition])
            condition = search_pb2.MessageFilter(all_of=both)
        query.filter.CopyFrom(condition)
    return query


class SearchCalls(ClientBase):
    """The part of the client API that searches the messages of an account."""

    async def query_messages(
        self,
        account_id: str,
        mailbox: Mailbox | None = calls.INBOX,
        *,
        position: int = 0,
        anchor: str = "",
        anchor_offset: int = 0,
        limit: int = 50,
        **args: Unpack[QueryArgs],
    ) -> query_pb2.QueryMessagesResponse:
        """Return a page of the messages or threads of a mailbox, or with None, of all mailboxes.

        The result has the `rows`, their `position`, the `total` of the list and its `state`. The
        page starts at `position`, which counts from the end if it is negative, or `anchor_offset`
        rows after the message or thread whose id is `anchor`. Raises MailboxNotFoundError, or
        MessageNotFoundError if the anchor is not in the list.
        """
        request = query_pb2.QueryMessagesRequest(
            account_id=account_id,
            query=_build_query(mailbox, args),
            include_snippets=args.get("snippets", False),
            position=position,
            anchor=anchor,
            anchor_offset=anchor_offset,
            limit=limit,
            view=message_pb2.MessageView.ValueType(args.get("view", MessageView.FULL)),
        )
        response: query_pb2.QueryMessagesResponse = await self._read(request, args)
        return response

    async def list_query_changes(
        self,
        account_id: str,
        mailbox: Mailbox | None = calls.INBOX,
        *,
        since_state: str,
        max_changes: int = 0,
        **args: Unpack[QueryArgs],
    ) -> query_pb2.ListQueryChangesResponse:
        """Return the changes to a list that query_messages returned with the same options.

        Remove the rows with `removed_ids`, and then insert each row of `added` at its position.
        After StateTooOldError, or LimitReachedError for more than `max_changes` (at most 2,000),
        query the list again.
        """
        request = query_pb2.ListQueryChangesRequest(
            account_id=account_id,
            query=_build_query(mailbox, args),
            include_snippets=args.get("snippets", False),
            since_state=since_state,
            max_changes=max_changes,
            view=message_pb2.MessageView.ValueType(args.get("view", MessageView.FULL)),
        )
        response: query_pb2.ListQueryChangesResponse = await self._read(request, args)
        return response

    async def search_messages(
        self,
        account_id: str,
        only: search_pb2.MessageFilter | None = None,
        *,
        mailbox_id: Mailbox = "",
        page_token: str = "",
        snippets: bool = False,
        **args: Unpack[SearchArgs],
    ) -> Page:
        """Return one page of the messages that match the filter `only`, in one mailbox or in all.

        A page can be empty even though more pages follow. With `snippets`, the page also shows
        where each message matches, unless a node older than 0.5.0 has served it. Raises
        FilterUnsupportedError, MailboxNotFoundError or BadPageTokenError.
        """
        resolved_id = await self._resolve_mailbox_id(account_id, mailbox_id, args)
        request = calls.build_search_request(account_id, only, resolved_id, page_token, args)
        request.include_snippets = snippets
        response: search_pb2.SearchMessagesResponse = await self._read(request, args)
        return Page(
            response.messages,
            response.next_page_token,
            response.state,
            response.served,
            snippets={each.message_id: each for each in response.snippets},
        )

    async def iter_search(
        self,
        account_id: str,
        only: search_pb2.MessageFilter | None = None,
        *,
        mailbox_id: Mailbox = "",
        **args: Unpack[SearchArgs],
    ) -> AsyncGenerator[message_pb2.Message]:
        """Yield every message that matches the filter `only`, fetching pages with
        search_messages.
        """
        mailbox_id = await self._resolve_mailbox_id(account_id, mailbox_id, args)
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
        """Return the UIDs of a mailbox's messages that match `only`, as ascending inclusive ranges.

        This needs far fewer calls than iter_search. `deadline_s` applies to each call.
        """
        request = search_pb2.SearchMessagesRequest(
            account_id=account_id,
            mailbox_id=await self._resolve_mailbox_id(account_id, mailbox, args),
            filter=only,
            sort=[search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_UID)],
            page_size=limits.PAGE_SIZE_MAX,
            uids_only=True,
        )
        ranges: list[tuple[int, int]] = []
        while True:
            response: search_pb2.SearchMessagesResponse = await self._read(request, args)
            calls.add_uids(ranges, response, request.mailbox_id)
            request.page_token = response.next_page_token
            if not request.page_token:
                return ranges

    async def sort_uids(
        self,
        account_id: str,
        mailbox: Mailbox,
        uids: Sequence[int],
        criteria: Sequence[tuple[str, bool]],
        *,
        uid_validity: int,
        sizes_bytes: Sequence[int] = (),
        **args: Unpack[ReadArgs],
    ) -> list[int]:
        """Return those of up to 100,000 ascending UIDs that exist, in an order of IMAP SORT.

        A criterion is a key such as "SUBJECT", and whether it is reversed. "SIZE" compares
        `sizes_bytes`, which has an item for each UID. Raises UidValidityMismatchError, or
        UnimplementedError if a server is older than 0.7.0.
        """
        request = query_pb2.SortUidsRequest(
            account_id=account_id,
            mailbox_id=await self._resolve_mailbox_id(account_id, mailbox, args),
            uid_validity=uid_validity,
            uids=uids,
            criteria=[
                query_pb2.SortCriterion(key=key, reverse=reverse) for key, reverse in criteria
            ],
            sizes_bytes=sizes_bytes,
        )
        response: query_pb2.SortUidsResponse = await self._read(request, args)
        return response.uids[:]
