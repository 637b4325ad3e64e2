"""Update contexts: searches whose changing results are sent to the client (RFC 5267 section
4.3).
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from mailraft.client import AsyncClient, MailraftError
from mailraft.gateway.common.pacing import paced
from mailraft.gateway.imap.errors import BadError, NoError
from mailraft.gateway.imap.grammar.output import Output
from mailraft.gateway.imap.grammar.scanner import Numbers
from mailraft.gateway.imap.grammar.search import Key, replace_leaves, walk
from mailraft.gateway.imap.mailbox import uids
from mailraft.gateway.imap.mailbox.selected import News, Selected
from mailraft.gateway.imap.search.matching import matching

SEARCHES_MAX = 10  # This is per connection. Each search calls the store after each change.
RANGES_MAX = 100_000  # This bounds the sets of UIDs that the key of one search retains.


@dataclass(slots=True)
class _Search:
    tag: str
    key: Key
    by_uid: bool
    found: uids.Ranges
    # OLDER and YOUNGER match other messages as time passes. This is the second in which such a
    # search last ran, or None for any other search.
    searched_s: int | None
    # This sends the FETCH responses for new messages that match (RFC 5465 section 7).
    send_new: Callable[[uids.Ranges], Awaitable[None]] | None


class Updates:
    """Holds the update contexts of one connection in its selected mailbox."""

    def __init__(self, mail: AsyncClient, out: Output) -> None:
        self._mail, self._out = mail, out
        self._searches: dict[str, _Search] = {}

    @property
    def has_contexts(self) -> bool:
        """Whether the client has at least one update context."""
        return bool(self._searches)

    def check_tag(self, tag: str) -> None:
        """Raise BadError if an update context has this tag (RFC 5267 section 4.3)."""
        if tag in self._searches:
            raise BadError("An update context with this tag already exists")

    async def add(
        self,
        selected: Selected,
        tag: str,
        key: Key,
        by_uid: bool,
        found: uids.Ranges,
        *,
        send_new: Callable[[uids.Ranges], Awaitable[None]] | None = None,
    ) -> None:
        """Create an update context for a search that has just run, or send NOUPDATE."""
        if len(self._searches) >= SEARCHES_MAX:
            self.refuse(tag, f"A connection is limited to {SEARCHES_MAX} update contexts")
            return
        pinned: dict[Numbers, Key] = {}
        ranges = 0
        async for each in paced(walk(key)):
            if each.numbers is not None and each.numbers not in pinned:
                pinned[each.numbers] = _pin_numbers(each, selected)
                ranges += len((pinned[each.numbers].numbers or each.numbers).ranges)
                if ranges > RANGES_MAX:
                    self.refuse(tag, f"An update context is limited to {RANGES_MAX} UID ranges")
                    return
        key = replace_leaves(key, lambda each: pinned[each.numbers] if each.numbers else each)
        is_timed = any(each.name in ("OLDER", "YOUNGER") for each in walk(key))
        self._searches[tag] = _Search(tag, key, by_uid, found, 0 if is_timed else None, send_new)

    def refuse(self, tag: str, why: str) -> None:
        """Send NOUPDATE, which notifies the client that it will get no updates for a search."""
        self._out.untagged(f'NO [NOUPDATE "{tag}"] {why}')

    def cancel(self, tag: str) -> None:
        """Remove an update context. Raise NoError if none has this tag."""
        if self._searches.pop(tag, None) is None:
            raise NoError("No search has this tag")

    def clear(self) -> None:
        """Remove all update contexts, because the mailbox is being closed."""
        self._searches.clear()

    def send_vanished(self, selected: Selected, gone: uids.Ranges) -> None:
        """Remove expunged messages from the search results, and send the corresponding updates.

        This must happen while their sequence numbers are still valid.
        """
        for search in self._searches.values():
            self._tell(selected, search, uids.without(search.found, gone))

    async def send_updates(self, selected: Selected, news: News) -> None:
        """Search the new and changed messages, and report how the results have changed."""
        for search in list(self._searches.values()):
            changed = uids.of([*news.own, *(each.uid for each in news.changed)])
            among = uids.common(uids.joined([*changed, *news.arrived]), selected.map.ranges)
            if search.searched_s not in (None, now_s := int(time.time())):
                among, search.searched_s = selected.map.ranges, now_s
            if not among:
                continue
            try:
                found, _ = await matching(self._mail, selected, search.key, among)
                if search.send_new and (new := uids.common(found, news.arrived)):
                    await search.send_new(new)
            except MailraftError:
                self.cancel(search.tag)
                self.refuse(search.tag, "The mail store did not respond")
                continue
            self._tell(selected, search, uids.joined([*uids.without(search.found, among), *found]))

    def _tell(self, selected: Selected, search: _Search, now: uids.Ranges) -> None:
        before, search.found = search.found, now
        begin = f'ESEARCH (TAG "{search.tag}"){" UID" * search.by_uid}'
        for word, one, other in (("REMOVEFROM", before, now), ("ADDTO", now, before)):
            if ranges := uids.without(one, other):
                numbers = ranges if search.by_uid else selected.map.numbers(ranges)
                self._out.untagged(f"{begin} {word} (0 {uids.written(numbers)})")


def _pin_numbers(key: Key, selected: Selected) -> Key:
    """Replace sequence numbers and $ with the UIDs that they mean now (RFC 5267 section 4.3)."""
    if key.numbers is not None and (key.numbers.saved or not key.numbers.by_uid):
        meant = selected.find(key.numbers, any_number=True)
        return replace(key, numbers=Numbers(tuple(meant), by_uid=True))
    return key
