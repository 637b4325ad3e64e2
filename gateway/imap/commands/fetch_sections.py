"""Sends the FETCH responses that include sections of messages, such as whole bodies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import aclosing, nullcontext
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, Page, errors
from mailraft.common.pacing import Pacer
from mailraft.gateway.imap.commands.fetch_pipeline import FetchPipeline
from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.grammar.output import format_literal
from mailraft.gateway.imap.message import values
from mailraft.gateway.imap.message.decoded import CheckpointCache
from mailraft.gateway.imap.message.sections import (
    HELD_MAX_BYTES,
    ContentItems,
    FetchValue,
    StreamedLiteral,
    start_first_literal,
)
from mailraft.gateway.mailboxes import flags, read_ahead, uids
from mailraft.gateway.mailboxes.content import (
    CONCURRENT_READS,
    SINGLE_READ_MAX_BYTES,
    MessageContent,
    load_headers,
)
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.mime.line_ends import convert_to_crlf
from mailraft.v1 import change_pb2, common_pb2, message_pb2, message_service_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import ImapConnection

log = logging.getLogger(__name__)

_BATCH_BYTES = 4 * 1024 * 1024
_RANGES_PER_READ = 1_000  # The node parses all ranges again for each page.
# There is one cache for each gateway, since a client may download a part over many connections.
_CHECKPOINT_CACHES = WeakKeyDictionary[AsyncClient, CheckpointCache]()


class SectionSender:
    """Sends the responses of a FETCH that includes sections of messages.

    The Seen flag is stored only after a message has been written to the socket. Without CONDSTORE,
    the response already shows the flag, and one write stores it for a whole batch. With CONDSTORE,
    the response must contain the new MODSEQ, so it ends with the result of a write of its own.
    """

    def __init__(
        self, connection: ImapConnection, items: Sequence[FetchItem], set_seen: bool
    ) -> None:
        self._connection, self._out, self._set_seen = connection, connection.out, set_seen
        self._selected = connection.require_selected()
        self._record_names = [each.name for each in items if each.name in values.RECORD_FORMATTERS]
        others = [each for each in items if each.name not in values.RECORD_FORMATTERS]
        others.sort(key=lambda each: each.section is not None)  # Literals are sent last.
        cache = _CHECKPOINT_CACHES.setdefault(connection.shared.mail, CheckpointCache())
        self._content_items = ContentItems(others, cache)
        self._decodes = any(each.name.startswith("BINARY") for each in others)
        sections = [each.section for each in others if each.section is not None]
        headers = [not each.path and each.text.startswith("HEADER") for each in sections]
        self._needs_bodies = not all(headers)
        self._is_plain_download = [each.label for each in others] in (["BODY[]"], ["RFC822"])
        self._needs_structure = any(
            each.section.path or each.name != "BODY[]" if each.section else "BODY" in each.name
            for each in others
        )
        self._view, self._lacks_header = values.choose_view(
            [each.name for each in items], header=any(headers)
        )
        # The size follows from the bytes of a message, so it needs no summary if those are read.
        self._summaries = values.choose_summaries(
            [each.name for each in others if each.name != values.SIZE or not self._needs_bodies]
        )
        self._downloads = connection.shared.downloads
        # The responses for these messages have shown the Seen flag, which is not stored yet.
        self._announced: list[message_pb2.Message] = []

    async def read_current(self, ranges: uids.Ranges) -> Page:
        """Read the page of one message at the level LEASE, so that it reveals any change."""
        [uid_set] = self._selected.to_uid_sets(ranges)
        return await self._read_page(uid_set, "", read_ahead.ONE_BODY_BYTES, Consistency.LEASE)

    async def send(self, ranges: uids.Ranges, pipeline: FetchPipeline | None = None) -> int:
        """Send the messages that still exist, and return their number."""
        is_download, count = self._needs_bodies and uids.count(ranges) > 1, 0
        with (
            self._downloads.reserve(self._connection.account)
            if is_download
            else nullcontext(read_ahead.ONE_BODY_BYTES)
        ) as page_bytes:
            uid_sets = self._selected.to_uid_sets(ranges, _RANGES_PER_READ)
            pages = read_ahead.iter_pages(self._read_page, uid_sets, page_bytes)
            async with aclosing(pages):
                async for page in pages:
                    count += await self.send_page(page, pipeline)
                    if page.next_page_token:  # The next page may wait for cold storage.
                        await self._out.flush()
        return count

    async def send_page(self, page: Page, pipeline: FetchPipeline | None = None) -> int:
        """Send the messages of a page that still exist, and return their number."""
        messages, count = page.messages[:], 0
        self._selected.owner.qualify_ids(messages)
        pacer = Pacer()
        if len(messages) > CONCURRENT_READS:
            await pacer.wait_for_turn()
        for batch in self._split_into_batches(messages):
            prepared = await self._prepare_concurrently(page, batch, pacer)
            try:
                for index in batch:
                    membership = self._selected.get_membership(messages[index])
                    if pipeline:
                        pipeline.start_message(membership.uid)
                    outcome = prepared.pop(index, None) or await self._prepare(page, index, pacer)
                    if isinstance(outcome, errors.MessageNotFoundError):
                        continue
                    if isinstance(outcome, Exception):
                        raise outcome
                    self._selected.record_exposed_modseq(membership.modseq)
                    await self._send_message(messages[index], membership, outcome)
                    count += 1
                    if pipeline:
                        pipeline.end_message()
                    await self._out.drain()
            except errors.MailraftError, NoError:
                await self._store_announced()
                raise
            await self._store_announced()
        return count

    async def _read_page(
        self,
        uid_set: common_pb2.UidSet,
        token: str,
        page_bytes: int,
        consistency: Consistency = Consistency.SESSION,
    ) -> Page:
        is_large = page_bytes > read_ahead.ONE_BODY_BYTES
        mail = self._selected.mail
        account = self._selected.account
        async with read_ahead.take_turn(mail, account) if is_large else nullcontext():
            return await mail.get_messages(
                account,
                uid_set,
                page_token=token,
                view=self._view,
                body_page_bytes=page_bytes if self._needs_bodies else 0,
                consistency=consistency,
                **self._summaries,
            )

    def _split_into_batches(self, messages: Sequence[message_pb2.Message]) -> Iterator[range]:
        """Yield the indexes of the messages in groups that can be prepared in bounded memory."""
        start = total_bytes = 0
        for index, message in enumerate(messages):
            size = message.size_bytes
            # In the other cases, a large message would delay the rest of its batch.
            if not self._set_seen and not self._decodes:
                size = min(size, SINGLE_READ_MAX_BYTES)
            size += min(size * len(self._content_items.items), HELD_MAX_BYTES)
            is_full = index - start == CONCURRENT_READS or total_bytes + size > _BATCH_BYTES
            if is_full and index > start:
                yield range(start, index)
                start, total_bytes = index, 0
            total_bytes += size
        if messages:
            yield range(start, len(messages))

    async def _prepare_concurrently(
        self, page: Page, batch: range, pacer: Pacer
    ) -> dict[int, list[FetchValue] | Exception]:
        """Prepare the messages that need further requests, and return the outcomes by index.

        A task would cost more than the preparation of any other message.
        """
        selected, messages = self._selected, page.messages
        if self._lacks_header:
            await load_headers(selected.mail, selected.account, [messages[i] for i in batch])
        if self._needs_structure:
            indexes = list(batch)
        elif self._needs_bodies:
            indexes = [each for each in batch if not page.has_body(each)]
        else:
            indexes = [each for each in batch if not messages[each].crlf_size_bytes]
        if len(indexes) < 2:
            return {}
        outcomes = await asyncio.gather(*(self._prepare(page, each, pacer) for each in indexes))
        return dict(zip(indexes, outcomes, strict=True))

    async def _prepare(self, page: Page, index: int, pacer: Pacer) -> list[FetchValue] | Exception:
        """Return the values of a message, or an error that must wait for the earlier responses."""
        selected, message = self._selected, page.messages[index]
        await pacer.checkpoint()
        stored = page.decode_body(index)
        if stored is not None and self._is_plain_download:
            return [format_literal(convert_to_crlf(stored))]
        content = MessageContent(selected.mail, selected.account, message, pacer, stored)
        try:
            return await self._content_items.prepare(content)
        except (errors.MailraftError, NoError) as error:
            return error

    async def _send_message(
        self,
        message: message_pb2.Message,
        membership: message_pb2.Membership,
        content_values: list[FetchValue],
    ) -> None:
        if StreamedLiteral in map(type, content_values):
            await start_first_literal(content_values)
        if not self._set_seen or flags.SEEN in message.keywords:
            await self._write_response_items(
                message, membership, self._record_names, content_values
            )
            self._out.write_raw(b")\r\n")
        elif "CONDSTORE" in self._connection.enabled:
            await self._send_with_modseq(message, content_values)
        else:
            names = list(dict.fromkeys([*self._record_names, "FLAGS"]))
            await self._write_response_items(
                _copy_with_seen_flag(message), membership, names, content_values
            )
            self._out.write_raw(b")\r\n")
            self._announced.append(message)

    async def _send_with_modseq(
        self, message: message_pb2.Message, content_values: Sequence[FetchValue]
    ) -> None:
        membership = self._selected.get_membership(message)
        uid = membership.uid
        # Formatting flags may send a FLAGS response, which must precede this FETCH response.
        old_flags = self._format_record_items(message, membership, ["FLAGS", "MODSEQ"])
        new_flags = self._format_record_items(_copy_with_seen_flag(message), membership, ["FLAGS"])
        names = dict.fromkeys(["UID", *self._record_names])
        leading = [name for name in names if name not in ("FLAGS", "MODSEQ")]
        await self._write_response_items(message, membership, leading, content_values)
        try:
            change = (await self._store_seen([uid])).get(uid)
        except errors.MailraftError:
            self._out.write_raw(b" %b)\r\n" % old_flags)
            raise
        if change is not None and self._is_expected(change, message):
            self._out.write_raw(b" %b MODSEQ (%d))\r\n" % (new_flags, change.modseq))
            self._selected.reported_modseqs[uid] = change.modseq
        else:  # Another client changed the flags in the meantime. An untagged update reports them.
            self._out.write_raw(b" %b)\r\n" % old_flags)

    async def _store_announced(self) -> None:
        """Store the Seen flag of messages whose FETCH responses have already included it.

        If the write fails, send the previous flags again to correct the client, and raise the
        error.
        """
        by_uid = {self._selected.get_membership(each).uid: each for each in self._announced}
        self._announced.clear()
        if not by_uid:
            return
        try:
            changes = await self._store_seen(list(by_uid))
        except errors.MailraftError:
            for uid, message in by_uid.items():
                deleted = self._selected.get_membership(message).deleted
                unseen = change_pb2.MailboxChange(
                    uid=uid, keywords=message.keywords, deleted=deleted
                )
                self._connection.send_flags(unseen, by_uid=True)
            raise
        for uid, change in changes.items():
            if self._is_expected(change, by_uid[uid]):
                self._selected.reported_modseqs[uid] = change.modseq

    async def _store_seen(self, sent: list[int]) -> dict[int, message_service_pb2.KeywordChange]:
        await self._out.flush()
        selected = self._selected
        changes: dict[int, message_service_pb2.KeywordChange] = {}
        for uid_set in self._selected.to_uid_sets(uids.from_numbers(sent)):
            reply = await write_once(
                selected.mail.modify_keywords, selected.account, uid_set, add=[flags.SEEN]
            )
            changes |= {each.uid: each for each in reply.changed}
        return changes

    def _is_expected(
        self, change: message_service_pb2.KeywordChange, before: message_pb2.Message
    ) -> bool:
        same_keywords = set(change.keywords) == {*before.keywords, flags.SEEN}
        return same_keywords and change.deleted == self._selected.get_membership(before).deleted

    def _format_record_items(
        self, message: message_pb2.Message, membership: message_pb2.Membership, names: Sequence[str]
    ) -> bytes:
        """Format the named FETCH items, whose values come from the metadata of the message."""
        formatted = []
        for name in names:
            value = values.RECORD_FORMATTERS[name](message, membership)
            if name == "FLAGS":
                [value] = self._connection.format_flag_lists([membership.uid], [value])
            formatted.append(b"%b %b" % (name.encode(), value))
        return b" ".join(formatted)

    async def _write_response_items(
        self,
        message: message_pb2.Message,
        membership: message_pb2.Membership,
        names: Sequence[str],
        content_values: Sequence[FetchValue],
    ) -> None:
        """Write the FETCH response for a message, except for its closing parenthesis."""
        out, record_items = self._out, self._format_record_items(message, membership, names)
        number = self._selected.uid_map.to_sequence_number(membership.uid)
        out.write_raw(b"* %d FETCH (%b" % (number, record_items))
        space = b" " if record_items else b""
        for item, value in zip(self._content_items.items, content_values, strict=True):
            out.write_raw(b"%b%b " % (space, item.label.encode()))
            space = b" "
            if isinstance(value, bytes):
                out.write_raw(value)
                continue
            out.write_raw(value.prefix)
            try:
                async for chunk in value.chunks():
                    out.write_raw(chunk)
                    await out.drain()
            except errors.MailraftError as error:
                # The client waits for the rest of the literal, so no response can report this.
                log.warning(
                    "closing a connection because reading a message failed during FETCH: %s",
                    error.name,
                )
                raise ConnectionAbortedError from error


def _copy_with_seen_flag(message: message_pb2.Message) -> message_pb2.Message:
    changed = message_pb2.Message()
    changed.CopyFrom(message)
    changed.keywords[:] = sorted([*message.keywords, flags.SEEN])
    return changed
