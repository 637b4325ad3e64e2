"""The methods of AsyncClient for messages."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import datetime
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.bodies import BodyCalls
from mailraft.client.calls import Mailbox, Messages
from mailraft.client.incarnations import Guard
from mailraft.client.options import (
    ListArgs,
    MessageView,
    ReadArgs,
    WriteArgs,
)
from mailraft.client.results import NewMessage, Page, Receipt, Recipient, receipt_of, with_refused
from mailraft.v1 import (
    common_pb2,
    delivery_pb2,
    message_pb2,
    message_service_pb2,
)
from mailraft.wire import errors, limits


class MessageCalls(BodyCalls):
    """The client methods for messages."""

    async def deliver(
        self,
        raw: bytes,
        to: Sequence[str | Recipient],
        *,
        keywords: Sequence[str] = (),
        internal_time: datetime | None = None,
        **args: Unpack[WriteArgs],
    ) -> Receipt:
        """Delivers one mail to the INBOX of each recipient, or where the Recipient says.

        With one recipient its error is raised. With several each has its own outcome, also where
        nobody could be reached: see Receipt.failed and Receipt.raise_for_failures(). `if_in_state`
        is not allowed. keywords: for all. internal_time: None for the leader's time. Above 1 MiB it
        is uploaded to each recipient's account first, one after the other, and deadline_s is of
        each of these calls. Raises MessageTooLargeError above 50 MiB.
        """
        rejected: dict[str, errors.MailraftError] = {}
        requested = receipt = None
        if len(raw) > limits.UPLOAD_ABOVE_BYTES:
            args["request_id"], requested = calls.request_id(args), calls.recipients(to)
            to, rejected = await self._upload_for(raw, requested, args)
            raw = b""
        if to or not rejected:
            delivery = calls.delivery(raw, to, keywords, internal_time, args, self._packing())
            if self._guard is not None:
                await self._guard_recipient(self._guard, delivery, args)
            transport, options = self._transport, self._write_options(args)
            end_s = time.monotonic() + self._deadline_s(args)
            with transport.abort_on_close():
                dispatcher = transport.dispatcher or await transport.connect(end_s)
                result = await dispatcher.deliver(delivery, options, end_s)
            receipt = receipt_of(delivery, result)
            for recipient in receipt.recipients:
                self._session.observe(recipient.account_id, recipient.state)
        if requested is not None:
            receipt = with_refused(args["request_id"], requested, receipt, rejected)
        assert receipt is not None
        if len(receipt.recipients) == 1:
            receipt.raise_for_failures()
        return receipt

    async def _guard_recipient(
        self, guard: Guard, delivery: delivery_pb2.Delivery, args: WriteArgs
    ) -> None:
        for each in delivery.recipients:
            if each.account_id == guard.account_id:
                each.incarnation = guard.incarnation
                if len(delivery.recipients) == 1:  # an error must not affect other recipients
                    await self._check_before_write(guard.account_id, args)

    async def append(
        self,
        account_id: str,
        messages: Sequence[bytes | NewMessage],
        mailbox: Mailbox = calls.INBOX,
        **args: Unpack[WriteArgs],
    ) -> Sequence[delivery_pb2.AppendedMessage]:
        """Appends messages to a mailbox, all or none, in this order; at most 256 and 4 MiB. Those
        above 1 MiB do not count for that, up to 50 MiB each: they are uploaded first.

        Raises MailboxNotFoundError, OverQuotaError, MessageTooLargeError.
        """
        args["request_id"] = calls.request_id(args)
        messages = await self._upload_large(account_id, messages, args)
        packing = self._packing()
        items = [calls.append_item(each, mailbox, packing) for each in messages]
        request = delivery_pb2.AppendMessagesRequest(account_id=account_id, messages=items)
        reply: delivery_pb2.AppendMessagesResponse = await self._write(request, args)
        return calls.met(reply.served, reply.messages)

    async def get_message(
        self,
        account_id: str,
        message_id: str,
        *,
        view: MessageView = MessageView.BASIC,
        **args: Unpack[ReadArgs],
    ) -> message_pb2.Message:
        """One message, without its bytes. Raises MessageNotFoundError."""
        request = message_service_pb2.GetMessageRequest(
            account_id=account_id,
            message_id=message_id,
            view=message_pb2.MessageView.ValueType(view),
        )
        reply: message_service_pb2.GetMessageResponse = await self._read(request, args)
        return reply.message

    async def get_messages(
        self,
        account_id: str,
        messages: Sequence[str] | common_pb2.UidSet,
        *,
        page_token: str = "",
        view: MessageView = MessageView.BASIC,
        **args: Unpack[ReadArgs],
    ) -> Page:
        """Messages by at most 1,000 ids, in that order, or by UIDs of one mailbox, in UID order.

        A page ends where the reply is full: go on with its next_page_token. Ids that do not exist
        are in Page.not_found_ids, UIDs that do not are passed over. Raises MailboxNotFoundError,
        UidValidityMismatchError.
        """
        request = message_service_pb2.BatchGetMessagesRequest(
            account_id=account_id,
            messages=calls.selector(messages),
            view=message_pb2.MessageView.ValueType(view),
            page_token=page_token,
        )
        reply: message_service_pb2.BatchGetMessagesResponse = await self._read(request, args)
        return Page(
            reply.messages, reply.next_page_token, reply.state, reply.served, reply.not_found_ids
        )

    async def list_messages(
        self,
        account_id: str,
        mailbox: Mailbox = calls.INBOX,
        *,
        page_token: str = "",
        **args: Unpack[ListArgs],
    ) -> Page:
        """One page of a mailbox, at the same cost wherever it is in a mailbox of any size.

        page_token: of the page before, with the same other arguments (BadPageTokenError); it stays
        valid while mail arrives and goes. Raises MailboxNotFoundError, UidValidityMismatchError,
        FilterUnsupportedError.
        """
        request = calls.list_messages(account_id, mailbox, page_token, args)
        reply: message_service_pb2.ListMessagesResponse = await self._read(request, args)
        return calls.page_of(reply)

    async def iter_messages(
        self, account_id: str, mailbox: Mailbox = calls.INBOX, **args: Unpack[ListArgs]
    ) -> AsyncGenerator[message_pb2.Message, None]:
        """Every message of a mailbox, page by page as list_messages: deadline_s is of a page.

        What is there from beginning to end comes exactly once.
        """
        page_token = ""
        while True:
            page = await self.list_messages(account_id, mailbox, page_token=page_token, **args)
            for message in page.messages:
                yield message
            page_token = page.next_page_token
            if not page_token:
                return

    async def list_uids(
        self, account_id: str, mailbox: Mailbox = calls.INBOX, **args: Unpack[ReadArgs]
    ) -> Sequence[tuple[int, int]]:
        """All UIDs of a mailbox as inclusive ranges; read page by page, so not at one state."""
        found: list[tuple[int, int]] = []
        page_token = ""
        while True:
            request = message_service_pb2.ListUidsRequest(
                account_id=account_id, page_token=page_token
            )
            calls.name_mailbox(request, mailbox)
            reply: message_service_pb2.ListUidsResponse = await self._read(request, args)
            found += zip(reply.ranges[::2], reply.ranges[1::2], strict=True)
            page_token = reply.next_page_token
            if not page_token:
                return found

    async def get_threads(
        self, account_id: str, thread_ids: Sequence[str], **args: Unpack[ReadArgs]
    ) -> Sequence[message_pb2.Thread]:
        """The messages of threads, at most 100, oldest first; those that are gone are left out."""
        request = message_service_pb2.BatchGetThreadsRequest(
            account_id=account_id, thread_ids=calls.listed(thread_ids, "thread_ids")
        )
        reply: message_service_pb2.BatchGetThreadsResponse = await self._read(request, args)
        return reply.threads

    async def modify_keywords(
        self,
        account_id: str,
        messages: Messages,
        *,
        add: Sequence[str] = (),
        remove: Sequence[str] = (),
        replace: Sequence[str] | None = None,
        unchanged_since: int | None = None,
        deleted: bool | None = None,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.ModifyKeywordsResponse:
        r"""Adds and removes keywords, or replaces them all (an empty list: by none).

        unchanged_since: leave alone what changed after this MODSEQ; the reply's modified_ids and
        modified_ranges name it. deleted: by UIDs only, set or clear the flag \Deleted in that
        mailbox in the same step. Raises MailboxNotFoundError, UidValidityMismatchError,
        LimitReachedError.
        """
        request = message_service_pb2.ModifyKeywordsRequest(
            account_id=account_id,
            messages=calls.selector(messages),
            add=calls.listed(add, "add"),
            remove=calls.listed(remove, "remove"),
            replace=None
            if replace is None
            else message_service_pb2.KeywordSet(keywords=calls.listed(replace, "replace")),
            unchanged_since=unchanged_since,
            deleted=deleted,
        )
        reply: message_service_pb2.ModifyKeywordsResponse = await self._write_all(request, args)
        return reply

    async def update_memberships(
        self,
        account_id: str,
        messages: Messages,
        *,
        add: Sequence[Mailbox] = (),
        remove: Sequence[Mailbox] = (),
        deleted: Mapping[str, bool] | None = None,
        unchanged_since: int | None = None,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.UpdateMembershipsResponse:
        r"""Puts messages into mailboxes, takes them out of others, and sets or clears the
        flag \Deleted in some, in one step.

        Raises LastMembershipError if a message would be left in no mailbox, MailboxNotFoundError,
        UidValidityMismatchError.
        """
        request = message_service_pb2.UpdateMembershipsRequest(
            account_id=account_id,
            messages=calls.selector(messages),
            add=[calls.target(each) for each in calls.listed(add, "add")],
            remove_mailbox_ids=[
                await self._mailbox_id(account_id, each, args)
                for each in calls.listed(remove, "remove")
            ],
            deleted=[
                message_service_pb2.DeletedMark(
                    mailbox_id=await self._mailbox_id(account_id, each, args), deleted=flag
                )
                for each, flag in (deleted or {}).items()
            ],
            unchanged_since=unchanged_since,
        )
        reply: message_service_pb2.UpdateMembershipsResponse
        reply = await self._write_all(request, args)
        return reply

    async def move_messages(
        self,
        account_id: str,
        messages: Messages,
        to: Mailbox,
        *,
        source: Mailbox = "",
        duplicate: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.MoveMessagesResponse:
        """Moves messages: at every moment each is in exactly one of the two mailboxes.

        source: by ids the mailbox to take them out of; by UIDs it is known.
        duplicate: if the target already holds a message, add a duplicate with a new UID; this
        needs feature level 4. Raises MailboxNotFoundError, UidValidityMismatchError.
        """
        request = message_service_pb2.MoveMessagesRequest(
            account_id=account_id,
            messages=calls.selector(messages),
            source_mailbox_id=await self._mailbox_id(account_id, source, args),
            target=calls.target(to),
            duplicate=duplicate,
        )
        reply: message_service_pb2.MoveMessagesResponse = await self._write_all(request, args)
        return reply

    async def copy_messages(
        self,
        account_id: str,
        messages: Messages,
        to: Mailbox,
        *,
        duplicate: bool = False,
        exceed_quota: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.CopyMessagesResponse:
        """Puts messages into one mailbox more, or (duplicate) makes new ones of the same bytes.

        exceed_quota: duplicates may raise the usage to twice the quota (from feature level 4).
        Raises MailboxNotFoundError, UidValidityMismatchError, OverQuotaError (duplicate).
        """
        duplicates, links = (
            message_service_pb2.COPY_MODE_DUPLICATE,
            message_service_pb2.COPY_MODE_LINK,
        )
        request = message_service_pb2.CopyMessagesRequest(
            account_id=account_id,
            messages=calls.selector(messages),
            target=calls.target(to),
            mode=duplicates if duplicate else links,
            exceed_quota=exceed_quota,
        )
        reply: message_service_pb2.CopyMessagesResponse = await self._write_all(request, args)
        return reply

    async def expunge_messages(
        self,
        account_id: str,
        messages: Messages,
        *,
        only_deleted: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.ExpungeMessagesResponse:
        r"""Removes messages: by ids from all their mailboxes, by UIDs from that one.

        only_deleted: by UIDs, only those with the flag \Deleted there. They can be brought back for
        a while: undelete_messages. Raises MailboxNotFoundError, UidValidityMismatchError.
        """
        request = message_service_pb2.ExpungeMessagesRequest(
            account_id=account_id, messages=calls.selector(messages), only_deleted=only_deleted
        )
        reply: message_service_pb2.ExpungeMessagesResponse = await self._write_all(request, args)
        return reply

    async def undelete_messages(
        self,
        account_id: str,
        messages: Sequence[str] | message_service_pb2.ExpungedSince,
        *,
        to: Mailbox | None = None,
        validate_only: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.UndeleteMessagesResponse:
        """Brings expunged messages back, under their ids and with new UIDs: by ids, or what was
        expunged since a time, newest first, at most 1,000 a call (the reply's `more`).

        to: None for where they were. validate_only: only say which could be brought back. Raises
        MailboxNotFoundError, OverQuotaError.
        """
        request = message_service_pb2.UndeleteMessagesRequest(
            account_id=account_id,
            target=None if to is None else calls.target(to),
            validate_only=validate_only,
        )
        if isinstance(messages, message_service_pb2.ExpungedSince):
            request.expunged.CopyFrom(messages)
        else:
            request.ids.CopyFrom(calls.message_ids(messages))
        reply: message_service_pb2.UndeleteMessagesResponse = await self._write(request, args)
        return calls.met(reply.served, reply)

    async def wait_committed(
        self, account_id: str, request_id: bytes, *, deadline_s: float = calls.WAIT_S
    ) -> bool:
        """Waits until it is certain what became of a mutation: True if it is committed, False if it
        was lost and cannot appear any more. Raises CommitUnknownError when the deadline passes.

        Of a call in several steps it looks at the first alone: repeat the call instead.
        """
        request = message_service_pb2.WaitCommittedRequest(
            account_id=account_id,
            read_options=common_pb2.ReadOptions(
                consistency=common_pb2.CONSISTENCY_LINEARIZABLE,
            ),
            request_id=request_id,
        )
        if guard := self._guard_of(account_id):
            request.read_options.incarnation = guard.incarnation
        reply: message_service_pb2.WaitCommittedResponse
        reply = await self._send(request, deadline_s)
        self._session.observe(account_id, reply.state)
        return reply.outcome == message_service_pb2.WAIT_OUTCOME_COMMITTED
