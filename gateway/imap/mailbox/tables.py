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
from mailraft.gateway.imap.mailbox.indexes import CHANGING
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.message import values
from mailraft.gateway.imap.message.content import AT_ONCE, Content, of_each

ROWS_MAX: Final = 1_000
# These tables are smaller, because the sender of a message controls the size of their values.
ROWS_OF_CONTENT_MAX: Final = 2 * AT_ONCE


class Table(NamedTuple):
    """Values of several messages: ascending UIDs, and one column per value name in that order."""

    uids: list[int]
    columns: dict[str, list[bytes]]


async def read(
    mail: AsyncClient, selected: Selected, ranges: uids.Ranges, names: Collection[str]
) -> AsyncIterator[Table]:
    """Yield tables with the named values of the messages in the UID ranges that still exist.

    The values are at least as recent as the last changes that the session has read.
    """
    await selected.index.catch_up(mail, selected.modseq)
    long = any(each in values.OF_CONTENT and each != values.SIZE for each in names)
    most = ROWS_OF_CONTENT_MAX if long else ROWS_MAX
    left = uids.each(uids.without(ranges, selected.gone))
    while some := list(islice(left, most)):
        try:
            columns = {name: selected.index.column(name) for name in names}
            table = Table(some, {name: [of[uid] for uid in some] for name, of in columns.items()})
        except KeyError:
            table = await _completed(mail, selected, some, names)
        if CHANGING.keys() & names:
            selected.note_modseq(selected.index.modseq)
        yield table
        if len(some) == most:
            await asyncio.sleep(0)  # Yield to other connections between full tables.


async def sizes(mail: AsyncClient, selected: Selected, ranges: uids.Ranges) -> dict[int, int]:
    """Return the RFC822.SIZE of each existing message in the UID ranges, by UID."""
    found: dict[int, int] = {}
    async for table in read(mail, selected, ranges, [values.SIZE]):
        found.update(zip(table.uids, map(int, table.columns[values.SIZE]), strict=True))
    return found


async def _completed(
    mail: AsyncClient, selected: Selected, some: list[int], names: Collection[str]
) -> Table:
    index, modseq = selected.index, selected.index.modseq
    columns = {name: index.column(name) for name in names}
    known = {name: {uid: of[uid] for uid in some if uid in of} for name, of in columns.items()}
    lacking = [name for name in names if len(known[name]) < len(some)]
    if CHANGING.keys() & lacking:  # Flags and their MODSEQ must come from the same read.
        lacking = list({*lacking, *CHANGING})
    missing = {uid for of in known.values() for uid in some if uid not in of}
    found = await _from_store(mail, selected, uids.runs(sorted(missing)), lacking)
    index.keep(found, modseq)
    for name in names:
        known[name] |= found.get(name, {})
    gone = {uid for name in lacking for uid in missing - found[name].keys()}
    there = [uid for uid in some if uid not in gone]
    return Table(there, {name: [of[uid] for uid in there] for name, of in known.items()})


async def _from_store(
    mail: AsyncClient, selected: Selected, ranges: uids.Ranges, names: Sequence[str]
) -> dict[str, dict[int, bytes]]:
    # The client session may no longer track this account, and stale flags would stay in the cache.
    changing = any(name in CHANGING for name in names)
    level = Consistency.LINEARIZABLE if changing else Consistency.SESSION
    found: dict[str, dict[int, bytes]] = {name: {} for name in names}
    of_content = [name for name in names if name in values.OF_CONTENT]

    async def note(content: Content) -> None:
        uid = selected.membership(content.message).uid
        for name in of_content:
            found[name][uid] = await values.OF_CONTENT[name](content)

    async for page in selected.pages(mail, ranges, values.view_for(names), level):
        placed = [(message, selected.membership(message)) for message in page]
        for name in names:
            if value := values.OF_RECORD.get(name):
                found[name] |= {place.uid: value(message, place) for message, place in placed}
        for at in range(0, len(page) if of_content else 0, AT_ONCE):
            await of_each(mail, selected.account, page[at : at + AT_ONCE], note)
    return found
