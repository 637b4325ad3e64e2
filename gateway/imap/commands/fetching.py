"""The FETCH command, which streams messages as it reads them (RFC 9051 section 6.4.5)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from mailraft.client import Page, errors
from mailraft.gateway.imap.commands.fetch_pipeline import (
    COMPLETED,
    INCOMPLETE,
    FetchPipeline,
    find_similar_commands,
)
from mailraft.gateway.imap.commands.fetch_sections import SectionSender
from mailraft.gateway.imap.commands.lost_mail import refuse_client_with_lost_mail
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.message import values
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import BadError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

_WRITE_BYTES = 64 * 1024


async def _handle_fetch(connection: ImapConnection, command: c.FetchCommand) -> str:
    selected = connection.require_selected()
    if command.vanished and "QRESYNC" not in connection.enabled:
        raise BadError("VANISHED requires ENABLE QRESYNC")
    await refuse_client_with_lost_mail(selected, command)
    items = _list_items(connection, command)
    set_seen = any(not each.peek for each in command.items) and selected.may_change("s")
    if command.changed_since is None and any(each.section is not None for each in items):
        return await _fetch_sections(connection, command, items, set_seen)
    await _send_updates(connection, command)
    ranges = selected.resolve_uids(command.numbers)
    if command.changed_since is not None:
        expunged, changes = await selected.read_changes_since(
            selected.mail,
            command.changed_since,
            command.numbers.ranges if command.vanished else (),
        )
        ranges = uids.intersect(ranges, uids.from_numbers(each.uid for each in changes))
        if command.vanished and expunged:
            connection.out.write_untagged("VANISHED (EARLIER) ", uids.format_set(expunged))
    count = await _send_messages(connection, ranges, items, set_seen)
    return INCOMPLETE if count < uids.count(ranges) else COMPLETED


def _uses_modseq(command: c.FetchCommand) -> bool:
    return command.changed_since is not None or any(each.name == "MODSEQ" for each in command.items)


def _list_items(connection: ImapConnection, command: c.FetchCommand) -> list[FetchItem]:
    """Return the items of the responses, including those that the command only implies."""
    items = list(command.items)
    if _uses_modseq(command):
        items += [FetchItem("MODSEQ", "MODSEQ")]
    if command.numbers.by_uid:
        items = [FetchItem("UID", "UID"), *items]
    unique = {(each.label, each.count): each for each in items}
    return _adapt_to_revision(connection, list(unique.values()))


def _adapt_to_revision(connection: ImapConnection, items: list[FetchItem]) -> list[FetchItem]:
    if "IMAP4REV2" not in connection.enabled:
        return items
    return [replace(each, name=values.REV2_NAMES.get(each.name, each.name)) for each in items]


async def _send_updates(
    connection: ImapConnection, command: c.FetchCommand, highest_modseq: int = 0
) -> None:
    await connection.send_updates(command.numbers.by_uid, highest_modseq=highest_modseq)
    if _uses_modseq(command):
        connection.enable_condstore()


async def _fetch_sections(
    connection: ImapConnection, command: c.FetchCommand, items: Sequence[FetchItem], set_seen: bool
) -> str:
    """Run a FETCH that includes sections of messages, and any similar commands that follow it."""
    selected, sender = connection.require_selected(), SectionSender(connection, items, set_seen)
    # They must be found before the changes are read, because that read also stands for theirs.
    similar = [] if set_seen or connection.notifier else find_similar_commands(connection)
    expected = selected.resolve_uids(command.numbers, any_number=True)
    page: Page | None = None
    if not similar and uids.count(expected) == 1:
        # The separate reads then close the connection, or find a replica with an intact body.
        with suppress(
            errors.NotFoundError,
            errors.BlobCorruptError,
            errors.UidValidityMismatchError,
            errors.StateTooOldError,
        ):
            page = await sender.read_current(expected)
    await _send_updates(connection, command, page.highest_modseq if page else 0)
    ranges = selected.resolve_uids(command.numbers)
    if page is not None and ranges == expected and page.highest_modseq == selected.modseq:
        count = await sender.send_page(page)
    # Flag changes must be sent before the first tagged response, which the command loop does.
    elif similar and ranges and not selected.pending_flags:
        selected.flags_modseq = selected.modseq
        pipeline = FetchPipeline(connection, ranges[0][0], similar, command.numbers.by_uid)
        await sender.send(pipeline.ranges, pipeline)
        return pipeline.finish()
    else:
        count = await sender.send(ranges)
    return INCOMPLETE if count < uids.count(ranges) else COMPLETED


async def _send_messages(
    connection: ImapConnection, ranges: uids.Ranges, items: Sequence[FetchItem], set_seen: bool
) -> int:
    """Send a FETCH response for each message that still exists, and return their number.

    If `set_seen` is true, each message gets the Seen flag after it has been sent.
    """
    if any(each.section is not None for each in items):
        return await SectionSender(connection, items, set_seen).send(ranges)
    names, count = {each.name for each in items} - {"UID"}, 0
    selected = connection.require_selected()
    async for table in tables.read(selected.mail, selected, ranges, names):
        await _send_table(connection, table, items)
        count += len(table.uids)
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
    await _send_messages(connection, arrived, _adapt_to_revision(connection, items), set_seen=False)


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


HANDLERS: dict[type, Handler] = {c.FetchCommand: _handle_fetch}
