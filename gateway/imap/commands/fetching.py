"""The FETCH command, which streams messages as it reads them (RFC 9051 section 6.4.5)."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, errors
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.message import values
from mailraft.gateway.imap.message.decoded import CheckpointCache
from mailraft.gateway.imap.message.sections import (
    HELD_MAX_BYTES,
    ContentItems,
    FetchValue,
    start_first_literal,
)
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.content import CONCURRENT_READS, SINGLE_READ_MAX_BYTES, read_each
from mailraft.gateway.mailboxes.imap_errors import BadError
from mailraft.v1 import change_pb2, message_pb2, message_service_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

log = logging.getLogger(__name__)

_BATCH_BYTES = 4 * 1024 * 1024
_WRITE_BYTES = 64 * 1024
# There is one cache for each gateway, since a client may download a part over many connections.
_CHECKPOINT_CACHES = WeakKeyDictionary[AsyncClient, CheckpointCache]()


async def _handle_fetch(connection: ImapConnection, command: c.FetchCommand) -> str:
    selected = connection.require_selected()
    if command.vanished and "QRESYNC" not in connection.enabled:
        raise BadError("VANISHED requires ENABLE QRESYNC")
    await connection.send_updates(expunges=command.numbers.by_uid)
    items = list(command.items)
    if any(each.name == "MODSEQ" for each in items) or command.changed_since is not None:
        connection.enable_condstore()
        items += [FetchItem("MODSEQ", "MODSEQ")]
    if command.numbers.by_uid:
        items = [FetchItem("UID", "UID"), *items]
    set_seen = any(not each.peek for each in items) and not selected.read_only
    items = list({(each.label, each.count): each for each in items}.values())
    ranges = selected.resolve_uids(command.numbers)
    if command.changed_since is not None:
        expunged, changes = await selected.read_changes_since(
            connection.mail,
            command.changed_since,
            command.numbers.ranges if command.vanished else (),
        )
        ranges = uids.intersect(ranges, uids.from_numbers(each.uid for each in changes))
        if command.vanished and expunged:
            connection.out.write_untagged("VANISHED (EARLIER) ", uids.format_set(expunged))
    if await send_messages(connection, ranges, items, set_seen) < uids.count(ranges):
        return "[EXPUNGEISSUED] Some of the requested messages no longer exist"
    return "Fetch completed"


async def send_messages(
    connection: ImapConnection, ranges: uids.Ranges, items: Sequence[FetchItem], set_seen: bool
) -> int:
    """Send a FETCH response for each message that still exists, and return their number.

    If `seen` is true, each message gets the Seen flag after it has been sent.
    """
    selected, count = connection.require_selected(), 0
    if "IMAP4REV2" in connection.enabled:
        items = [replace(each, name=values.REV2_NAMES.get(each.name, each.name)) for each in items]
    names = [each.name for each in items]
    sections = [each.section for each in items if each.section is not None]
    if not sections:
        async for table in tables.read(connection.mail, selected, ranges, set(names) - {"UID"}):
            await _send_table(connection, table, items)
            count += len(table.uids)
        return count
    header = any(not each.path and each.text.startswith("HEADER") for each in sections)
    view, lacks_header = values.choose_view(names, header=header)
    sender = _SectionSender(connection, items, set_seen)
    async for page in selected.iter_pages(connection.mail, ranges, view):
        for batch in sender.split_into_batches(page):
            count += await sender.send(batch, lacks_header)
    return count


async def send_new_message_data(
    connection: ImapConnection, items: Sequence[FetchItem], arrived: uids.Ranges
) -> None:
    """Send the unsolicited FETCH responses that a client has requested for new messages.

    They always include UID with IMAP4rev2 (RFC 9051 section 7.5.2), and also MODSEQ with CONDSTORE
    (RFC 7162 section 3.2.4).
    """
    required = ["UID"] if connection.enabled & {"IMAP4REV2", "CONDSTORE"} else []
    if "CONDSTORE" in connection.enabled:
        required.append("MODSEQ")
    items = list(dict.fromkeys([*items, *(FetchItem(name, name) for name in required)]))
    await send_messages(connection, arrived, items, set_seen=False)


async def _send_table(
    connection: ImapConnection, table: tables.MessageTable, items: Sequence[FetchItem]
) -> None:
    columns: dict[str, Sequence[bytes | int]] = {"UID": table.uids, **table.columns}
    if "FLAGS" in columns:
        columns["FLAGS"] = connection.format_flag_lists(table.uids, table.columns["FLAGS"])
    formats = " ".join("UID %d" if each.name == "UID" else f"{each.label} %b" for each in items)
    line = f"* %d FETCH ({formats})\r\n".encode()
    numbers = connection.require_selected().uid_map.to_sequence_numbers(table.uids)
    # One format operation for many rows is twice as fast as one for each row.
    width = len(items) + 1
    fields: list[bytes | int] = [0] * (width * len(numbers))
    for position, column in enumerate([numbers, *(columns[each.name] for each in items)]):
        fields[position::width] = column
    # The sender of a message controls the size of its envelope and structure.
    row_max_bytes = len(line) + sum(max(map(len, each)) for each in table.columns.values())
    step = width * max(1, _WRITE_BYTES // row_max_bytes)
    for offset in range(0, len(fields), step):
        some = tuple(fields[offset : offset + step])
        connection.out.write_raw(line * (len(some) // width) % some)
        await connection.out.drain()


class _SectionSender:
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

    def split_into_batches(
        self, page: Sequence[message_pb2.Message]
    ) -> Iterator[list[message_pb2.Message]]:
        """Divide messages into groups that are prepared concurrently in bounded memory."""
        batch: list[message_pb2.Message] = []
        total_bytes = 0
        for message in page:
            size = message.size_bytes
            # In the other cases, a large message would delay the rest of its batch.
            if not self._set_seen and not self._decodes:
                size = min(size, SINGLE_READ_MAX_BYTES)
            size += min(size * len(self._content_items.items), HELD_MAX_BYTES)
            if batch and (len(batch) == CONCURRENT_READS or total_bytes + size > _BATCH_BYTES):
                yield batch
                batch, total_bytes = [], 0
            batch.append(message)
            total_bytes += size
        if batch:
            yield batch

    async def send(self, batch: Sequence[message_pb2.Message], lacks_header: bool) -> int:
        """Send the messages that still exist, and return their number."""
        connection = self._connection
        prepared = await read_each(
            connection.mail,
            connection.account,
            batch,
            self._content_items.prepare,
            add_headers=lacks_header,
        )
        announced: list[message_pb2.Message] = []
        for content, content_values in prepared:
            message = content.message
            try:
                await start_first_literal(content_values)
            except errors.MailraftError:
                if announced:
                    await self._store_announced(announced)
                raise
            if not self._set_seen or flags.SEEN in message.keywords:
                await self._write_response_items(message, self._record_names, content_values)
                self._out.write_raw(b")\r\n")
            elif "CONDSTORE" in connection.enabled:
                await self._send_with_modseq(message, content_values)
            else:
                names = list(dict.fromkeys([*self._record_names, "FLAGS"]))
                await self._write_response_items(
                    _copy_with_seen_flag(message), names, content_values
                )
                self._out.write_raw(b")\r\n")
                announced.append(message)
            await self._out.drain()
        if announced:
            await self._store_announced(announced)
        return len(prepared)

    async def _send_with_modseq(
        self, message: message_pb2.Message, content_values: Sequence[FetchValue]
    ) -> None:
        uid = self._selected.get_membership(message).uid
        # Formatting flags may send a FLAGS response, which must precede this FETCH response.
        old_flags = self._format_record_items(message, ["FLAGS", "MODSEQ"])
        new_flags = self._format_record_items(_copy_with_seen_flag(message), ["FLAGS"])
        names = dict.fromkeys(["UID", *self._record_names])
        leading = [name for name in names if name not in ("FLAGS", "MODSEQ")]
        await self._write_response_items(message, leading, content_values)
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

    async def _store_announced(self, messages: Sequence[message_pb2.Message]) -> None:
        """Store the Seen flag of messages whose FETCH responses have already included it.

        If the write fails, send the previous flags again to correct the client, and raise the
        error.
        """
        by_uid = {self._selected.get_membership(each).uid: each for each in messages}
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
        connection = self._connection
        changes: dict[int, message_service_pb2.KeywordChange] = {}
        for uid_set in self._selected.to_uid_sets(uids.from_numbers(sent)):
            reply = await write_once(
                connection.mail.modify_keywords, connection.account, uid_set, add=[flags.SEEN]
            )
            changes |= {each.uid: each for each in reply.changed}
        return changes

    def _is_expected(
        self, change: message_service_pb2.KeywordChange, before: message_pb2.Message
    ) -> bool:
        same_keywords = set(change.keywords) == {*before.keywords, flags.SEEN}
        return same_keywords and change.deleted == self._selected.get_membership(before).deleted

    def _format_record_items(self, message: message_pb2.Message, names: Sequence[str]) -> bytes:
        """Format the named FETCH items, whose values come from the metadata of the message."""
        membership = self._selected.get_membership(message)
        formatted = {name: values.RECORD_FORMATTERS[name](message, membership) for name in names}
        if "FLAGS" in formatted:
            [formatted["FLAGS"]] = self._connection.format_flag_lists(
                [membership.uid], [formatted["FLAGS"]]
            )
        return b" ".join([b"%b %b" % (name.encode(), value) for name, value in formatted.items()])

    async def _write_response_items(
        self,
        message: message_pb2.Message,
        names: Sequence[str],
        content_values: Sequence[FetchValue],
    ) -> None:
        """Write the FETCH response for a message, except for its closing parenthesis."""
        out, record_items = self._out, self._format_record_items(message, names)
        number = self._selected.uid_map.to_sequence_number(
            self._selected.get_membership(message).uid
        )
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


HANDLERS: dict[type, Handler] = {c.FetchCommand: _handle_fetch}
