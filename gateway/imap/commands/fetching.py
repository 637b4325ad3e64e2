"""FETCH: messages as they are asked for, sent while they are read (RFC 9051 section 6.4.5)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

from mailraft.client import errors
from mailraft.gateway.imap.errors import BadError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.grammar.output import NIL
from mailraft.gateway.imap.mailbox import flags, tables, uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.message import values
from mailraft.gateway.imap.message.binary import decoded
from mailraft.gateway.imap.message.content import (
    AT_ONCE,
    WHOLE_BYTES,
    Content,
    chosen_fields,
    find_part,
    of_each,
)
from mailraft.gateway.imap.once import once
from mailraft.v1 import message_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler

_AT_ONCE_BYTES = 4 * 1024 * 1024


async def _fetch(connection: Connection, command: c.Fetch) -> str:
    selected = connection.mailbox()
    if command.vanished and "QRESYNC" not in connection.enabled:
        raise BadError("ENABLE QRESYNC first")
    await connection.tell_news(expunges=command.numbers.by_uid)
    items = list(command.items)
    if any(each.name == "MODSEQ" for each in items) or command.changed_since is not None:
        connection.enable_condstore()
        items += [FetchItem("MODSEQ", "MODSEQ")]
    if command.numbers.by_uid:
        items = [FetchItem("UID", "UID"), *items]
    items = list({each.label: each for each in items}.values())
    seen = any(not each.peek for each in items) and not selected.read_only
    ranges = selected.find(command.numbers)
    if command.changed_since is not None:
        gone, changes = await selected.changes_since(
            connection.mail,
            command.changed_since,
            command.numbers.ranges if command.vanished else (),
        )
        ranges = uids.common(ranges, uids.of(each.uid for each in changes))
        if command.vanished and gone:
            connection.out.untagged("VANISHED (EARLIER) ", uids.written(gone))
    if await tell_messages(connection, ranges, items, seen) < uids.count(ranges):
        return "[EXPUNGEISSUED] Some are no more"
    return "Fetched"


async def tell_messages(
    connection: Connection, ranges: uids.Ranges, items: Sequence[FetchItem], seen: bool
) -> int:
    """How many of them were there. seen: they get that flag."""
    selected, told = connection.mailbox(), 0
    names = [each.name for each in items]
    sections = [each.section for each in items if each.section is not None]
    if not sections:
        async for table in tables.read(connection.mail, selected, ranges, set(names) - {"UID"}):
            _tell_table(connection, table, names)
            await connection.out.room()
            told += len(table.uids)
        return told
    header = any(not each.path and each.text.startswith("HEADER") for each in sections)
    view = values.view_for(names, header=header)
    items = sorted(items, key=lambda each: each.section is not None)  # literals last
    async for messages in selected.pages(connection.mail, ranges, view):
        changed = await _mark_seen(connection, messages) if seen else set()
        await _tell(connection, messages, items, changed)
        told += len(messages)
    return told


def _tell_table(connection: Connection, table: tables.Table, names: Sequence[str]) -> None:
    columns: dict[str, Sequence[bytes | int]] = {"UID": table.uids, **table.columns}
    if "FLAGS" in columns:
        columns["FLAGS"] = _flags(connection, table.uids, table.columns["FLAGS"])
    items = " ".join("UID %d" if name == "UID" else f"{name} %b" for name in names)
    line = f"* %d FETCH ({items})\r\n".encode()
    numbers = connection.mailbox().map.each_number(table.uids)
    rows = zip(numbers, *(columns[name] for name in names), strict=True)
    connection.out.raw(b"".join([line % row for row in rows]))


def _flags(connection: Connection, rising: list[int], listed: list[bytes]) -> list[bytes]:
    """Flags of messages as this client has them. It is told of new keywords first."""
    told = {each: flags.read(each) for each in set(listed)}
    connection.tell_keywords(flag for each in told.values() for flag in each)
    recent = uids.common(connection.mailbox().recent, [(rising[0], rising[-1])] if rising else [])
    with_recent = {each: f"({' '.join([*told[each], flags.RECENT])})".encode() for each in told}
    for first, last in recent:
        span = slice(bisect_left(rising, first), bisect_right(rising, last))
        listed[span] = [with_recent[each] for each in listed[span]]
    return listed


async def _mark_seen(connection: Connection, messages: Sequence[message_pb2.Message]) -> set[int]:
    """Who reads a body has seen the message. The UIDs whose flags changed by that."""
    selected = connection.mailbox()
    unseen = {
        selected.membership(each).uid: each for each in messages if flags.SEEN not in each.keywords
    }
    for uid_set in selected.uid_sets(uids.of(unseen)):
        reply = await once(
            connection.mail.modify_keywords, connection.account, uid_set, add=[flags.SEEN]
        )
        for change in reply.changed:
            message = unseen[change.uid]
            membership = selected.membership(message)
            membership.modseq, membership.deleted = change.modseq, change.deleted
            message.ClearField("keywords")
            message.keywords.extend(change.keywords)
            selected.told[change.uid] = change.modseq
    return set(unseen)


async def _tell(
    connection: Connection,
    messages: Sequence[message_pb2.Message],
    items: Sequence[FetchItem],
    changed: set[int],
) -> None:
    selected, out = connection.mailbox(), connection.out
    names = [each.name for each in items if each.name in values.OF_RECORD]
    # What is decoded is held whole.
    held_bytes = WHOLE_BYTES
    if any(each.name.startswith("BINARY") for each in items):
        held_bytes = connection.settings.message_max_bytes
    at = 0
    while at < len(messages):
        batch: list[message_pb2.Message] = []
        size = 0
        while at < len(messages) and len(batch) < AT_ONCE and size < _AT_ONCE_BYTES:
            batch.append(messages[at])
            size += min(messages[at].size_bytes, held_bytes) * (len(items) - len(names))
            at += 1
        for content, ready in await of_each(
            connection.mail, connection.account, batch, lambda each: _prepared(each, items)
        ):
            begun = _tell_record(connection, selected, content.message, names, changed)
            await _tell_content(connection, content, items, ready, begun)
            out.raw(b")\r\n")
            await out.room()


def _tell_record(
    connection: Connection,
    selected: Selected,
    message: message_pb2.Message,
    names: Sequence[str],
    changed: set[int],
) -> bool:
    """Begins the answer for a message, with what its record has. Whether it has anything."""
    membership = selected.membership(message)
    if membership.uid in changed:
        more = ["UID", "FLAGS", "MODSEQ"] if "CONDSTORE" in connection.enabled else ["FLAGS"]
        names = list(dict.fromkeys([*names, *more]))
    found = {name: values.OF_RECORD[name](message, membership) for name in names}
    if "FLAGS" in found:
        [found["FLAGS"]] = _flags(connection, [membership.uid], [found["FLAGS"]])
    told = b" ".join([b"%b %b" % (name.encode(), value) for name, value in found.items()])
    connection.out.raw(b"* %d FETCH (%b" % (selected.map.number(membership.uid), told))
    return bool(told)


async def _prepared(content: Content, items: Sequence[FetchItem]) -> dict[str, bytes]:
    """Everything of a message but what is too large to be held."""
    found: dict[str, bytes] = {}
    for item in items:
        if item.name.startswith("BINARY"):
            found[item.label] = await _binary(content, item)
        elif item.name in values.OF_CONTENT:
            found[item.label] = await values.OF_CONTENT[item.name](content)
        elif item.section is not None:
            place = await content.place(item.section)
            if place is None:
                found[item.label] = NIL
                continue
            start, count = place
            if item.section.text.startswith("HEADER.FIELDS"):
                others = item.section.text.endswith("NOT")
                header = await content.read(start, count)
                data = chosen_fields(header, item.section.fields, others)
                last = None if item.count is None else item.start + item.count
                found[item.label] = _literal(data[item.start : last])
            elif count <= WHOLE_BYTES:
                start, count = _cut(item, start, count)
                found[item.label] = _literal(await content.read(start, count))
    return found


async def _binary(content: Content, item: FetchItem) -> bytes:
    """A part decoded; of the whole message, and of what is made of parts, the bytes as they are."""
    assert item.section is not None, "binary is of a part"
    place = await content.place(item.section)
    if place is None:
        return b"0" if item.name == "BINARY.SIZE[]" else NIL
    path = item.section.path
    part = find_part(await content.structure(), path) if path else None
    if part is None or part.type == "multipart":
        data = await content.read(*place)
    elif part.encoding == "binary" and part.type not in ("text", "message"):
        data = await content.as_stored(part)
    else:
        data = decoded(part.encoding, await content.read(*place))
    if item.name == "BINARY.SIZE[]":
        return b"%d" % len(data)
    start, count = _cut(item, 0, len(data))
    data = data[start : start + count]
    return b"~" * (b"\0" in data) + _literal(data)


def _cut(item: FetchItem, start: int, count: int) -> tuple[int, int]:
    """The place of what is asked of a place."""
    begin = min(item.start, count)
    left = count - begin
    return start + begin, left if item.count is None else min(left, item.count)


def _literal(data: bytes) -> bytes:
    return b"{%d}\r\n%b" % (len(data), data)


async def _tell_content(
    connection: Connection,
    content: Content,
    items: Sequence[FetchItem],
    ready: dict[str, bytes],
    begun: bool,
) -> None:
    out = connection.out
    space = b" " if begun else b""
    for item in items:
        if item.name in values.OF_RECORD:
            continue
        out.raw(space + item.label.encode() + b" ")
        space = b" "
        if item.label in ready:
            out.raw(ready[item.label])
            continue
        assert item.section is not None, "only bytes are large"
        place = await content.place(item.section)
        assert place is not None, "it was there just now"
        start, count = _cut(item, *place)
        out.raw(b"{%d}\r\n" % count)
        try:
            async for chunk in content.chunks(start, count):
                out.raw(chunk)
                await out.room()
        except errors.MailraftError as error:
            # The client waits for the rest of the literal: nothing else can be said.
            raise ConnectionAbortedError from error


HANDLERS: dict[type, Handler] = {c.Fetch: _fetch}
