"""Composes and stores drafts.

The bytes of a draft depend only on its request and on stored mail, so the shard recognizes a retry.
If that mail is gone, the draft of the first attempt is found by its Message-ID.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.authorship import find_authorship
from mailraft.accounts.submissions.composing import chooses_thread, compose, make_message_id
from mailraft.accounts.submissions.copies import find_copy
from mailraft.accounts.submissions.history import check_request_time
from mailraft.accounts.submissions.message_bytes import MessageBytes
from mailraft.accounts.submissions.stand_in_ids import join_original
from mailraft.client import AsyncClient, Consistency, MailboxRole, MessageView, errors
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.message_pb2 import Message
from mailraft.wire.request_ids import check_request_id
from mailraft.wire.server.account_scope import ALL, AccountScope

DRAFT_KEYWORDS: Final = ("$draft", "$seen")


async def save_draft(
    client: AsyncClient,
    resolver: AddressResolver,
    request: pb.SaveDraftRequest,
    scope: AccountScope = ALL,
) -> pb.SaveDraftResponse:
    """Store a draft, and expunge the draft that it replaces in the same step."""
    check_request_id(request.request_id)
    access = await AccountAccess.open(client, request.account_id, request.write_options)
    await access.require_insert(MailboxRole.DRAFTS)
    options = await access.build_write_options(request.write_options)
    time_ms = int.from_bytes(request.request_id[:6])
    check_request_time(time_ms)
    replaced = None
    if request.replace_draft_id:
        with suppress(errors.MessageNotFoundError):  # The append fails too, unless it is a retry.
            replaced = await read_draft(access, request.replace_draft_id, "replace_draft_id")
    try:
        authorship = await find_authorship(access, resolver, request, time_ms, scope)
        raw = await compose(
            access.mail,
            access.account_id,
            request.fields,
            authorship,
            replaced=replaced,
            is_draft=True,
        )
    except errors.NotFoundError:
        # A retry cannot read the attachments of the draft that its first attempt has replaced.
        saved = await _find_saved(access, request, time_ms)
        if saved is None:
            raise
        return _describe_saved(access, options, saved)
    is_replacement = bool(request.replace_draft_id)
    message = MessageBytes(b"", memoryview(raw))
    item = await access.build_item(message, request.request_id, is_replacement=is_replacement)
    item.keywords.extend(DRAFT_KEYWORDS)
    item.internal_time_ms = time_ms
    await join_original(access.mail, access.account_id, request.fields, raw, item)
    append = delivery_pb2.AppendMessagesRequest(
        account_id=access.account_id,
        request_id=request.request_id,
        write_options=options,
        messages=[item],
        cause=change_pb2.CHANGE_CAUSE_DRAFT_SAVED,
        replace_message_id=request.replace_draft_id,
    )
    try:
        response = await access.append(access.mail, append, MailboxRole.DRAFTS)
    except errors.RequestIdReusedError:
        if not is_replacement or replaced is not None or chooses_thread(request.fields):
            raise
        # The bytes of a retry lack the references of the draft that its first attempt has replaced.
        saved = await _find_saved(access, request, time_ms)
        if saved is None:
            raise errors.MessageNotFoundError("the draft has been sent or replaced") from None
        if not saved.derived.references and not saved.derived.envelope.in_reply_to:
            raise
        return _describe_saved(access, options, saved)
    return pb.SaveDraftResponse(
        state=response.state,
        served=response.served,
        draft_id=response.messages[0].message_id,
        thread_id=response.messages[0].thread_id,
    )


async def _find_saved(
    access: AccountAccess, request: pb.SaveDraftRequest, time_ms: int
) -> Message | None:
    """Return the draft that an earlier attempt of a request has stored, if it still exists."""
    prefix = make_message_id(access.account_id, request.request_id, "").partition("@")[0]
    return await find_copy(access, MailboxRole.DRAFTS, time_ms, prefix)


def _describe_saved(
    access: AccountAccess, options: common_pb2.WriteOptions, saved: Message
) -> pb.SaveDraftResponse:
    served = access.describe_repetition(options)
    return pb.SaveDraftResponse(
        state=access.state, served=served, draft_id=saved.id, thread_id=saved.thread_id
    )


async def read_draft(access: AccountAccess, message_id: str, field: str) -> Message:
    """Return a draft. Raises BadFieldError for other mail, so that a wrong ID destroys none."""
    message = await access.mail.get_message(
        access.account_id, message_id, view=MessageView.ENVELOPE, consistency=Consistency.LEASE
    )
    if "$draft" in message.keywords:
        return message
    drafts_id = await access.find_mailbox_id(MailboxRole.DRAFTS)
    if not any(each.mailbox_id == drafts_id for each in message.memberships):
        problem = "must name a message that has the keyword $draft or is in Drafts"
        raise errors.BadFieldError(fields={field: problem})
    return message
