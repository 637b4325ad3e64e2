"""The methods of AsyncClient that deliver, read and modify messages."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import datetime
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.bodies import BodyCalls
from mailraft.client.aio.flags import FlagCalls
from mailraft.client.calls import Mailbox, Messages
from mailraft.client.documents import DocumentChange, build_changes
from mailraft.client.feed import ChangeCause
from mailraft.client.incarnations import IncarnationGuard
from mailraft.client.options import ListArgs, MessageView, ReadArgs, WriteArgs
from mailraft.client.results import (
    NewMessage,
    Page,
    Receipt,
    Recipient,
    build_receipt,
    merge_rejections,
)
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2, message_pb2, message_service_pb2
from mailraft.wire import bodies, errors, feature_levels, limits

# A node serves no other client while it reads the messages of one request.
_IDS_PER_READ = 200


class MessageCalls(BodyCalls, FlagCalls):
    """The part of the client API that delivers, reads and modifies messages.

    A mutation selects messages by at most 1,000 ids, or by any number of UIDs of one mailbox. UIDs
    are processed in steps of 1,000. Each step is atomic, but an error can leave earlier steps
    applied. modify_keywords and move_messages also accept a ThreadSelector (feature level 6), and
    process a long thread in such steps.
    """

    async def deliver(
        self,
        raw: bytes,
        to: Sequence[str | Recipient],
        *,
        keywords: Sequence[str] = (),
        internal_time: datetime | None = None,
        **args: Unpack[WriteArgs],
    ) -> Receipt:
        """Deliver a message to each recipient's INBOX, or to the mailboxes that a Recipient names.

        With one recipient, a failure is raised. With several, each has its own result in the
        receipt, even if the cluster is unreachable; see Receipt.failed and
        Receipt.raise_for_failures().

        `keywords` apply to all recipients. `internal_time` defaults to the leader's current time.
        `if_in_state` is not allowed. A message larger than 1 MiB is first uploaded to one
        recipient's account after another, and `deadline_s` applies to each of these calls.

        Raises MessageTooLargeError for a message larger than 50 MiB.
        """
        self._refuse_principal("deliver")
        rejected: dict[str, errors.MailraftError] = {}
        requested = receipt = None
        if len(raw) > limits.UPLOAD_ABOVE_BYTES:
            args["request_id"], requested = calls.get_request_id(args), calls.to_recipients(to)
            to, rejected = await self._upload_to_recipients(raw, requested, args)
            raw = b""
        if to or not rejected:
            delivery = calls.build_delivery(
                raw, to, keywords, internal_time, args, self._get_compression()
            )
            needed = feature_levels.RECIPIENT_PRECONDITIONS
            if self._transport.feature_level < needed and calls.has_precondition(delivery):
                await self._require_feature_level(needed, args)
            if self._guard is not None:
                await self._guard_recipient(self._guard, delivery, args)
            transport, options = self._transport, self._build_write_options(args)
            end_s = time.monotonic() + self._get_deadline_s(args)
            with transport.abort_on_close():
                dispatcher = transport.dispatcher or await transport.connect(end_s)
                result = await dispatcher.deliver(delivery, options, end_s)
            receipt = build_receipt(delivery, result)
            for recipient in receipt.recipients:
                self._session.observe(recipient.account_id, recipient.state)
        if requested is not None:
            receipt = merge_rejections(args["request_id"], requested, receipt, rejected)
        assert receipt is not None
        if len(receipt.recipients) == 1:
            receipt.raise_for_failures()
        return receipt

    async def _guard_recipient(
        self, guard: IncarnationGuard, delivery: delivery_pb2.Delivery, args: WriteArgs
    ) -> None:
        for each in delivery.recipients:
            if each.account_id == guard.account_id:
                each.incarnation = guard.incarnation
                if len(delivery.recipients) == 1:  # An error must not affect other recipients.
                    await self._check_before_write(guard.account_id, args)

    async def append(
        self,
        account_id: str,
        messages: Sequence[bytes | NewMessage],
        mailbox: Mailbox = calls.INBOX,
        *,
        documents: Sequence[DocumentChange] = (),
        ignore_quota: bool = False,
        quota_grace_bytes: int = 0,
        cause: ChangeCause = ChangeCause.UNSPECIFIED,
        replace_message_id: str = "",
        **args: Unpack[WriteArgs],
    ) -> Sequence[delivery_pb2.AppendedMessage]:
        """Append messages to a mailbox atomically and in order, and return the result for each.

        One call takes at most 256 messages and 4 MiB. A message larger than 1 MiB, up to 50 MiB, is
        uploaded first and does not count toward the size limit.

        `documents` are changed atomically with the messages, and count toward the 4 MiB. With
        `ignore_quota` (feature level 5), the messages are stored even if they exceed the quota.
        With `quota_grace_bytes` (feature level 5), they may exceed the storage quota by that much
        if the account is still below it. `cause` is what watch_feed reports instead of APPENDED.
        The message `replace_message_id` (feature level 6) is expunged in the same step, and the
        call raises MessageNotFoundError if it does not exist.

        Raises MailboxNotFoundError, OverQuotaError or MessageTooLargeError, and with `documents`
        also the errors of write_documents.
        """
        args["request_id"] = calls.get_request_id(args)
        changes = build_changes(documents)
        if changes:
            await self._require_feature_level(feature_levels.DOCUMENTS, args)
        if replace_message_id:
            await self._require_feature_level(feature_levels.SUBMISSIONS, args)
        messages = await self._upload_large(
            account_id, messages, args, ignore_quota=ignore_quota or quota_grace_bytes > 0
        )
        packing = self._get_compression()
        items = [calls.build_append_item(each, mailbox, packing) for each in messages]
        request = delivery_pb2.AppendMessagesRequest(
            account_id=account_id,
            messages=items,
            document_changes=changes,
            ignore_quota=ignore_quota,
            quota_grace_bytes=quota_grace_bytes,
            cause=change_pb2.ChangeCause.ValueType(cause),
            replace_message_id=replace_message_id,
        )
        response: delivery_pb2.AppendMessagesResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.messages)

    async def get_message(
        self,
        account_id: str,
        message_id: str,
        *,
        view: MessageView = MessageView.BASIC,
        **args: Unpack[ReadArgs],
    ) -> message_pb2.Message:
        """Return the metadata of one message, without its body. Raises MessageNotFoundError."""
        request = message_service_pb2.GetMessageRequest(
            account_id=account_id,
            message_id=message_id,
            view=message_pb2.MessageView.ValueType(view),
        )
        response: message_service_pb2.GetMessageResponse = await self._read(request, args)
        return response.message

    async def get_messages(
        self,
        account_id: str,
        messages: Sequence[str] | common_pb2.UidSet,
        *,
        page_token: str = "",
        view: MessageView = MessageView.BASIC,
        body_page_bytes: int = 0,
        include_imap_summaries: bool = False,
        compute_missing_summaries: bool = False,
        **args: Unpack[ReadArgs],
    ) -> Page:
        """Return one page of messages, selected by at most 1,000 ids or by UIDs of one mailbox.

        Messages come in the order of the ids, or in UID order. If the response is full, continue
        with the page's next_page_token. Unknown ids are listed in Page.not_found_ids, and unknown
        UIDs are skipped.

        With `body_page_bytes`, the page also has the bodies of messages of up to 256 KiB, and ends
        at about that size, or at 1 MiB. Read them with Page.decode_body.

        With `include_imap_summaries`, the messages that are in the search index have their
        imap_summary. `compute_missing_summaries` adds it to most others, by parsing them.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        request = message_service_pb2.BatchGetMessagesRequest(
            account_id=account_id,
            messages=calls.to_selector(messages),
            view=message_pb2.MessageView.ValueType(view),
            page_token=page_token,
            include_imap_summaries=include_imap_summaries,
            compute_missing_summaries=compute_missing_summaries,
        )
        if body_page_bytes:
            request.body_page_bytes = min(body_page_bytes, limits.BODY_PAGE_MAX_BYTES)
            request.accept_zstd, request.accept_dictionary = True, bodies.MAIL_DICTIONARY
        response: message_service_pb2.BatchGetMessagesResponse = await self._read(request, args)
        return Page(
            response.messages,
            response.next_page_token,
            response.state,
            response.served,
            response.not_found_ids,
            bodies=response.bodies,
            highest_modseq=response.highest_modseq,
        )

    async def fetch_small_bodies(
        self, account_id: str, message_ids: Sequence[str], **args: Unpack[ReadArgs]
    ) -> dict[str, bytes]:
        """Return the raw bytes of at most 1,000 messages by id, reading many with each call.

        The result lacks the messages that exceed 256 KiB, do not exist or cannot be read, and all
        messages if the node is older than 0.6.0. Use fetch_body for those, which reports the cause
        of a failure. `deadline_s` applies to each page.
        """
        found: dict[str, bytes] = {}
        page_token = ""
        while message_ids:
            page = await self.get_messages(
                account_id,
                message_ids,
                page_token=page_token,
                body_page_bytes=limits.BODY_PAGE_MAX_BYTES,
                **args,
            )
            for index, message in enumerate(page.messages):
                if (raw := page.decode_body(index)) is not None:
                    found[message.id] = raw
            if not (page_token := page.next_page_token):
                break
        return found

    async def iter_selected_messages(
        self,
        account_id: str,
        messages: Sequence[str] | common_pb2.UidSet,
        *,
        view: MessageView = MessageView.BASIC,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[message_pb2.Message]:
        """Yield the messages with the given ids or UIDs, fetching pages with get_messages.

        There may be any number of ids. Each message is yielded once, in the order of the ids or in
        UID order. Unknown ids and UIDs are skipped. `deadline_s` applies to each page.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        batches: list[Sequence[str] | common_pb2.UidSet]
        if isinstance(messages, common_pb2.UidSet):
            batches = [messages]
        else:
            ids = list(dict.fromkeys(calls.require_list(messages, "messages")))
            batches = [ids[at : at + _IDS_PER_READ] for at in range(0, len(ids), _IDS_PER_READ)]
        for batch in batches:
            page_token = ""
            while True:
                page = await self.get_messages(
                    account_id, batch, page_token=page_token, view=view, **args
                )
                for message in page.messages:
                    yield message
                page_token = page.next_page_token
                if not page_token:
                    break

    async def list_messages(
        self,
        account_id: str,
        mailbox: Mailbox = calls.INBOX,
        *,
        page_token: str = "",
        **args: Unpack[ListArgs],
    ) -> Page:
        """Return one page of a mailbox's messages.

        The cost does not depend on the mailbox size.

        `page_token` comes from the previous page and requires the same other arguments; otherwise
        BadPageTokenError is raised. It stays valid while messages are added and removed.

        Raises MailboxNotFoundError, UidValidityMismatchError or FilterUnsupportedError.
        """
        request = calls.build_list_messages_request(account_id, mailbox, page_token, args)
        response: message_service_pb2.ListMessagesResponse = await self._read(request, args)
        return calls.to_page(response)

    async def iter_messages(
        self, account_id: str, mailbox: Mailbox = calls.INBOX, **args: Unpack[ListArgs]
    ) -> AsyncGenerator[message_pb2.Message]:
        """Yield every message of a mailbox, fetching pages with list_messages.

        A message that exists during the whole iteration is yielded exactly once. `deadline_s`
        applies to each page.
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
        """Return all UIDs of a mailbox as inclusive ranges.

        The result is not an atomic snapshot.
        """
        ranges: list[tuple[int, int]] = []
        page_token = ""
        while True:
            request = message_service_pb2.ListUidsRequest(
                account_id=account_id, page_token=page_token
            )
            calls.set_mailbox(request, mailbox)
            response: message_service_pb2.ListUidsResponse = await self._read(request, args)
            ranges += zip(response.ranges[::2], response.ranges[1::2], strict=True)
            page_token = response.next_page_token
            if not page_token:
                return ranges

    async def get_threads(
        self, account_id: str, thread_ids: Sequence[str], **args: Unpack[ReadArgs]
    ) -> Sequence[message_pb2.Thread]:
        """Return up to 100 threads, each with its messages oldest first.

        Unknown threads are omitted.
        """
        request = message_service_pb2.BatchGetThreadsRequest(
            account_id=account_id, thread_ids=calls.require_list(thread_ids, "thread_ids")
        )
        response: message_service_pb2.BatchGetThreadsResponse = await self._read(request, args)
        return response.threads

    async def modify_keywords(
        self,
        account_id: str,
        messages: Messages | common_pb2.ThreadSelector,
        *,
        add: Sequence[str] = (),
        remove: Sequence[str] = (),
        replace: Sequence[str] | None = None,
        unchanged_since: int | None = None,
        deleted: bool | None = None,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.ModifyKeywordsResponse:
        r"""Add or remove keywords of messages, or replace them all.

        An empty `replace` clears them.

        Messages that changed after the MODSEQ `unchanged_since` are skipped and listed in the
        response's modified_ids or modified_ranges. If messages are selected by UID, `deleted` sets
        or clears the \Deleted flag in that mailbox in the same step.

        Raises MailboxNotFoundError, UidValidityMismatchError or LimitReachedError.
        """
        request = message_service_pb2.ModifyKeywordsRequest(
            account_id=account_id,
            messages=calls.to_selector(messages),
            add=calls.require_list(add, "add"),
            remove=calls.require_list(remove, "remove"),
            replace=None
            if replace is None
            else message_service_pb2.KeywordSet(keywords=calls.require_list(replace, "replace")),
            unchanged_since=unchanged_since,
            deleted=deleted,
        )
        response: message_service_pb2.ModifyKeywordsResponse = await self._write_in_steps(
            request, args
        )
        return response

    async def update_memberships(
        self,
        account_id: str,
        messages: Messages,
        *,
        add: Sequence[Mailbox] = (),
        remove: Sequence[Mailbox] = (),
        deleted: Mapping[str, bool] | None = None,
        unchanged_since: int | None = None,
        add_keywords: Sequence[str] = (),
        remove_keywords: Sequence[str] = (),
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.UpdateMembershipsResponse:
        r"""Add messages to mailboxes, remove them from others, and change \Deleted, in one step.

        `deleted` maps mailboxes to the new value of the \Deleted flag. Raises LastMembershipError
        if a message would be left in no mailbox, MailboxNotFoundError, or UidValidityMismatchError.
        From feature level 6, the same step can add and remove keywords.
        """
        if add_keywords or remove_keywords:
            await self._require_feature_level(feature_levels.JMAP, args)
        request = message_service_pb2.UpdateMembershipsRequest(
            account_id=account_id,
            messages=calls.to_selector(messages),
            add=[calls.to_mailbox_target(each) for each in calls.require_list(add, "add")],
            remove_mailbox_ids=[
                await self._resolve_mailbox_id(account_id, each, args)
                for each in calls.require_list(remove, "remove")
            ],
            deleted=[
                message_service_pb2.DeletedMark(
                    mailbox_id=await self._resolve_mailbox_id(account_id, each, args), deleted=flag
                )
                for each, flag in (deleted or {}).items()
            ],
            add_keywords=calls.require_list(add_keywords, "add_keywords"),
            remove_keywords=calls.require_list(remove_keywords, "remove_keywords"),
            unchanged_since=unchanged_since,
        )
        response: message_service_pb2.UpdateMembershipsResponse = await self._write_in_steps(
            request, args
        )
        return response

    async def move_messages(
        self,
        account_id: str,
        messages: Messages | common_pb2.ThreadSelector,
        to: Mailbox,
        *,
        source: Mailbox = "",
        duplicate: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.MoveMessagesResponse:
        """Move messages to another mailbox.

        Each message is always in exactly one of the two.

        `source` is the mailbox to remove the messages from, and is needed only if they are selected
        by id. With `duplicate` (feature level 4), a message that the target already contains is
        added again with a new UID.

        Without `source`, a thread leaves all its mailboxes except Sent, Drafts, Scheduled, Junk
        and, unless the selector sets `trash`, the Trash.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        request = message_service_pb2.MoveMessagesRequest(
            account_id=account_id,
            messages=calls.to_selector(messages),
            source_mailbox_id=await self._resolve_mailbox_id(account_id, source, args),
            target=calls.to_mailbox_target(to),
            duplicate=duplicate,
        )
        response: message_service_pb2.MoveMessagesResponse = await self._write_in_steps(
            request, args
        )
        return response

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
        """Add messages to another mailbox or, with `duplicate`, create independent copies there.

        With `exceed_quota` (feature level 4), the copies may raise the usage to twice the quota.
        Raises MailboxNotFoundError, UidValidityMismatchError or, with `duplicate`, OverQuotaError.
        """
        duplicates, links = (
            message_service_pb2.COPY_MODE_DUPLICATE,
            message_service_pb2.COPY_MODE_LINK,
        )
        request = message_service_pb2.CopyMessagesRequest(
            account_id=account_id,
            messages=calls.to_selector(messages),
            target=calls.to_mailbox_target(to),
            mode=duplicates if duplicate else links,
            exceed_quota=exceed_quota,
        )
        response: message_service_pb2.CopyMessagesResponse = await self._write_in_steps(
            request, args
        )
        return response

    async def expunge_messages(
        self,
        account_id: str,
        messages: Messages,
        *,
        only_deleted: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.ExpungeMessagesResponse:
        r"""Expunge messages from all their mailboxes if selected by id, or from one mailbox by UID.

        For a selection by UID, `only_deleted` expunges only messages with the \Deleted flag.
        Expunged messages can be restored for a limited time with undelete_messages.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        request = message_service_pb2.ExpungeMessagesRequest(
            account_id=account_id, messages=calls.to_selector(messages), only_deleted=only_deleted
        )
        response: message_service_pb2.ExpungeMessagesResponse = await self._write_in_steps(
            request, args
        )
        return response

    async def list_expunged_messages(
        self,
        account_id: str,
        selector: message_service_pb2.ExpungedSince | None = None,
        *,
        page_size: int = 0,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[message_service_pb2.ExpungedMessage]:
        """Yield the expunged messages that can be undeleted, most recently expunged first."""
        page_token = ""
        while True:
            page = await self.list_expunged_page(
                account_id, selector, page_size=page_size, page_token=page_token, **args
            )
            for message in page.messages:
                yield message
            page_token = page.next_page_token
            if not page_token:
                return

    async def list_expunged_page(
        self,
        account_id: str,
        selector: message_service_pb2.ExpungedSince | None = None,
        *,
        page_size: int = 0,
        page_token: str = "",
        **args: Unpack[ReadArgs],
    ) -> message_service_pb2.ListExpungedMessagesResponse:
        """Return one page of list_expunged_messages. It can be empty without being the last."""
        request = message_service_pb2.ListExpungedMessagesRequest(
            account_id=account_id, expunged=selector, page_size=page_size, page_token=page_token
        )
        page: message_service_pb2.ListExpungedMessagesResponse = await self._read(request, args)
        return page

    async def undelete_messages(
        self,
        account_id: str,
        messages: Sequence[str] | message_service_pb2.ExpungedSince,
        *,
        to: Mailbox | None = None,
        validate_only: bool = False,
        ignore_quota: bool = False,
        **args: Unpack[WriteArgs],
    ) -> message_service_pb2.UndeleteMessagesResponse:
        """Restore expunged messages with their original ids and new UIDs.

        Messages are selected by id, or as those expunged since a given time, newest first. One call
        restores at most 1,000 messages and sets `more` in the response if others remain. `to`
        defaults to the original mailboxes. With `validate_only`, the call only reports which
        messages could be restored. `ignore_quota` takes effect from feature level 5.

        Raises MailboxNotFoundError or OverQuotaError.
        """
        request = message_service_pb2.UndeleteMessagesRequest(
            account_id=account_id,
            target=None if to is None else calls.to_mailbox_target(to),
            validate_only=validate_only,
            ignore_quota=ignore_quota,
        )
        if isinstance(messages, message_service_pb2.ExpungedSince):
            request.expunged.CopyFrom(messages)
        else:
            request.ids.CopyFrom(calls.to_message_ids(messages))
        response: message_service_pb2.UndeleteMessagesResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response)

    async def wait_committed(
        self,
        account_id: str,
        request_id: bytes,
        *,
        deadline_s: float = calls.WAIT_COMMITTED_DEADLINE_S,
    ) -> bool:
        """Wait until the outcome of a mutation is certain, and return True if it was committed.

        False means that the mutation was lost and can no longer take effect. Raises
        CommitUnknownError if the deadline expires first. For a call with several steps, only the
        first step is checked, so repeat such a call with its request_id instead.
        """
        request = message_service_pb2.WaitCommittedRequest(
            account_id=account_id,
            read_options=common_pb2.ReadOptions(
                consistency=common_pb2.CONSISTENCY_LINEARIZABLE,
            ),
            request_id=request_id,
        )
        if guard := self._find_guard(account_id):
            request.read_options.incarnation = guard.incarnation
        response: message_service_pb2.WaitCommittedResponse = await self._send(request, deadline_s)
        self._session.observe(account_id, response.state)
        return response.outcome == message_service_pb2.WAIT_OUTCOME_COMMITTED
