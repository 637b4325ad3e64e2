"""Reads small values of many messages, such as flags and sizes, as tables.

The values come from the mailbox index, and those that are not cached come from the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from itertools import islice
from typing import Final, NamedTuple

from mailraft.client import AsyncClient, Consistency
from mailraft.gateway.imap.mailbox import uids
from mailraft.gateway.imap.mailbox.indexes import MUTABLE_COLUMNS
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.message import values
from mailraft.gateway.imap.message.content import CONCURRENT_READS, MessageContent, read_each

ROWS_MAX: Final = 1_000
# These tables are smaller, because the sender of a message controls the size of their values.
ROWS_OF_CONTENT_MAX: Final = 2 * CONCURRENT_READS


class MessageTable(NamedTuple):
    """Values of several messages: ascending UIDs, and one column per value name in that order."""

    uids: list[int]
    columns: dict[str, list[bytes]]


async def read(
    mail: AsyncClient, selected: SelectedMailbox, ranges: uids.Ranges, names: Collection[str]
) -> AsyncIterator[MessageTable]:
    """Yield tables with the named values of the messages in the UID ranges that still exist.

    The values are at least as recent as the last changes that the session has read.
    """
    await selected.index.catch_up(mail, selected.modseq)
    has_large_values = any(
        each in values.CONTENT_FORMATTERS and each != values.SIZE for each in names
    )
    rows_max = ROWS_OF_CONTENT_MAX if has_large_values else ROWS_MAX
    remaining_uids = uids.iter_numbers(uids.subtract(ranges, selected.pending_expunges))
    while batch := list(islice(remaining_uids, rows_max)):
        try:
            columns = {name: selected.index.get_column(name) for name in names}
            table = MessageTable(
                batch, {name: [column[uid] for uid in batch] for name, column in columns.items()}
            )
        except KeyError:
            table = await _read_missing_values(mail, selected, batch, names)
        if MUTABLE_COLUMNS.keys() & names:
            selected.record_exposed_modseq(selected.index.modseq)
        yield table
        if len(batch) == rows_max:
            await asyncio.sleep(0)  # Yield to other connections between full tables.


async def read_sizes(
    mail: AsyncClient, selected: SelectedMailbox, ranges: uids.Ranges
) -> dict[int, int]:
    """Return the RFC822.SIZE of each existing message in the UID ranges, by UID."""
    values_by_name: dict[int, int] = {}
    async for table in read(mail, selected, ranges, [values.SIZE]):
        values_by_name.update(zip(table.uids, map(int, table.columns[values.SIZE]), strict=True))
    return values_by_name


async def _read_missing_values(
    mail: AsyncClient, selected: SelectedMailbox, batch: list[int], names: Collection[str]
) -> MessageTable:
    index, modseq = selected.index, selected.index.modseq
    columns = {name: index.get_column(name) for name in names}
    known = {
        name: {uid: column[uid] for uid in batch if uid in column}
        for name, column in columns.items()
    }
    incomplete_names = [name for name in names if len(known[name]) < len(batch)]
    if (
        MUTABLE_COLUMNS.keys() & incomplete_names
    ):  # Flags and their MODSEQ must come from the same read.
        incomplete_names = list({*incomplete_names, *MUTABLE_COLUMNS})
    missing = {uid for column in known.values() for uid in batch if uid not in column}
    values_by_name = await _read_from_store(
        mail, selected, uids.group_consecutive(sorted(missing)), incomplete_names
    )
    index.store_columns(values_by_name, modseq)
    for name in names:
        known[name] |= values_by_name.get(name, {})
    expunged = {uid for name in incomplete_names for uid in missing - values_by_name[name].keys()}
    existing = [uid for uid in batch if uid not in expunged]
    return MessageTable(
        existing, {name: [column[uid] for uid in existing] for name, column in known.items()}
    )


async def _read_from_store(
    mail: AsyncClient, selected: SelectedMailbox, ranges: uids.Ranges, names: Sequence[str]
) -> dict[str, dict[int, bytes]]:
    # The client session may no longer track this account, and stale flags would stay in the cache.
    changing = any(name in MUTABLE_COLUMNS for name in names)
    consistency = Consistency.LEASE if changing else Consistency.SESSION
    values_by_name: dict[str, dict[int, bytes]] = {name: {} for name in names}
    of_content = [name for name in names if name in values.CONTENT_FORMATTERS]

    async def read_content_values(content: MessageContent) -> None:
        uid = selected.get_membership(content.message).uid
        for name in of_content:
            values_by_name[name][uid] = await values.CONTENT_FORMATTERS[name](content)

    async for page in selected.iter_pages(mail, ranges, values.choose_view(names), consistency):
        with_memberships = [(message, selected.get_membership(message)) for message in page]
        for name in names:
            if value := values.RECORD_FORMATTERS.get(name):
                values_by_name[name] |= {
                    membership.uid: value(message, membership)
                    for message, membership in with_memberships
                }
        for offset in range(0, len(page) if of_content else 0, CONCURRENT_READS):
            await read_each(
                mail,
                selected.account,
                page[offset : offset + CONCURRENT_READS],
                read_content_values,
            )
    return values_by_name
