"""Searches flags, subjects and addresses in the gateway's mailbox index, exactly as the store
does.
"""

from __future__ import annotations

from mailraft.client import AsyncClient
from mailraft.gateway.common.pacing import Pacer
from mailraft.gateway.imap.grammar.search import Key, walk
from mailraft.gateway.imap.mailbox import flags, tables, uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.message.values import ABSENT, CUT, SEARCHED
from mailraft.mime import folding

MESSAGES_MAX = 100_000  # The index may not hold the values of more, and the store is faster then.
KEYS_MAX = 16  # Each key is one pass over the values, in the gateway instead of the store.


def can_find(key: Key, within: uids.Ranges) -> bool:
    """Return whether the gateway's mailbox index can evaluate a search key on these UIDs."""
    columns = _columns(key)
    supported = set(columns) <= {"FLAGS", *SEARCHED}
    return supported and len(columns) <= KEYS_MAX and uids.count(within) <= MESSAGES_MAX


async def find(
    mail: AsyncClient, selected: Selected, key: Key, within: uids.Ranges
) -> tuple[uids.Ranges, uids.Ranges]:
    """Search the gateway's mailbox index.

    Return the UIDs that match, and the UIDs with truncated values, which the store has to search.
    """
    found: uids.Ranges = []
    truncated: uids.Ranges = []
    pacer = Pacer()
    async for table in tables.read(mail, selected, within, set(_columns(key))):
        cut = {uid for column in table.columns for uid in _select(table, column, {CUT})}
        found += uids.runs(sorted(await _match(key, table, pacer) - cut))
        truncated += uids.runs(sorted(cut))
    return uids.joined(found), uids.joined(truncated)


def _columns(key: Key) -> list[str]:
    return [_column(each) for each in walk(key) if not each.keys]


def _column(key: Key) -> str:
    if key.name == "HEADER" and key.field.isascii() and key.field.upper() in SEARCHED:
        return key.field.upper()
    return "FLAGS" if key.name == "FLAG" else key.name


async def _match(key: Key, table: tables.Table, pacer: Pacer) -> set[int]:
    """Return the UIDs in an index table that match a search key.

    Recursion is safe here, because the key fits into one filter of the store.
    """
    if key.keys:
        first, *others = [await _match(each, table, pacer) for each in key.keys]
        if key.name == "NOT":
            return set(table.uids) - first
        return first.intersection(*others) if key.name == "AND" else first.union(*others)
    await pacer.checkpoint()
    column = _column(key)
    distinct = set(table.columns[column]) - {ABSENT}
    if column == "FLAGS":
        flag = flags.told(*flags.kept([key.text]))[0].lower()
        return _select(
            table, column, {each for each in distinct if flag in flags.read(each.lower())}
        )
    contains = folding.containing(key.text, column.lower())
    return _select(table, column, {each for each in distinct if contains(each.decode())})


def _select(table: tables.Table, column: str, wanted: set[bytes]) -> set[int]:
    pairs = zip(table.uids, table.columns[column], strict=True)
    return {uid for uid, value in pairs if value in wanted}
