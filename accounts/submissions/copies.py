"""Finds the stored copy of a submitted message, and marks the message that it answers."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from mailraft.accounts.submissions.access import AccountAccess, call_store
from mailraft.accounts.submissions.stand_in_ids import choose_parent_id
from mailraft.client import Consistency, MailboxRole, MessageView, errors
from mailraft.client.ids import derive_named_id
from mailraft.v1 import common_pb2, message_pb2, message_service_pb2
from mailraft.v1.compose_pb2 import MessageFields
from mailraft.v1.message_pb2 import Message

log = logging.getLogger(__name__)

_ANSWERED: Final = "$answered"
_FORWARDED: Final = "$forwarded"
_FORWARD_PREFIX: Final = re.compile(r"fwd?:", re.IGNORECASE)
_PAGE_SIZES: Final = (2, 100, 1_000)  # Few messages share a millisecond.
_THREAD_MESSAGES_MAX: Final = 200
_MARKING_MAX_S: Final = 3.0


class _ParentLink(NamedTuple):
    """The Message-ID of an original, and the keyword that a reply or a forward gives it."""

    message_id: str
    keyword: str


async def find_copy(
    access: AccountAccess, role: MailboxRole, time_ms: int, message_id_prefix: str
) -> Message | None:
    """Return the message of a mailbox that has an internal time and a Message-ID, in brackets.

    Unlike the ID of the message, these values are known before it is stored, and survive a rename.
    """
    request = message_service_pb2.ListMessagesRequest(
        account_id=access.account_id,
        mailbox_role=common_pb2.MailboxRole.ValueType(role),
        order=message_pb2.MESSAGE_ORDER_RECEIVED_ASC,
        view=message_pb2.MESSAGE_VIEW_ENVELOPE,
        start_time_ms=time_ms,
    )
    request.read_options.consistency = common_pb2.CONSISTENCY_SESSION
    request.read_options.min_state = access.latest_state
    for page_size in _PAGE_SIZES:
        request.page_size = page_size
        try:
            page: message_service_pb2.ListMessagesResponse = await call_store(access.store, request)
        except errors.MailboxNotFoundError:
            return None
        for each in page.messages:
            if each.internal_time_ms != time_ms:
                return None
            if f"<{each.derived.envelope.message_id}>".startswith(message_id_prefix):
                return each
        if not page.next_page_token:
            break
    return None


async def mark_original(
    access: AccountAccess, request_id: bytes, copy_id: str, fields: MessageFields
) -> None:
    """Mark the original that `fields` name, or else the one to which a Sent copy refers."""
    async with _tolerate_failure():
        if fields.HasField("original"):
            ids = [fields.reply.message_id or fields.forward.message_id]
            keyword = _ANSWERED if fields.HasField("reply") else _FORWARDED
        else:
            copy = await access.store.get_message(
                access.account_id, copy_id, view=MessageView.ENVELOPE, consistency=Consistency.LEASE
            )
            link = _get_link(copy)
            ids = _select_originals(await _read_thread(access, copy), link)
            keyword = link.keyword
        if ids:
            step_id = derive_named_id(request_id, "mark the original")
            await access.mail.modify_keywords(
                access.account_id, ids, add=[keyword], request_id=step_id
            )


async def unmark_original(access: AccountAccess, cancelled: Message) -> None:
    """Remove the mark that a cancelled message has set, unless other sent mail justifies it."""
    async with _tolerate_failure():
        link = _get_link(cancelled)
        thread = await _read_thread(access, cancelled)
        sent_id = await access.find_mailbox_id(MailboxRole.SENT)
        for message in thread:
            is_sent = any(each.mailbox_id == sent_id for each in message.memberships)
            if is_sent and _get_link(message) == link:
                return
        if ids := _select_originals(thread, link):
            await access.mail.modify_keywords(access.account_id, ids, remove=[link.keyword])


@asynccontextmanager
async def _tolerate_failure() -> AsyncIterator[None]:
    """Keep a keyword from failing a committed call, whose caller might send the mail again."""
    try:
        async with asyncio.timeout(_MARKING_MAX_S):
            yield
    except errors.RightsMissingError, errors.NotFoundError, errors.RequestIdReusedError:
        return
    except (errors.MailraftError, TimeoutError) as error:
        log.warning("cannot change the keywords of an answered message: %r", error)


def _get_link(message: Message) -> _ParentLink:
    envelope = message.derived.envelope
    parents = envelope.in_reply_to or message.derived.references or [""]
    is_forward = not envelope.in_reply_to or _FORWARD_PREFIX.match(envelope.subject)
    return _ParentLink(parents[-1], _FORWARDED if is_forward else _ANSWERED)


def _select_originals(thread: list[Message], link: _ParentLink) -> list[str]:
    return [each.id for each in thread if link.message_id in _list_own_ids(each)]


def _list_own_ids(message: Message) -> tuple[str, str]:
    return message.derived.envelope.message_id, choose_parent_id(message)


async def _read_thread(access: AccountAccess, message: Message) -> list[Message]:
    """Return the newest messages in the thread of a message, or none if it has no parent."""
    if not _get_link(message).message_id:
        return []
    threads = await access.store.get_threads(
        access.account_id, [message.thread_id], consistency=Consistency.LEASE
    )
    ids = [each for thread in threads for each in thread.message_ids[-_THREAD_MESSAGES_MAX:]]
    if not ids:
        return []
    found = await access.store.get_messages(
        access.account_id, ids, view=MessageView.ENVELOPE, consistency=Consistency.LEASE
    )
    return list(found.messages)
