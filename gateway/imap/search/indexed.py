"""Searches of flags, subjects and people in the mailbox's index: they find what the store would."""

from __future__ import annotations

from mailraft.client import AsyncClient
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.mailbox import flags, tables, uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.message.values import ABSENT, CUT, SEARCHED
from mailraft.wire import folding

MESSAGES_MAX = 100_000  # of more an index may not keep the values, and the store is quicker then
KEYS_MAX = 16  # each is a pass over a table, during which other connections wait


def can_find(key: Key, within: uids.Ranges) -> bool:
    """Whether `find` is good for it."""
    names = _names(key)
    known = set(names) <= {"FLAGS", *SEARCHED}
    return known and len(names) <= KEYS_MAX and uids.count(within) <= MESSAGES_MAX


async def find(
    mail: AsyncClient, selected: Selected, key: Key, within: uids.Ranges
) -> tuple[uids.Ranges, uids.Ranges]:
    """Those that match, and those of which only the store knows."""
    found: set[int] = set()
    unsure: set[int] = set()
    async for table in tables.read(mail, selected, within, set(_names(key))):
        found |= _matching(key, table)
        for name in table.columns:
            unsure |= _having(table, name, {CUT})
    return uids.runs(sorted(found - unsure)), uids.runs(sorted(unsure))


def _names(key: Key) -> list[str]:
    if key.keys:
        return [name for each in key.keys for name in _names(each)]
    if key.name == "HEADER" and key.field.isascii() and key.field.upper() in SEARCHED:
        return [key.field.upper()]
    return ["FLAGS" if key.name == "FLAG" else key.name]


def _matching(key: Key, table: tables.Table) -> set[int]:
    if key.keys:
        first, *others = (_matching(each, table) for each in key.keys)
        if key.name == "NOT":
            return set(table.uids) - first
        return first.intersection(*others) if key.name == "AND" else first.union(*others)
    [name] = _names(key)
    distinct = set(table.columns[name]) - {ABSENT}
    if name == "FLAGS":
        [flag] = flags.told(*flags.kept([key.text]))
        return _having(table, name, {each for each in distinct if flag in flags.read(each)})
    contains = folding.containing(key.text, name.lower())
    return _having(table, name, {each for each in distinct if contains(each.decode())})


def _having(table: tables.Table, name: str, wanted: set[bytes]) -> set[int]:
    pairs = zip(table.uids, table.columns[name], strict=True)
    return {uid for uid, value in pairs if value in wanted}
