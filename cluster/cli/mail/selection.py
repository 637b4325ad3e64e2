"""Finds the messages of an account that match a query."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from functools import cached_property

from mailraft.client import AsyncClient, MessageView, paths
from mailraft.client.calls import Messages
from mailraft.cluster.cli.mail.query import MessageQuery
from mailraft.v1 import common_pb2, mailbox_pb2, message_pb2, search_pb2
from mailraft.wire import errors
from mailraft.wire.limits import PAGE_SIZE_MAX


class MessageSelection:
    """The messages that match a query, resolved against a snapshot of the account's mailboxes.

    With `missing_ok`, a mailbox that does not exist counts as empty, and its name is added to
    `missing_mailboxes`.
    """

    def __init__(
        self,
        client: AsyncClient,
        account: str,
        query: MessageQuery,
        mailboxes: Sequence[mailbox_pb2.Mailbox],
        *,
        missing_ok: bool = False,
    ) -> None:
        self._client, self._account, self._query = client, account, query
        self._mailboxes, self._missing_ok = mailboxes, missing_ok
        self.missing_mailboxes: set[str] = set()
        name = query.mailbox or ("INBOX" if query.uids else "")
        self._mailbox = self._find_queried(name) if name else None
        self._is_empty = name in self.missing_mailboxes
        self.mailbox_id = self._mailbox.id if self._mailbox else ""  # Empty means all mailboxes.
        self._filter = query.build_filter(lambda each: self._find_queried(each).id)

    @cached_property
    def paths(self) -> dict[str, str]:
        """The paths of all mailboxes of the account, by mailbox ID."""
        return paths.build_paths(self._mailboxes)

    def find(self, name: str) -> mailbox_pb2.Mailbox:
        return paths.find(self._mailboxes, name)

    def _find_queried(self, name: str) -> mailbox_pb2.Mailbox:
        try:
            return self.find(name)
        except errors.MailboxNotFoundError:
            if not self._missing_ok:
                raise
            self.missing_mailboxes.add(name)
            return mailbox_pb2.Mailbox()

    def filter_memberships(self, message: message_pb2.Message) -> list[message_pb2.Membership]:
        """Return the message's memberships in the queried mailbox, or all if the query names
        none.
        """
        return [each for each in message.memberships if self.mailbox_id in ("", each.mailbox_id)]

    async def iter_messages(
        self, view: MessageView = MessageView.BASIC
    ) -> AsyncGenerator[message_pb2.Message]:
        """Yield the matching messages: newest first for a search, otherwise in the order requested.

        Raises MessageNotFoundError if any requested ID does not exist, or if none of the requested
        UIDs exists.
        """
        if self._is_empty:
            return
        if self._query.ids or self._query.uids:
            matches = self._fetch_by_id_or_uid(view)
        else:
            matches = self._client.iter_search(
                self._account,
                self._filter,
                mailbox_id=self.mailbox_id,
                page_size=PAGE_SIZE_MAX,
                view=view,
            )
        async for each in matches:
            yield each

    async def search_with_snippets(
        self, count: int, view: MessageView
    ) -> tuple[list[message_pb2.Message], dict[str, search_pb2.SearchSnippet]]:
        """Return the newest `count` matches of a search, and their snippets by message ID."""
        messages: list[message_pb2.Message] = []
        snippets: dict[str, search_pb2.SearchSnippet] = {}
        page_token = ""
        while not self._is_empty:
            page = await self._client.search_messages(
                self._account,
                self._filter,
                mailbox_id=self.mailbox_id,
                page_token=page_token,
                snippets=True,
                page_size=min(count - len(messages), PAGE_SIZE_MAX),
                view=view,
            )
            messages += page.messages
            snippets.update(page.snippets)
            page_token = page.next_page_token
            if not page_token or len(messages) >= count:
                break
        return messages, snippets

    async def _fetch_by_id_or_uid(self, view: MessageView) -> AsyncGenerator[message_pb2.Message]:
        ids = list(dict.fromkeys(self._query.ids))
        batches: list[Messages] = [
            ids[start : start + PAGE_SIZE_MAX] for start in range(0, len(ids), PAGE_SIZE_MAX)
        ]
        if self._query.uids and self._mailbox is not None:
            batches.append(
                build_uid_set(self._mailbox.id, self._mailbox.uid_validity, self._query.uids)
            )
        for batch in batches:
            page_token, count = "", 0
            while True:
                page = await self._client.get_messages(
                    self._account, batch, page_token=page_token, view=view
                )
                missing = [
                    *page.not_found_ids,
                    *(m.id for m in page.messages if not self.filter_memberships(m)),
                ]
                if missing:
                    raise errors.MessageNotFoundError(f"no such message: {', '.join(missing)}")
                for each in page.messages:
                    yield each
                count += len(page.messages)
                page_token = page.next_page_token
                if not page_token:
                    break
            if not count:
                path = self.paths[self.mailbox_id]
                raise errors.MessageNotFoundError(f"no message with that UID in {path}")


async def select_messages(
    client: AsyncClient, account: str, query: MessageQuery, *, missing_ok: bool = False
) -> MessageSelection:
    """Resolve a query against the account's mailboxes.

    Raises MailboxNotFoundError if the query names a mailbox that does not exist, unless
    `missing_ok` is set.
    """
    mailboxes = await client.list_mailboxes(account)
    return MessageSelection(client, account, query, mailboxes, missing_ok=missing_ok)


def build_uid_set(
    mailbox_id: str, uid_validity: int, pairs: Iterable[tuple[int, int]]
) -> common_pb2.UidSet:
    """Build a sorted UidSet from inclusive UID ranges, merging those that overlap or touch."""
    ranges: list[int] = []
    for first, last in sorted(pairs):
        if ranges and first <= ranges[-1] + 1:
            ranges[-1] = max(ranges[-1], last)
        else:
            ranges += (first, last)
    return common_pb2.UidSet(mailbox_id=mailbox_id, uid_validity=uid_validity, ranges=ranges)
