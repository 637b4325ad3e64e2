"""Which messages of a mailbox a search means: the index answers or the store, all that it can in
one filter, and sets of UIDs put together what is left.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime

from mailraft.client import AsyncClient, MessageView
from mailraft.gateway.imap.grammar.search import Key
from mailraft.gateway.imap.mailbox import flags, tables, uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.search import indexed
from mailraft.v1 import common_pb2, search_pb2

_DAY_MS = 24 * 3600 * 1000
_TEXTS = {
    "BCC": search_pb2.TEXT_FIELD_BCC,
    "BODY": search_pb2.TEXT_FIELD_BODY,
    "CC": search_pb2.TEXT_FIELD_CC,
    "FROM": search_pb2.TEXT_FIELD_FROM,
    "SUBJECT": search_pb2.TEXT_FIELD_SUBJECT,
    "TEXT": search_pb2.TEXT_FIELD_WHOLE,
    "TO": search_pb2.TEXT_FIELD_TO,
}
_SIZES = ("LARGER", "SMALLER")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WRITTEN_DAY = re.compile(r"(?:\A|[\s,])(\d{1,2})\s+([A-Za-z]{3})[a-z]*\s+(\d{2,4})(?!\d)")
_RANGES_MAX, _LEVELS_MAX = 500, 12  # that a filter can hold beside its conditions


async def matching(
    mail: AsyncClient, selected: Selected, key: Key, within: uids.Ranges | None = None
) -> tuple[uids.Ranges, dict[int, int]]:
    """The UIDs, of messages that the client knows; and their MODSEQs, if it asked by these.

    Among all of them it is as new as the connection's last news. Within some the store is asked.
    """
    search = _Matching(mail, selected, by_index=within is None)
    return await search.find(key, selected.map.ranges if within is None else within), search.modseqs


class _Matching:
    def __init__(self, mail: AsyncClient, selected: Selected, *, by_index: bool) -> None:
        self._mail, self._selected, self._by_index = mail, selected, by_index
        self.modseqs: dict[int, int] = {}

    async def find(self, key: Key, within: uids.Ranges) -> uids.Ranges:
        """Those of `within` that match."""
        if not within or key.name == "ALL":
            return within
        if key.name == "RECENT":
            return uids.common(self._selected.recent, within)
        if key.numbers is not None:
            return uids.common(self._selected.find(key.numbers, any_number=True), within)
        if (only := _filter(key)) is not None:
            return await self._find_filtered(key, only, within)
        if key.name == "AND":
            return await self._find_all(key.keys, within)
        if key.name == "OR":
            return uids.joined(
                [pair for each in key.keys for pair in await self.find(each, within)]
            )
        if key.name == "NOT":
            return uids.without(within, await self.find(key.keys[0], within))
        by = {"MODSEQ": self._find_changed, **dict.fromkeys(_SIZES, self._find_sized)}
        return await by.get(key.name, self._find_sent)(key, within)

    async def _find_filtered(
        self, key: Key, only: search_pb2.MessageFilter, within: uids.Ranges
    ) -> uids.Ranges:
        found: uids.Ranges = []
        if self._by_index and indexed.can_find(key, within):
            found, within = await indexed.find(self._mail, self._selected, key, within)
        return uids.added(found, await self._ask(only, within))

    async def _find_all(self, keys: Sequence[Key], within: uids.Ranges) -> uids.Ranges:
        """Sets first, which cost nothing; then everything that the store answers, in one call."""
        asked = {key: only for key in keys if (only := _filter(key)) is not None}
        others = [key for key in keys if key not in asked]
        for key in sorted(others, key=lambda each: each.name != "SET"):
            within = await self.find(key, within)
        if not asked:
            return within
        only = search_pb2.MessageFilter(all_of=search_pb2.FilterList(filters=asked.values()))
        return await self._find_filtered(Key("AND", tuple(asked)), only, within)

    async def _ask(self, only: search_pb2.MessageFilter, within: uids.Ranges) -> uids.Ranges:
        if not within:
            return []
        selected = self._selected
        if within != selected.map.ranges:
            span = within if len(within) <= _RANGES_MAX else [(within[0][0], within[-1][1])]
            meant = search_pb2.MessageFilter(uid_set=selected.uid_sets(span)[0])
            only = search_pb2.MessageFilter(all_of=search_pb2.FilterList(filters=[meant, only]))
        found = await self._mail.search_uids(selected.account, only, selected.mailbox_id)
        return uids.common(list(found), within)

    async def _find_sized(self, key: Key, within: uids.Ranges) -> uids.Ranges:
        """By RFC822.SIZE, which is the stored size at least, and twice that at most."""
        least = key.number + (key.name == "LARGER")
        maybe = await self._ask(search_pb2.MessageFilter(size_min_bytes=least // 2), within)
        large = await self._ask(search_pb2.MessageFilter(size_min_bytes=least), maybe)
        sizes = await tables.sizes(self._mail, self._selected, uids.without(maybe, large))
        large = uids.added(large, uids.of(uid for uid, size in sizes.items() if size >= least))
        if key.name == "LARGER":
            return large
        return uids.without(within, uids.added(large, self._selected.gone))

    async def _find_changed(self, key: Key, within: uids.Ranges) -> uids.Ranges:
        _, changed = await self._selected.changes_since(self._mail, max(key.number - 1, 0))
        self.modseqs |= {each.uid: each.modseq for each in changed}
        return uids.common(uids.of(each.uid for each in changed), within)

    async def _find_sent(self, key: Key, within: uids.Ranges) -> uids.Ranges:
        """By the day that the header says, wherever it was written (RFC 9051 section 6.4.4)."""
        assert key.day is not None, "what is left has a day"
        begin_ms = _ms(key.day)
        near = search_pb2.TimeRange(from_ms=begin_ms - _DAY_MS, below_ms=begin_ms + 2 * _DAY_MS)
        if key.name == "SENTBEFORE":
            near.ClearField("from_ms")
        elif key.name == "SENTSINCE":
            near.ClearField("below_ms")
        only = search_pb2.MessageFilter(sent=near)
        holds = _COMPARE[key.name.removeprefix("SENT")]
        found: list[int] = []
        selected = self._selected
        near_uids = await self._ask(only, within)
        async for message in selected.messages(self._mail, near_uids, MessageView.ENVELOPE):
            day = written_day(message.derived.envelope.date)
            if day is not None and holds(day, key.day):
                found.append(selected.membership(message).uid)
        return uids.common(uids.of(found), within)


_COMPARE: dict[str, Callable[[date, date], bool]] = {
    "BEFORE": lambda one, other: one < other,
    "ON": lambda one, other: one == other,
    "SINCE": lambda one, other: one >= other,
}


def written_day(text: str) -> date | None:
    """The day in a Date field, without a look at its zone."""
    found = _WRITTEN_DAY.search(text)
    if not found or found[2].lower() not in _MONTHS:
        return None
    year = int(found[3])
    if len(found[3]) < 4:  # RFC 5322 section 4.3
        year += 2000 if year < 50 else 1900
    try:
        return date(year, _MONTHS.index(found[2].lower()) + 1, int(found[1]))
    except ValueError:
        return None


def _ms(day: date) -> int:
    return int(datetime(day.year, day.month, day.day, tzinfo=UTC).timestamp()) * 1000


def _filter(key: Key, level: int = 0) -> search_pb2.MessageFilter | None:
    """The same for the store, None where that cannot say it."""
    new = search_pb2.MessageFilter
    if key.keys and level < _LEVELS_MAX:
        below = [_filter(each, level + 1) for each in key.keys]
        filters = search_pb2.FilterList(filters=[each for each in below if each is not None])
        if len(filters.filters) < len(below):
            return None
        if key.name == "NOT":
            return new(none_of=filters)
        return new(all_of=filters) if key.name == "AND" else new(any_of=filters)
    if key.name in _TEXTS:
        return new(text=search_pb2.TextMatch(field=_TEXTS[key.name], value=key.text))
    say = _FILTERS.get(key.name)
    return say(key) if say else None


def _flag(key: Key) -> search_pb2.MessageFilter:
    keywords, deleted = flags.kept([key.text])
    if deleted:
        return search_pb2.MessageFilter(deleted=True)
    return search_pb2.MessageFilter(has_keyword=keywords[0])


def _ago_ms(key: Key) -> int:
    return int(time.time() - key.number) * 1000


_FILTERS: dict[str, Callable[[Key], search_pb2.MessageFilter]] = {
    "FLAG": _flag,
    "HEADER": lambda key: search_pb2.MessageFilter(
        header=search_pb2.HeaderMatch(name=key.field, value=key.text)
    ),
    "OLDER": lambda key: search_pb2.MessageFilter(
        received=search_pb2.TimeRange(below_ms=_ago_ms(key))
    ),
    "YOUNGER": lambda key: search_pb2.MessageFilter(
        received=search_pb2.TimeRange(from_ms=_ago_ms(key))
    ),
    "EMAILID": lambda key: search_pb2.MessageFilter(ids=common_pb2.MessageIds(ids=[key.text])),
    "THREADID": lambda key: search_pb2.MessageFilter(thread_id=key.text),
}
for _name in ("BEFORE", "ON", "SINCE"):
    _FILTERS[_name] = lambda key: search_pb2.MessageFilter(received=_days(key))
    _FILTERS[f"SAVED{_name}"] = lambda key: search_pb2.MessageFilter(saved=_days(key))


def _days(key: Key) -> search_pb2.TimeRange:
    assert key.day is not None, "these keys have a day"
    begin_ms, end_ms = _ms(key.day), _ms(key.day) + _DAY_MS
    name = key.name.removeprefix("SAVED")
    if name == "BEFORE":
        return search_pb2.TimeRange(below_ms=begin_ms)
    if name == "SINCE":
        return search_pb2.TimeRange(from_ms=begin_ms)
    return search_pb2.TimeRange(from_ms=begin_ms, below_ms=end_ms)
