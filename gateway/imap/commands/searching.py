"""SEARCH, with what it can return (RFC 9051 section 6.4.4); SORT and THREAD (RFC 5256)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.mailbox import tables, uids
from mailraft.gateway.imap.search import records, threads
from mailraft.gateway.imap.search.matching import matching
from mailraft.gateway.imap.search.records import Record

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler


async def _search(connection: Connection, command: c.Search) -> str:
    selected = connection.mailbox()
    try:
        await connection.tell_news(expunges=command.by_uid and not _has_numbers(command.key))
        found, modseqs = await matching(connection.mail, selected, command.key)
    finally:
        # If it fails, a STORE $ that was sent ahead must not hit what an earlier search found.
        if "SAVE" in (command.returned or ()):
            selected.saved = []
    if modseqs:
        connection.enable_condstore()
    if command.sort:
        return await _sort(connection, command, found)
    numbers = found if command.by_uid else selected.map.numbers(found)
    returned = command.returned
    if returned is None and "IMAP4REV2" in connection.enabled:
        returned = frozenset({"ALL"})
    if returned is None:
        told = "".join(f" {number}" for number in uids.each(numbers))
        if modseqs and found:
            told += f" (MODSEQ {_highest(modseqs, found)})"
        connection.out.untagged("SEARCH", told)
        return "Searched"
    if "UPDATE" in returned:
        connection.updates.add(selected, connection.tag, command.key, command.by_uid, found)
    if "SAVE" in returned:
        selected.saved = _saved(returned, found)
        if returned == {"SAVE"}:
            return "Searched"
    kind = " UID" if command.by_uid else ""
    told = _returned(returned, numbers)
    if command.partial:
        told += _partial(command.partial, uids.cut(numbers, *command.partial))
    if modseqs and found:
        told += f" MODSEQ {_highest(modseqs, _saved(returned, found))}"
    connection.out.untagged(f'ESEARCH (TAG "{connection.tag}"){kind}', told)
    return "Searched"


_SORT_BY: dict[str, Callable[[Record], Any]] = {
    "ARRIVAL": lambda each: each.arrival,
    "DATE": lambda each: each.sent,
    "SUBJECT": lambda each: each.subject,
    "FROM": lambda each: each.people[0],
    "TO": lambda each: each.people[1],
    "CC": lambda each: each.people[2],
    "DISPLAYFROM": lambda each: each.people[3],
    "DISPLAYTO": lambda each: each.people[4],
}


async def _sort(connection: Connection, command: c.Search, found: uids.Ranges) -> str:
    selected = connection.mailbox()
    messages = await records.read(connection.mail, selected, found)
    by = dict(_SORT_BY)
    if {"SIZE", "-SIZE"} & set(command.sort):
        sizes = await tables.sizes(connection.mail, selected, found)
        by["SIZE"] = lambda each: sizes.get(each.uid, 0)
    for key in reversed(command.sort):
        messages.sort(key=by[key.removeprefix("-")], reverse=key.startswith("-"))
    numbers = [each.uid if command.by_uid else selected.map.number(each.uid) for each in messages]
    returned = command.returned
    if returned is None:
        connection.out.untagged("SORT", *(f" {number}" for number in numbers))
        return "Sorted"
    if "SAVE" in returned:
        selected.saved = found
    parts = []
    if numbers:
        parts += [f" MIN {numbers[0]}"] if "MIN" in returned else []
        parts += [f" MAX {numbers[-1]}"] if "MAX" in returned else []
        parts += [f" ALL {uids.written(uids.runs(numbers))}"] if "ALL" in returned else []
    parts += [f" COUNT {len(numbers)}"] if "COUNT" in returned else []
    if command.partial:
        first, last = command.partial
        parts.append(_partial(command.partial, uids.runs(numbers[first - 1 : last])))
    if "UPDATE" in returned:
        connection.updates.refuse(connection.tag, "What is sorted is not kept up to date")
    kind = " UID" if command.by_uid else ""
    connection.out.untagged(f'ESEARCH (TAG "{connection.tag}"){kind}', *parts)
    return "Sorted"


async def _thread(connection: Connection, command: c.Thread) -> str:
    selected = connection.mailbox()
    await connection.tell_news(expunges=command.by_uid and not _has_numbers(command.key))
    found, _ = await matching(connection.mail, selected, command.key)
    messages = await records.read(connection.mail, selected, found)
    ordered = threads.by_subject if command.algorithm == "ORDEREDSUBJECT" else threads.by_references
    told = threads.written(
        ordered(messages),
        lambda each: each.uid if command.by_uid else selected.map.number(each.uid),
    )
    connection.out.untagged("THREAD", f" {told}" if told else "")
    return "Threaded"


async def _cancel_update(connection: Connection, command: c.CancelUpdate) -> str:
    connection.mailbox()
    for tag in command.tags:
        connection.updates.cancel(tag)
    return "No more updates"


def _has_numbers(key: Key) -> bool:
    """Whether sequence numbers are in it: no EXPUNGE may change what they mean."""
    own = key.numbers is not None and not key.numbers.by_uid
    return own or any(map(_has_numbers, key.keys))


def _partial(asked: tuple[int, int], numbers: uids.Ranges) -> str:
    return f" PARTIAL ({asked[0]}:{asked[1]} {uids.written(numbers) or 'NIL'})"


def _saved(returned: frozenset[str], found: uids.Ranges) -> uids.Ranges:
    """What $ stands for (RFC 9051 section 6.4.4.1): all, unless only the first or last is asked."""
    if not found or returned & {"ALL", "COUNT"} or not returned & {"MIN", "MAX"}:
        return found
    ends = [found[0][0]] if "MIN" in returned else []
    ends += [found[-1][1]] if "MAX" in returned else []
    return uids.of(ends)


def _highest(modseqs: dict[int, int], found: uids.Ranges) -> int:
    """Of the messages that are told (RFC 7162 section 3.1.5)."""
    return max(modseqs.get(uid, 0) for uid in uids.each(found))


def _returned(returned: frozenset[str], numbers: uids.Ranges) -> str:
    parts = []
    if numbers:
        parts += [f" MIN {numbers[0][0]}"] if "MIN" in returned else []
        parts += [f" MAX {numbers[-1][1]}"] if "MAX" in returned else []
        parts += [f" ALL {uids.written(numbers)}"] if "ALL" in returned else []
    parts += [f" COUNT {uids.count(numbers)}"] if "COUNT" in returned else []
    return "".join(parts)


HANDLERS: dict[type, Handler] = {
    c.Search: _search,
    c.Thread: _thread,
    c.CancelUpdate: _cancel_update,
}
