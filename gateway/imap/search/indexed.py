"""Searches flags, subjects and addresses in the gateway's mailbox index, exactly as the store
does.
"""

from __future__ import annotations

from mailraft.client import AsyncClient
from mailraft.common.pacing import Pacer
from mailraft.gateway.imap.grammar.search import SearchKey, walk
from mailraft.gateway.imap.mailbox import tables
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.message.values import ABSENT, SEARCHED_FIELDS, TRUNCATED
from mailraft.gateway.mailboxes import flags, uids
from mailraft.mime import folding

MESSAGES_MAX = 100_000  # The index may not hold the values of more, and the store is faster then.
KEYS_MAX = 16  # Each key is one pass over the values, in the gateway instead of the store.


def can_find(key: SearchKey, within: uids.Ranges) -> bool:
    """Return whether the gateway's mailbox index can evaluate a search key on these UIDs."""
    columns = _list_columns(key)
    supported = set(columns) <= {"FLAGS", *SEARCHED_FIELDS}
    return supported and len(columns) <= KEYS_MAX and uids.count(within) <= MESSAGES_MAX


async def find(
    client: AsyncClient, selected: SelectedMailbox, key: SearchKey, within: uids.Ranges
) -> tuple[uids.Ranges, uids.Ranges]:
    """Search the gateway's mailbox index.

    Return the UIDs that match, and the UIDs with truncated values, which the store has to search.
    """
    matches: uids.Ranges = []
    truncated: uids.Ranges = []
    pacer = Pacer()
    async for table in tables.read(client, selected, within, set(_list_columns(key))):
        truncated_uids = {
            uid for column in table.columns for uid in _select(table, column, {TRUNCATED})
        }
        matches += uids.group_consecutive(sorted(await _match(key, table, pacer) - truncated_uids))
        truncated += uids.group_consecutive(sorted(truncated_uids))
    return uids.merge(matches), uids.merge(truncated)


def _list_columns(key: SearchKey) -> list[str]:
    return [_get_column(each) for each in walk(key) if not each.keys]


def _get_column(key: SearchKey) -> str:
    if key.name == "HEADER" and key.field.isascii() and key.field.upper() in SEARCHED_FIELDS:
        return key.field.upper()
    return "FLAGS" if key.name == "FLAG" else key.name


async def _match(key: SearchKey, table: tables.MessageTable, pacer: Pacer) -> set[int]:
    """Return the UIDs in an index table that match a search key.

    Recursion is safe here, because the key fits into one filter of the store.
    """
    if key.keys:
        first, *others = [await _match(each, table, pacer) for each in key.keys]
        if key.name == "NOT":
            return set(table.uids) - first
        return first.intersection(*others) if key.name == "AND" else first.union(*others)
    await pacer.checkpoint()
    column = _get_column(key)
    distinct = set(table.columns[column]) - {ABSENT}
    if column == "FLAGS":
        flag = flags.to_flag_names(*flags.to_keywords([key.text]))[0].lower()
        return _select(
            table, column, {each for each in distinct if flag in flags.parse_list(each.lower())}
        )
    contains = folding.build_matcher(key.text, column.lower())
    return _select(table, column, {each for each in distinct if contains(each.decode())})


def _select(table: tables.MessageTable, column: str, accepted_values: set[bytes]) -> set[int]:
    pairs = zip(table.uids, table.columns[column], strict=True)
    return {uid for uid, value in pairs if value in accepted_values}
