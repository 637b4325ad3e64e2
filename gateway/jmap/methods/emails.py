"""Email/get, Email/changes and Email/parse (RFC 8621 sections 4.2, 4.3 and 4.9).

A call reads only as much as its properties need: the record of each message with its parsed
envelope, its header, or all of its bytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from mailraft.client import Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.history import ChangedIds, TypeHistory
from mailraft.gateway.jmap.core.reading import LoggedType
from mailraft.gateway.jmap.core.values import (
    JsonObject,
    encode_json,
    format_utc_date,
    split_batches,
)
from mailraft.gateway.jmap.message import headers
from mailraft.gateway.jmap.message.parsing import (
    BODY_PROPERTIES,
    BodyRequest,
    is_message,
    is_simple,
    parse_email,
)
from mailraft.gateway.jmap.methods.blobs import JmapBlob, reserve_message
from mailraft.gateway.jmap.methods.email_ids import (
    format_email_id,
    get_email_id,
    list_mailbox_ids,
    read_messages,
)
from mailraft.gateway.jmap.methods.email_queries import get_snippets, list_all
from mailraft.v1 import change_pb2, common_pb2, message_pb2, query_pb2
from mailraft.v1.message_pb2 import Message

# aerc omits an empty array of IDs, and thereby requests every Email after each push.
BODIES_WITHOUT_IDS_MAX = 100
_BATCH_MESSAGES: Final = 100
_CONCURRENT_READS_MAX: Final = 8
_LONG_OUTPUT_BYTES: Final = 16 * 1024
_EXACT_PARSER_VERSION: Final = 4  # An earlier envelope does not show that a field is repeated.


def _format_addresses(stored: Iterable[message_pb2.Address]) -> list[JsonObject] | None:
    parsed = [(e.name, e.mailbox, None if e.without_host else e.host) for e in stored]
    return headers.format_addresses(parsed) if parsed else None


_METADATA: Final[Mapping[str, Callable[[Message], Any]]] = {
    "id": get_email_id,
    "blobId": lambda message: message.id,
    "threadId": lambda message: message.thread_id,
    "mailboxIds": lambda message: dict.fromkeys(list_mailbox_ids(message), True),
    "keywords": lambda message: dict.fromkeys(message.keywords, True),
    "size": lambda message: message.size_bytes,
    "receivedAt": lambda message: format_utc_date(message.internal_time_ms),
}
# The stored message IDs are selected for threading, so they are not those of the header.
_DERIVED: Final[Mapping[str, Callable[[message_pb2.Derived], Any]]] = {
    "sender": lambda each: _format_addresses(each.envelope.sender_addrs),
    "from": lambda each: _format_addresses(each.envelope.from_addrs),
    "to": lambda each: _format_addresses(each.envelope.to_addrs),
    "cc": lambda each: _format_addresses(each.envelope.cc_addrs),
    "bcc": lambda each: _format_addresses(each.envelope.bcc_addrs),
    "replyTo": lambda each: _format_addresses(each.envelope.reply_to_addrs),
    "subject": lambda each: headers.normalize_text(each.envelope.subject),
    "sentAt": lambda each: headers.parse_date(each.envelope.date),
    "hasAttachment": lambda each: each.has_attachment,
    "preview": lambda each: each.preview,
}
_PARSED_PROPERTIES: Final = (
    *headers.CONVENIENCE_PROPERTIES,
    *("hasAttachment", "preview", "bodyValues", "textBody", "htmlBody", "attachments"),
)


def describe_message(
    message: Message, properties: Iterable[str] = _METADATA, *, is_header_lost: bool = False
) -> JsonObject:
    """Return those of the properties that the record of a message determines."""
    derived = message.derived
    lacks_values = derived.truncated or derived.repeated_fields
    is_exact = derived.parser_version >= _EXACT_PARSER_VERSION and not lacks_values
    is_complete = is_exact or is_header_lost
    email = {}
    for name in properties:
        if name in _METADATA:
            email[name] = _METADATA[name](message)
        elif name in _DERIVED and (is_complete or name not in headers.CONVENIENCE_PROPERTIES):
            email[name] = _DERIVED[name](derived)
    # Only the header tells an empty field from an absent one.
    if email.get("subject") == "" and not is_header_lost:
        del email["subject"]
    return email


class EmailType(LoggedType):
    """Reads the Emails of an account."""

    properties = (*_METADATA, *_PARSED_PROPERTIES)

    def is_property(self, name: str) -> bool:
        is_fixed = name in self.properties or name in ("headers", "bodyStructure")
        return is_fixed or headers.parse_property(name) is not None

    async def open_history(self) -> TypeHistory:
        return TypeHistory(self.account, common_pb2.OBJECT_TYPE_MESSAGE)

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        body_request = BodyRequest.parse(self.call)
        state = ""
        if ids is None:
            needs_bodies = not set(properties).isdisjoint(BODY_PROPERTIES)
            maximum = BODIES_WITHOUT_IDS_MAX if needs_bodies else limits.GET_OBJECTS_MAX
            state, ids = await list_all(self.account, query_pb2.MessageQuery(), maximum)
        is_basic = _DERIVED.keys().isdisjoint(properties)
        view = message_pb2.MESSAGE_VIEW_BASIC if is_basic else message_pb2.MESSAGE_VIEW_FULL
        emails: list[JsonObject] = []
        is_long = len(ids) > _BATCH_MESSAGES
        for batch in split_batches(ids, _BATCH_MESSAGES):
            await self.call.pacer.checkpoint(is_long=is_long)
            batch_state, messages = await read_messages(self.account, batch, view)
            state = state or batch_state
            await self.call.pacer.checkpoint(is_long=is_long)
            emails += await self._describe(messages, properties, body_request)
        return state or await self.account.read_token(), emails

    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        history = await self.open_history()
        request = change_pb2.ListChangesRequest(
            since_state=await history.parse_state(state),
            types=[common_pb2.OBJECT_TYPE_MESSAGE],
            page_size=page_size,
            include_threads=True,
            hide_deleted=True,
        )
        response = await self.account.read(request)
        page = ChangedIds(response.new_state, response.more)
        for each in response.message_threads:
            await self.call.pacer.checkpoint()
            if each.old_thread_id == each.new_thread_id:
                page.updated.append(format_email_id(each.message_id, each.new_thread_id))
                continue
            if each.old_thread_id:
                page.destroyed.append(format_email_id(each.message_id, each.old_thread_id))
            if each.new_thread_id:
                page.created.append(format_email_id(each.message_id, each.new_thread_id))
        return page

    async def handle_parse(self) -> JsonObject:
        """Run Email/parse."""
        names = self.call.get_properties("properties", _PARSED_PROPERTIES, self.is_property)
        parsed_names = [each for each in names if each not in _METADATA]
        request = BodyRequest.parse(self.call)
        parsed = {}
        unparsable = []
        missing = []
        for blob_id in self.call.require_ids("blobIds", limits.SET_OBJECTS_MAX):
            try:
                blob = await JmapBlob.find(self.account, blob_id)
                async with blob.hold(self.call.context.message_buffers) as raw:
                    if not is_message(raw):
                        unparsable.append(blob_id)
                        continue
                    email = await self._parse(raw, blob_id, parsed_names, request)
                    email |= {"blobId": blob_id, "size": len(raw)}
                    parsed[blob_id] = {name: email.get(name) for name in names}
            except errors.BlobNotFoundError:
                missing.append(blob_id)
        return {
            "parsed": parsed or None,
            "notParsable": unparsable or None,
            "notFound": missing or None,
        }

    async def handle_snippets(self) -> JsonObject:
        """Run SearchSnippet/get."""
        return await get_snippets(self.call, self._read_subjects)

    async def _read_subjects(self, ids: Sequence[str]) -> dict[str, str]:
        _, emails = await self.read(ids, ("id", "subject"))
        return {each["id"]: each["subject"] or "" for each in emails}

    async def _describe(
        self, messages: Mapping[str, Message], properties: Sequence[str], request: BodyRequest
    ) -> list[JsonObject]:
        try:
            return await self._describe_exactly(messages, properties, request)
        except errors.BlobCorruptError, errors.ColdStorageUnavailableError:
            # One unreadable message must not keep a client from listing its mailbox.
            if not all(each in _METADATA or each in _DERIVED for each in properties):
                raise
        emails = [describe_message(e, properties, is_header_lost=True) for e in messages.values()]
        self.call.count_output(len(encode_json(emails)))
        return emails

    async def _describe_exactly(
        self, messages: Mapping[str, Message], properties: Sequence[str], request: BodyRequest
    ) -> list[JsonObject]:
        emails = {}
        for email_id, each in messages.items():
            await self.call.pacer.checkpoint()
            emails[email_id] = describe_message(each, properties)
        self.call.count_output(len(encode_json(emails)))
        incomplete = [key for key, each in emails.items() if len(each) < len(properties)]
        if not incomplete:
            return list(emails.values())
        with_header: Mapping[str, Message] = {}
        if set(properties).isdisjoint(BODY_PROPERTIES):
            view = message_pb2.MESSAGE_VIEW_HEADER
            _, with_header = await read_messages(self.account, incomplete, view)

        async def complete(key: str) -> None:
            missing = [each for each in properties if each not in emails[key]]
            message = with_header.get(key, messages[key])
            try:
                emails[key] |= await self._parse_stored(message, missing, request)
            except errors.MessageNotFoundError:
                del emails[key]

        steps = (partial(complete, each) for each in incomplete)
        await run_concurrently(steps, _CONCURRENT_READS_MAX)
        return list(emails.values())

    async def _parse_stored(
        self, message: Message, properties: Sequence[str], request: BodyRequest
    ) -> JsonObject:
        header = b"" if headers.needs_charset(message.header) else message.header
        size_bytes = len(header) or message.size_bytes
        async with reserve_message(self.call.context.message_buffers, size_bytes):
            raw = header or await self.account.mail.fetch_body(
                self.account.name, message.id, consistency=Consistency.LEASE
            )
            return await self._parse(raw, message.id, properties, request)

    async def _parse(
        self, raw: bytes, blob_id: str, properties: Sequence[str], request: BodyRequest
    ) -> JsonObject:
        if is_simple(raw, properties, request):
            await self.call.pacer.checkpoint(is_long=self.call.output_bytes > _LONG_OUTPUT_BYTES)
            email = parse_email(raw, blob_id, properties, request)
        else:
            email = await asyncio.to_thread(parse_email, raw, blob_id, properties, request)
        self.call.count_output(len(encode_json(email)))
        return email
