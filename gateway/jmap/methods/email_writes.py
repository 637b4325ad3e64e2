"""Email/set, Email/copy and Email/import (RFC 8621 sections 4.6 to 4.8)."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from mailraft.accounts.submissions.composing import make_message_id
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.call import check_count
from mailraft.gateway.jmap.core.errors import SetError, invalid_property, record_refusal
from mailraft.gateway.jmap.core.history import INEXACT_SUFFIX, TypeHistory
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject
from mailraft.gateway.jmap.core.writing import ObjectCreator, WritableType, object_not_found
from mailraft.gateway.jmap.message.composing import METADATA_PROPERTIES, NewEmail
from mailraft.gateway.jmap.message.parsing import is_message
from mailraft.gateway.jmap.methods.blobs import JmapBlob, reserve_message, upload
from mailraft.gateway.jmap.methods.email_ids import (
    find_successors,
    format_email_id,
    get_email_id,
    read_messages,
)
from mailraft.gateway.jmap.methods.email_updates import (
    EmailUpdate,
    parse_keywords,
    parse_mailbox_ids,
)
from mailraft.gateway.jmap.methods.emails import EmailType, describe_message
from mailraft.mime import dates
from mailraft.mime.fields import read_header
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2, message_service_pb2
from mailraft.v1.message_pb2 import Message
from mailraft.wire.limits import PAGE_SIZE_MAX, UPLOAD_ABOVE_BYTES

_ATTEMPTS_MAX: Final = 10


class WritableEmailType(EmailType, WritableType):
    """Creates, changes and destroys the Emails of an account."""

    async def create(self, given: JsonMembers) -> JsonObject:
        item = self._build_item(given)
        email = await asyncio.to_thread(NewEmail, given)
        if email.text_chars > limits.REQUEST_MAX_BYTES:
            raise SetError("tooLarge", "the parts repeat more text than fits into a request")
        blobs = {}
        for blob_id in dict.fromkeys(email.blob_ids):
            with suppress(errors.BlobNotFoundError):
                blobs[blob_id] = await JmapBlob.find(self.account, blob_id)
        attached_bytes = sum(blobs[each].stored_bytes for each in email.blob_ids if each in blobs)
        size_bytes = min(attached_bytes, limits.UPLOAD_MAX_BYTES) + email.text_chars
        message_id = make_message_id(self.account.name, request_ids.next(), self.account.name)
        async with reserve_message(self.call.context.message_buffers, size_bytes):
            contents = await _read_attachments(email.blob_ids, blobs)
            raw = await asyncio.to_thread(email.format, contents, message_id, time.time())
            del contents
            return await self._append(item, raw)

    async def create_all(self, objects: Mapping[str, JsonObject], create: ObjectCreator) -> None:
        await super().create_all(objects, create)
        if self.outcomes["created"]:
            with suppress(errors.MailraftError):  # The client must learn what has been created.
                await self._follow_merges()
        created = {each["id"] for each in self.outcomes["created"].values()}
        old_state = self.writes.old_state
        if created and old_state:
            # A new message can merge threads, which changes the IDs of other Emails.
            self.writes.old_state = None
            with suppress(errors.MailraftError):
                changes = await self.list_changes(old_state, PAGE_SIZE_MAX)
                if set(changes.ids) == created and not changes.has_more:
                    self.writes.old_state = old_state

    async def _follow_merges(self) -> None:
        """Replace the IDs of the request's new Emails that a later one has moved to its thread."""
        context = self.call.context
        created = self.outcomes["created"]
        new_emails = context.new_emails.setdefault(self.account.entry.id, {})
        new_emails.update({key: each["id"] for key, each in created.items()})
        if len(new_emails) < 2:
            return
        messages = await find_successors(self.account, list(new_emails.values()))
        for creation_id, email_id in new_emails.items():
            message = messages.get(email_id)
            # A client may have used the creation ID again, for another type or account.
            if message is None or context.created_ids[creation_id] != email_id:
                continue
            new_emails[creation_id] = get_email_id(message)
            context.created_ids[creation_id] = get_email_id(message)
            if creation_id in created:
                created[creation_id] |= describe_message(message, ("id", "threadId"))

    async def update_all(self, patches: Mapping[str, JsonObject]) -> None:
        refusals = self.outcomes["notUpdated"]
        for _ in range(_ATTEMPTS_MAX):
            for update, messages in (await self._plan_updates(patches)).items():
                with record_refusal(refusals, *map(get_email_id, messages)):
                    await self._update(update, messages)
            finished = refusals.keys() | self.outcomes["updated"].keys()
            patches = {key: patch for key, patch in patches.items() if key not in finished}
            if not patches:
                return
        refusal = SetError("rateLimit", "other clients keep changing the Email; try again")
        refusals.update(dict.fromkeys(patches, refusal.body))

    async def destroy_all(self, ids: Sequence[str]) -> None:
        refusals = self.outcomes["notDestroyed"]
        _, found = await read_messages(self.account, ids)
        # Rights apply to mailboxes, so a refusal concerns all messages of such a group.
        groups = defaultdict(list)
        for message in found.values():
            groups[tuple(each.mailbox_id for each in message.memberships)].append(message)
        for messages in groups.values():
            with record_refusal(refusals, *map(get_email_id, messages)):
                request = message_service_pb2.ExpungeMessagesRequest()
                request.messages.ids.ids.extend(each.id for each in messages)
                expunged = set((await self.writes.write(request)).destroyed_ids)
                self.destroyed += [get_email_id(each) for each in messages if each.id in expunged]
        for email_id in set(ids).difference(self.destroyed, refusals):
            refusals[email_id] = object_not_found().body

    async def handle_import(self) -> JsonObject:
        """Run Email/import."""
        response = await self._create_from_argument("emails", self._import)
        if response["oldState"] is None:  # meli would crash before it sends the Email.
            response["oldState"] = self.writes.first_state + INEXACT_SUFFIX
        return response

    async def handle_copy(self) -> JsonObject:
        """Run Email/copy."""
        arguments = self.call.arguments
        destroys_originals = arguments.get_flag("onSuccessDestroyOriginal")
        destroy_state = arguments.get("destroyFromIfInState", str)
        source = await self.call.open_source_account()
        history = TypeHistory(source, common_pb2.OBJECT_TYPE_MESSAGE)
        await history.require_state(arguments.get("ifFromInState", str))
        copied: list[str] = []
        response = await self._create_from_argument("create", partial(self._copy, source, copied))
        if destroys_originals:
            self.call.implicit_email_set = {
                "accountId": source.entry.id,
                "ifInState": destroy_state,
                "destroy": copied,
            }
        return {"fromAccountId": source.entry.id, **response}

    async def _create_from_argument(self, name: str, create: ObjectCreator) -> JsonObject:
        check_count(self.call.arguments.require(name, dict), limits.SET_OBJECTS_MAX)
        objects = self.call.arguments.get_objects(name)
        await self.begin_writes()
        await self.create_all(objects, create)
        return self.format_outcomes("created", "notCreated")

    async def _import(self, given: JsonMembers) -> JsonObject:
        given.allow_only(("blobId", *METADATA_PROPERTIES))
        item = self._build_item(given)
        try:
            blob = await JmapBlob.find(self.account, given.require("blobId", str))
            async with blob.hold(self.call.context.message_buffers) as raw:
                if not is_message(raw):
                    raise SetError("invalidEmail", "the blob does not begin with a header field")
                if not item.HasField("exact_time_ms"):
                    item.internal_time_ms = await asyncio.to_thread(_find_received_ms, raw)
                return await self._append(item, raw if blob.part_ids else blob.stored_id)
        except errors.BlobNotFoundError:
            raise invalid_property("blobId", "names no blob") from None

    async def _copy(self, source: JmapAccount, copied: list[str], given: JsonMembers) -> JsonObject:
        given.allow_only(("id", *METADATA_PROPERTIES))
        email_id = self.call.context.resolve_id(given.require("id", str))
        _, found = await read_messages(source, [email_id])
        if not found:
            raise object_not_found()
        original = found[email_id]
        inherited = describe_message(original, ("keywords", "receivedAt"))
        item = self._build_item(JsonMembers(inherited | given.values))
        blob = JmapBlob(source, original.blob_id, original.size_bytes)
        async with blob.hold(self.call.context.message_buffers) as raw:
            created = await self._append(item, raw, change_pb2.CHANGE_CAUSE_COPIED)
        copied.append(email_id)
        return created

    def _build_item(self, given: JsonMembers) -> delivery_pb2.AppendItem:
        item = delivery_pb2.AppendItem(
            keywords=sorted(parse_keywords(given)), exact_time_ms=given.get_time_ms("receivedAt")
        )
        for mailbox_id in sorted(parse_mailbox_ids(self.call, given)):
            item.targets.add(mailbox_id=mailbox_id)
        return item

    async def _append(
        self,
        item: delivery_pb2.AppendItem,
        content: bytes | str,
        cause: change_pb2.ChangeCause.ValueType = change_pb2.CHANGE_CAUSE_UNSPECIFIED,
    ) -> JsonObject:
        """Store a message, given its bytes or the ID that the store has for them."""
        if isinstance(content, str):
            item.blob_id = content
        elif len(content) > UPLOAD_ABOVE_BYTES:
            item.blob_id = await upload(self.account, content)
        else:
            item.content.raw = content
        request = delivery_pb2.AppendMessagesRequest(messages=[item], cause=cause)
        (stored,) = (await self._write_to_mailboxes(request)).messages
        return {
            "id": format_email_id(stored.message_id, stored.thread_id),
            "blobId": stored.message_id,
            "threadId": stored.thread_id,
            "size": stored.size_bytes,
        }

    async def _plan_updates(
        self, patches: Mapping[str, JsonObject]
    ) -> dict[EmailUpdate, list[Message]]:
        _, found = await read_messages(self.account, list(patches))
        groups = defaultdict(list)
        for email_id, patch in patches.items():
            await self.call.pacer.checkpoint()
            with record_refusal(self.outcomes["notUpdated"], email_id):
                if email_id not in found:
                    raise object_not_found()
                current = describe_message(found[email_id])
                # A patch may repeat the values of immutable properties.
                others = [each for each in patch if each not in current and self.is_property(each)]
                if others:
                    _, emails = await self.read([email_id], others[: limits.PROPERTIES_MAX])
                    current |= emails[0] if emails else {}
                update = EmailUpdate.compute(self.call, found[email_id], current, patch)
                groups[update].append(found[email_id])
        return groups

    async def _update(self, update: EmailUpdate, messages: Sequence[Message]) -> None:
        if any(update):
            await update.record_lessons(self.call, messages)
            response = await self._write_to_mailboxes(update.build_request(messages))
            changed = {each.message_id for each in response.changed}
            messages = [each for each in messages if each.id in changed]
        self.outcomes["updated"].update(dict.fromkeys(map(get_email_id, messages)))

    async def _write_to_mailboxes(self, request: Any) -> Any:
        try:
            response = await self.writes.write(request)
        except errors.MailboxNotFoundError:
            raise invalid_property("mailboxIds", "names a mailbox that does not exist") from None
        if not {"s", "w"}.issubset(self.account.entry.rights):
            # The store drops the keywords that the user may not set in a new mailbox.
            self.writes.old_state = None
        return response


async def _read_attachments(ids: Sequence[str], blobs: Mapping[str, JmapBlob]) -> dict[str, bytes]:
    uses = Counter(ids)
    contents = {}
    size_bytes = 0
    for blob_id, blob in blobs.items():
        with suppress(errors.BlobNotFoundError):
            contents[blob_id] = await blob.read()
            size_bytes += uses[blob_id] * len(contents[blob_id])
        if size_bytes > limits.ATTACHMENTS_MAX_BYTES:
            raise SetError("tooLarge", "the attachments exceed maxSizeAttachmentsPerEmail")
    if missing := [each for each in uses if each not in contents]:
        raise SetError("blobNotFound", "a body part names no blob", notFound=missing)
    return contents


def _find_received_ms(raw: bytes) -> int:
    """Return the time in the most recent Received field, or 0 for the current time."""
    header, _ = read_header(raw, 0, len(raw), ("received",))
    newest = header.fields.get("received", [""])[0]
    return max(0, dates.parse_time_ms(newest.rpartition(";")[2].strip()) or 0)
